"""The loop on threads: losses do not depend on the number of ranks, and golden losses hold."""

from __future__ import annotations

import gc
import json
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import ref

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.errors import NonFinite
from hpctrain.trainer.entrypoint import TrainingResult, run_training
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.threads import RankError, run_threads
from tests.support.golden_run import GOLDEN, MLP, step_losses
from tests.support.recorded import lines, losses
from tests.support.trained import trained

CNN: dict[str, Any] = MLP | {
    "name": "cnn",
    "model": {"kind": "cnn", "channels": [4, 8], "hidden": 16},
    "optimiser": {"kind": "adamw", "clip_norm": 0.5},
    "lr": {"base": 0.01},
    "batch": {"batch_global": 50, "micro_batch": 7},
}


def train_threads(
    tree: dict[str, Any], size: int, folder: Path, **options: Any
) -> list[TrainingResult]:
    loaded = load_config_from_dict(tree)
    return run_threads(
        size,
        lambda comm: run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=folder, **options)
        ),
    )


def losses_of(tree: dict[str, Any], size: int) -> list[float]:
    return step_losses(trained(tree, [0] * size).folder)


@pytest.mark.ci_cases("cnn-adamw-micro")
@pytest.mark.parametrize("tree", [MLP, CNN], ids=["mlp-sgd", "cnn-adamw-micro"])
def test_float64_losses_do_not_depend_on_the_number_of_ranks(tree):
    expected = losses_of(tree, 1)
    assert len(expected) == 30
    for size in (2, 3, 4):
        assert losses_of(tree, size) == pytest.approx(expected, rel=1e-12, abs=0)


def test_float32_losses_agree_over_the_first_steps():
    tree = MLP | {"train": {"steps": 10}}
    expected = losses_of(tree, 1)
    for size in (2, 3, 4):
        assert losses_of(tree, size) == pytest.approx(expected, rel=1e-5, abs=0)


@pytest.mark.parametrize("tree", [MLP, CNN], ids=["mlp-sgd", "cnn-adamw-micro"])
@pytest.mark.parametrize("size", [1, 2, 4])
def test_losses_match_the_stored_golden_values(tree, size):
    losses = losses_of(tree, size)[:20]
    golden = json.loads(GOLDEN.read_text()) if GOLDEN.exists() else {}
    if os.environ.get("UPDATE_GOLDEN") == "1":
        golden[tree["name"]] = losses
        GOLDEN.write_text(json.dumps(golden, indent=1) + "\n")
    assert losses == pytest.approx(golden[tree["name"]], rel=1e-10)


def test_resuming_at_other_world_sizes_matches_an_uninterrupted_run(tmp_path):
    parts = tmp_path / "parts"
    tree = MLP | {"lr": {"base": 0.1}}
    for size, steps in ((4, 9), (2, 20), (3, 30)):
        part = tree | {"train": {"steps": steps, "dtype": "float64"}}
        outcomes = train_threads(part, size, parts, resume="auto" if steps > 9 else "never")
        assert all((o.complete, o.step, o.folder) == (True, steps, parts) for o in outcomes)
    assert step_losses(parts) == pytest.approx(losses_of(tree, 2), rel=1e-12, abs=0)


def test_resume_is_bitwise_with_dropout(tmp_path):
    tree = MLP | {"model": {"kind": "mlp", "widths": [24], "dropout": 0.3}}
    tree |= {"lr": {"base": 0.1}, "checkpoint": {"every_steps": 16}}
    reference = trained(tree, [0, 0, 0])
    parts = reference.left_at(16, tmp_path / "parts")
    train_threads(tree, 3, parts, resume="auto")
    assert step_losses(parts) == step_losses(reference.folder)


def test_a_batch_smaller_than_the_world_size_gives_the_losses_of_one_rank(tmp_path):
    tree = MLP | {"batch": {"batch_global": 3}, "train": {"steps": 8, "dtype": "float64"}}
    train_threads(tree, 1, tmp_path / "1")
    train_threads(tree, 4, tmp_path / "4")
    assert step_losses(tmp_path / "4") == pytest.approx(step_losses(tmp_path / "1"), rel=1e-12)


def test_dry_run_takes_one_batch_and_writes_no_file(tmp_path, capsys):
    folder = tmp_path / "run"
    tree = MLP | {"record": {"progress": "plain"}}
    outcomes = train_threads(tree, 2, folder, dry_run=True)
    assert [(o.folder, o.step, o.complete) for o in outcomes] == [(None, 0, False)] * 2
    assert not folder.exists()
    output = capsys.readouterr().out
    assert "one training batch of 50 samples" in output
    assert re.search(r"at most .* on rank 0: parameters .*, gradients .*, optimizer ", output)


class FailsInEval(nn.Linear):
    def per_sample_loss(self, inputs, targets):
        if not self.training:
            raise ValueError("planted: only in the evaluation")
        return self(inputs.flatten(1)).square().sum(1)


def fails_in_eval(spec: Spec) -> nn.Module:
    return FailsInEval(64, spec.n_outputs)


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_bug_in_the_evaluation_ends_a_run_before_its_first_step(tmp_path, dry_run):
    tree = MLP | {"model": {"kind": f"{__name__}:fails_in_eval"}}
    with pytest.raises(RankError) as failed:
        train_threads(tree, 2, tmp_path / "run", dry_run=dry_run)
    assert "planted" in str(failed.value)
    assert not losses(tmp_path / "run")


class TooLarge(FailsInEval):
    def forward(self, inputs):
        if self.training:
            raise torch.cuda.OutOfMemoryError("CUDA out of memory. Tried to allocate 2 GiB.")
        return super().forward(inputs)

    def per_sample_loss(self, inputs, targets):
        return self(inputs.flatten(1)).square().sum(1)


def too_large(spec: Spec) -> nn.Module:
    return TooLarge(64, spec.n_outputs)


def test_out_of_memory_suggests_how_to_use_less(tmp_path):
    tree = MLP | {"model": {"kind": f"{__name__}:too_large"}, "optimiser": {"momentum": 0.9}}
    with pytest.raises(RankError) as caught:
        train_threads(tree, 2, tmp_path / "run")
    output = str(caught.value)
    assert "Tried to allocate 2 GiB. What to do: optimizer.sharded = true; " in output
    assert (
        "batch.micro_batch = 12 (the same update by gradient accumulation); train.recompute"
        in output
    )


def greedy(spec: Spec) -> nn.Module:
    raise MemoryError


@pytest.mark.parametrize(
    "model", [{"kind": "mlp", "widths": [10**15]}, {"kind": f"{__name__}:greedy"}]
)
def test_a_model_that_does_not_fit_at_all_is_reported_as_such(tmp_path, model):
    with pytest.raises(RankError, match="of the node does not suffice before the first step"):
        train_threads(MLP | {"model": model}, 1, tmp_path / "run")


def normalised(spec: Spec) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, spec.n_outputs))


def few(batch: dict[str, Any], train: dict[str, Any], **data: Any) -> dict[str, Any]:
    return MLP | {
        "model": {"kind": f"{__name__}:normalised"},
        "data": {"kind": "digits", "limit_train": 31, "limit_test": 20} | data,
        "batch": batch,
        "train": train,
        "record": {"every_steps": 1},
    }


GROWING = {"kind": "adabatch", "batch_max": 24}


@pytest.fixture
def uneven_last_batches(monkeypatch):
    """Leaves the last batch as short as it can be, so that its size shows the rule for singles."""
    monkeypatch.setattr("hpctrain.trainer.single_sample_check._TINY_PASS", 0)


@pytest.mark.parametrize(
    ("ranks", "tree", "batch_sizes"),
    [
        (2, few({"batch_global": 6}, {"epochs": 1}), [6] * 4 + [5, 2]),
        (2, few({"batch_global": 6} | GROWING, {"epochs": 1}), [6] * 4 + [5, 2]),
        (4, few({"batch_global": 10} | GROWING, {"samples": 34}), [10, 10, 9, 2, 3]),
        (2, few({"batch_global": 6, "micro_batch": 2}, {"steps": 2}), [6, 6]),
        (1, few({"batch_global": 15}, {"samples": 32}), [15, 14, 2, 2]),
        (
            2,
            few({"batch_global": 6} | GROWING, {"epochs": 1}, partition="dirichlet", alpha=0.5)
            | {"seed": 0},
            [6, 6, 6, 7, 3, 3],
        ),
    ],
)
def test_batch_norm_never_gets_a_single_sample(tmp_path, ranks, tree, batch_sizes, request):
    train_threads(tree, ranks, tmp_path / "even")
    assert len(lines(tmp_path / "even")) == len(batch_sizes)
    request.getfixturevalue("uneven_last_batches")
    train_threads(tree, ranks, tmp_path / "run")
    assert [line["batch_global"] for line in lines(tmp_path / "run")] == batch_sizes


def test_one_sample_per_rank_with_batch_norm_is_refused_with_a_working_remedy(tmp_path):
    tree = few({"batch_global": 6}, {"epochs": 1}, limit_train=54)
    with pytest.raises(
        RankError, match=r"6 on 4 rank\(s\) leaves .* single .* set it to 8 or more"
    ):
        train_threads(tree, 4, tmp_path / "run")
    train_threads(tree | {"batch": {"batch_global": 8}}, 4, tmp_path / "eight")
    train_threads(tree, 3, tmp_path / "three")
    tree["batch"] = {"batch_global": 8, "micro_batch": 1}
    with pytest.raises(RankError, match="micro_batch = 1 .* set it to 3 or more"):
        train_threads(tree, 4, tmp_path / "passes")


class AuxiliaryHead(nn.Module):
    """Normalizes only in training: whole images, or each pixel, which needs two samples."""

    def __init__(self, spec: Spec, per_pixel: bool) -> None:
        super().__init__()
        self.main, self.auxiliary = nn.Linear(64, 10), nn.Linear(64, 10)
        self.norm = nn.BatchNorm1d(64 if per_pixel else 1)

    def forward(self, images):
        logits = self.main(images.flatten(1))
        if self.training:
            channels = images.reshape(len(images), self.norm.num_features, -1)
            logits = logits + self.auxiliary(self.norm(channels).flatten(1))
        return logits


def with_auxiliary_head(epochs: int, per_pixel: bool, **data: Any) -> dict[str, Any]:
    model = {"kind": f"{__name__}:AuxiliaryHead", "args": {"per_pixel": per_pixel}}
    return few({"batch_global": 6}, {"epochs": epochs}, **data) | {"model": model}


@pytest.mark.parametrize("per_pixel", [False, True])
@pytest.mark.usefixtures("uneven_last_batches")
def test_a_run_with_an_auxiliary_head_keeps_its_division_of_batches(tmp_path, per_pixel):
    train_threads(with_auxiliary_head(1, per_pixel), 2, tmp_path / "run")
    for epochs in (2, 3):
        train_threads(with_auxiliary_head(epochs, per_pixel), 2, tmp_path / "run", resume="auto")
    batch_sizes = [line["batch_global"] for line in lines(tmp_path / "run")]
    assert batch_sizes == [6, 6, 6, 6, 5, 2] * 3


def test_an_auxiliary_head_on_images_trains_on_a_shard_of_one_sample(tmp_path):
    tree = with_auxiliary_head(1, per_pixel=False, limit_train=3, partition="dirichlet", alpha=9.0)
    assert train_threads(tree, 2, tmp_path / "run")[0].complete


class Guarded(nn.Module):
    """Gives batch normalization other inputs or another mode in training than in evaluation."""

    def __init__(self, spec: Spec, way: str) -> None:
        super().__init__()
        self.way, self.norm, self.last = way, nn.BatchNorm1d(64), nn.Linear(64, 10)

    def forward(self, images):
        pixels = images.flatten(1)
        if self.way == "crop":
            repeats = 1 if self.training else 4
            return self.last(self.norm(pixels[:, :, None].expand(-1, -1, repeats)).mean(2))
        if self.way == "switch":
            self.norm.train(self.training and len(pixels) > 1)
        if self.way != ("views in training" if self.training else "views in evaluation"):
            return self.last(self.norm(pixels))
        return sum(self.last(self.norm(torch.cat([pixels, pixels.flip(1)]))).chunk(2))


@pytest.mark.parametrize(
    ("way", "ranks", "batch"),
    [
        ("switch", 1, {"batch_global": 6, "micro_batch": 1}),
        ("switch", 4, {"batch_global": 6} | GROWING),
        ("views in training", 4, {"batch_global": 6}),
        ("views in evaluation", 3, {"batch_global": 6}),
        ("crop", 1, {"batch_global": 6}),
    ],
)
def test_a_model_that_normalizes_differently_in_evaluation_trains(tmp_path, way, ranks, batch):
    model = {"model": {"kind": f"{__name__}:Guarded", "args": {"way": way}}}
    assert train_threads(few(batch, {"epochs": 1}) | model, ranks, tmp_path / "run")[0].complete


class SharedNorm(nn.Module):
    """Normalizes an image and then its mean with one layer, as in a feature pyramid."""

    def __init__(self, spec: Spec, by_keyword: bool) -> None:
        super().__init__()
        self.by_keyword, self.norm, self.last = by_keyword, nn.BatchNorm1d(1), nn.Linear(64, 10)

    def forward(self, images):
        pixels = images.reshape(-1, 1, 64)
        levels = [pixels, pixels.mean(2, keepdim=True)]
        normed = [self.norm(input=x) if self.by_keyword else self.norm(x) for x in levels]
        return self.last(sum(normed).flatten(1))


@pytest.mark.parametrize("by_keyword", [False, True])
@pytest.mark.usefixtures("uneven_last_batches")
def test_a_shared_batch_norm_layer_gets_no_single_sample(tmp_path, by_keyword):
    model = {"model": {"kind": f"{__name__}:SharedNorm", "args": {"by_keyword": by_keyword}}}
    train_threads(few({"batch_global": 6}, {"epochs": 1}) | model, 3, tmp_path / "run")
    assert [line["batch_global"] for line in lines(tmp_path / "run")][-2:] == [5, 2]


@pytest.mark.usefixtures("uneven_last_batches")
def test_passes_of_two_images_are_not_enlarged_for_batch_norm(tmp_path):
    model = {"model": {"kind": f"{__name__}:on_images"}}
    train_threads(few({"batch_global": 6}, {"epochs": 1}) | model, 3, tmp_path / "run")
    assert [line["batch_global"] for line in lines(tmp_path / "run")][-2:] == [6, 1]


def on_images(spec: Spec) -> nn.Module:
    image = nn.Sequential(nn.Flatten(), nn.Unflatten(1, (1, 64)), nn.BatchNorm1d(1))
    return nn.Sequential(image, nn.Flatten(), nn.Linear(64, spec.n_outputs))


def without_statistics(spec: Spec) -> nn.Module:
    norm = nn.BatchNorm1d(64, track_running_stats=False)
    return nn.Sequential(nn.Flatten(), norm, nn.Linear(64, spec.n_outputs))


def test_evaluation_gives_batch_norm_without_running_statistics_no_single_sample(tmp_path):
    tree = few({"batch_global": 8}, {"epochs": 1}, limit_test=5)
    tree["model"] = {"kind": f"{__name__}:without_statistics"}
    train_threads(tree | {"evaluate": {"batch": 4}}, 4, tmp_path / "run")


@pytest.mark.usefixtures("uneven_last_batches")
def test_a_grown_batch_gives_batch_norm_no_single_sample_at_the_end_of_an_epoch(tmp_path):
    tree = MLP | {
        "model": {"kind": f"{__name__}:normalised"},
        "data": {"kind": "digits", "limit_train": 242},
        "batch": {"kind": "adabatch", "batch_global": 32, "batch_max": 48, "factor": 1.5}
        | {"every_epochs": 1},
        "train": {"epochs": 2},
        "record": {"every_steps": 1},
    }
    train_threads(tree, 2, tmp_path / "run")
    batch_sizes = [line["batch_global"] for line in lines(tmp_path / "run")]
    assert batch_sizes == [32] * 7 + [18] + [48] * 4 + [46, 4]


class Branched(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.used, self.never = nn.Linear(64, 10), nn.Linear(64, 10)
        nn.init.ones_(self.never.weight)

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        return self.used(pixels.flatten(1))


def branched(spec: Spec) -> nn.Module:
    return Branched()


@pytest.mark.parametrize(
    "optimiser",
    [
        {"kind": "sgd", "momentum": 0.9, "weight_decay": 0.1},
        {"kind": "adamw", "weight_decay": 0.1, "sharded": True},
        {"kind": "torch.optim:SGD", "args": {"momentum": 0.9, "weight_decay": 0.1}},
    ],
    ids=lambda table: table["kind"],
)
def test_parameters_that_no_loss_reaches_are_named_and_stay_as_they_are(optimiser):
    tree = MLP | {"model": {"kind": f"{__name__}:branched"}, "optimiser": optimiser}
    folder = trained(tree, [0, 0]).folder
    assert "no gradient reaches never.weight, never.bias" in (folder / "metrics.jsonl").read_text()
    model = load_file(folder / "model.safetensors")
    assert torch.equal(model["never.weight"], torch.ones(10, 64).to(model["never.weight"]))
    assert not torch.equal(model["used.weight"], torch.ones(10, 64).to(model["used.weight"]))


class SparseEmbedding(nn.Module):
    def __init__(self, sparse: bool) -> None:
        super().__init__()
        self.table = nn.Embedding(17, 10, sparse=sparse)

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        return self.table((16 * pixels.flatten(1)).long()).sum(1)


def sparse_embedding(spec: Spec, *, sparse: bool) -> nn.Module:
    return SparseEmbedding(sparse)


def test_sparse_gradients_train_as_dense_ones():
    result = []
    for sparse in (False, True):
        model = {"kind": f"{__name__}:sparse_embedding", "args": {"sparse": sparse}}
        result.append(losses_of(MLP | {"model": model, "lr": {"base": 0.01}}, 2))
    assert result[0] == result[1]


def test_bfloat16_on_a_cpu_only_if_configured(tmp_path):
    tree = MLP | {"train": {"steps": 3, "precision": "bfloat16", "device": "auto"}}
    with pytest.raises(Exception, match="this run is on the CPU"):
        train_threads(tree, 1, tmp_path / "run")
    assert not (tmp_path / "run").exists()
    result = {}
    for precision in ("bfloat16", "float32"):
        train = {"steps": 3, "precision": precision, "device": "cpu"}
        train_threads(MLP | {"train": train}, 1, tmp_path / precision)
        result[precision] = losses(tmp_path / precision)[1]
    assert result["bfloat16"] != result["float32"]
    assert result["bfloat16"] == pytest.approx(result["float32"], rel=1e-2)


def test_a_short_last_batch_counts_by_its_true_size(tmp_path):
    tree = MLP | {"batch": {"batch_global": 1000}, "train": {"epochs": 2, "dtype": "float64"}}
    train_threads(tree, 2, tmp_path / "run")
    lines = [json.loads(line) for line in (tmp_path / "run/metrics.jsonl").read_text().splitlines()]
    sizes = [line["batch_global"] for line in lines if line["kind"] == "step"]
    epoch = sum(sizes[: len(sizes) // 2])
    assert sizes[0] == 1000
    assert sizes == [1000, epoch - 1000] * 2


def test_divergence_is_refused_before_the_update(tmp_path):
    tree = MLP | {"lr": {"base": 1e300}, "train": {"steps": 30, "dtype": "float32"}}
    with pytest.raises(Exception, match="inf or NaN") as caught:
        train_threads(tree, 2, tmp_path / "run")
    cause = caught.value if isinstance(caught.value, NonFinite) else caught.value.__cause__
    assert isinstance(cause, NonFinite)
    status = json.loads((tmp_path / "run" / "status.json").read_text())
    assert (status["state"], status["exit_code"]) == ("failed", 70)


def test_a_run_leaves_no_watchdog_and_no_tensors_to_the_next_one(tmp_path, monkeypatch):
    silenced, logged, trainers = [], [], []
    stop = Watchdog.stop_without_waiting
    monkeypatch.setattr(Watchdog, "stop_without_waiting", lambda w: (silenced.append(w), stop(w)))

    def rank_main(comm):
        world = ProcessGroupInfo(comm, before_abort=logged.append)
        for name in ("good", "failed"):
            options = TrainCommandOptions(out=tmp_path / name)
            with (
                suppress(NonFinite),
                build_or_resume_trainer(load_config_from_dict(MLP), world, options) as trainer,
            ):
                trainers.append(ref(trainer.ctx))
                if name == "failed":
                    raise NonFinite

    run_threads(1, rank_main)
    gc.collect()
    assert (len(set(silenced)), len(logged), trainers[0]()) == (2, 2, None)


@pytest.mark.parametrize(
    "tree",
    [
        {"train": {"steps": 12, "average": 0.9}},
        {
            "train": {"steps": 12},
            "exchange": {"kind": "none"},
            "sync": [{"kind": "average", "every": 5}],
        },
    ],
    ids=["averaged weights", "replicas"],
)
def test_a_complete_run_leaves_its_model_also_without_a_last_checkpoint(tmp_path, tree):
    tree = MLP | {"lr": {"base": 0.1}} | tree
    reference = load_file(trained(tree, [0, 0]).folder / "model.safetensors")
    tree |= {"checkpoint": {"at_end": False}}
    short = tree["train"] | {"steps": 4}
    train_threads(tree | {"train": short}, 2, tmp_path / "run")
    train_threads(tree, 2, tmp_path / "run", resume="auto")
    torch.testing.assert_close(load_file(tmp_path / "run" / "model.safetensors"), reference)
