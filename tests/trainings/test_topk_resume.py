"""Runs with top-k exchange resume bitwise, or at another world size with residuals conserved."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import ConfigError
from hpctrain.runs.checkpoint.flat_vectors import parse_flat_vector_layout
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.threads import RankError, run_threads
from tests.support.golden_run import MLP, step_losses
from tests.support.trained import assert_equal_checkpoints, checkpoint, trained

TOPK = {"kind": "topk", "density": 0.05, "dense_below": 200, "bucket_mib": 0.003}
RULE = {"kind": "sgd", "momentum": 0.9, "nesterov": True, "weight_decay": 1e-4, "clip_norm": 1.0}
ADAMW = {"kind": "adamw", "clip_norm": 1.0}
FOUR = [0, 1, 2, 3]


def tree(steps: int, **exchange: Any) -> dict[str, Any]:
    return MLP | {
        "model": {"kind": "mlp", "widths": [24, 16]},
        "optimiser": RULE,
        "exchange": TOPK | exchange,
        "train": {"steps": steps},
        "lr": {"base": 0.1},
    }


def train(tree: dict[str, Any], node_of: list[int], folder: Path, resume: str = "never") -> None:
    loaded = load_config_from_dict(tree)

    def rank_program(comm):
        return run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=folder, resume=resume)
        )

    for outcome in run_threads(len(node_of), rank_program, node_of=node_of):
        assert outcome.complete


def written(folder: Path, step: int, name: str) -> np.ndarray:
    """The sum over all ranks of a tensor of pieces, read from the files of a checkpoint."""
    total = np.zeros(0)
    for path in sorted(checkpoint(folder, step).glob("rank-*.json")):
        entry = json.loads(path.read_bytes())["tensors"].get(f"exchange/{name}")
        if entry is not None:
            values = load_file(path.with_suffix(".safetensors"))[f"exchange/{name}"]
            total = added(total, parse_flat_vector_layout(entry), values)
    return total


def loaded(tree: dict[str, Any], node_of: list[int], folder: Path) -> dict[str, np.ndarray]:
    """Return the sums over ranks of the exchanges' pieces after a resume, by name."""
    config = load_config_from_dict(tree)

    def rank_program(comm):
        with build_or_resume_trainer(
            config, ProcessGroupInfo(comm), TrainCommandOptions(out=folder, resume="auto")
        ) as trainer:
            tensors = trainer.ctx.exchange.state().tensors
            stored = [(name, placed) for name, placed in tensors.items() if placed.pieces]
            return [(name, placed.pieces, placed.tensor.clone()) for name, placed in stored]

    totals: dict[str, np.ndarray] = {}
    for result in run_threads(len(node_of), rank_program, node_of=node_of):
        for name, pieces, values in result:
            totals[name] = added(totals.get(name, np.zeros(0)), pieces, values)
    return totals


def added(total: np.ndarray, pieces: Any, values: torch.Tensor) -> np.ndarray:
    where = np.concatenate([np.empty(0, int), *(s.indices().numpy() for s in pieces.spans)])
    assert len(where) == len(values)
    length = max(len(total), int(where.max(initial=-1)) + 1)
    total = np.pad(total, (0, length - len(total)))
    np.add.at(total, where, values.numpy().astype(np.float64))
    return total


def assert_equal_sums(result: np.ndarray, expected: np.ndarray) -> None:
    length = max(len(result), len(expected))
    result, expected = (np.pad(v, (0, length - len(v))) for v in (result, expected))
    assert np.abs(expected).max() > 1e-3
    np.testing.assert_allclose(result, expected, rtol=0, atol=1e-6 * np.abs(expected).max())


@pytest.mark.parametrize(
    ("exchange", "node_of"),
    [
        ({"algorithm": "gather"}, [0, 0, 1, 1]),
        ({"algorithm": "exclusive", "values": "bfloat16"}, FOUR),
        ({"algorithm": "exclusive"}, [0, 1, 2, 0]),
        ({"algorithm": "owner"}, [0, 1, 1, 0]),
        ({"algorithm": "owner", "values": "sign"}, FOUR),
        ({"algorithm": "gather", "warmup_steps": 6}, [0, 1]),
        ({"algorithm": "owner", "gives": "gradient", "hierarchy": False}, [0, 0, 1]),
    ],
    ids=str,
)
def test_a_resumed_run_is_the_same_bit_by_bit(exchange, node_of, tmp_path):
    config = tree(9, **exchange) | {"checkpoint": {"every_steps": 5}}
    reference = trained(config, node_of)
    parts = reference.left_at(5, tmp_path / "parts")
    train(config, node_of, parts, resume="auto")
    assert step_losses(parts) == step_losses(reference.folder)
    assert_equal_checkpoints(parts, reference.folder, 9)


@pytest.mark.cross_product
@pytest.mark.parametrize("node_of", [FOUR, [0, 0, 1]], ids=str)
@pytest.mark.parametrize("gives", ["update", "gradient"])
def test_a_resumed_run_with_adamw_is_bitwise_identical(gives, node_of, tmp_path):
    config = tree(9, gives=gives) | {
        "optimiser": ADAMW,
        "lr": {"base": 0.01},
        "checkpoint": {"every_steps": 5},
    }
    reference = trained(config, node_of)
    parts = reference.left_at(5, tmp_path / "parts")
    train(config, node_of, parts, resume="auto")
    assert step_losses(parts) == step_losses(reference.folder)
    assert_equal_checkpoints(parts, reference.folder, 9)
    assert step_losses(parts)[8] < step_losses(parts)[1]


@pytest.mark.parametrize("after", [[0, 1], [0, 1, 2], [0, 0, 1, 1, 2, 2], [0, 1, 2, 3, 4, 5]])
def test_another_number_of_nodes_takes_the_mean_of_adamws_second_moments(after, tmp_path):
    config = tree(4, gives="update") | {"optimiser": ADAMW, "lr": {"base": 0.01}}
    folder = trained(config, FOUR).left_at(4, tmp_path / "run")
    again = config | {"train": {"steps": 6}}
    totals = loaded(again, after, folder)
    assert totals.keys() == {"residual", "velocity", "squares"}
    for name, total in totals.items():
        scale, share = (1e4, len(set(after)) / 4) if name == "squares" else (1.0, 1.0)
        assert_equal_sums(scale * total, scale * share * written(folder, 4, name))
    train(again, after, folder, resume="auto")
    assert np.isfinite(step_losses(folder)).all()


@pytest.mark.parametrize(
    ("before", "after"), [(FOUR, [0, 0, 1]), (FOUR, [0]), ([0], FOUR)], ids=str
)
def test_the_rule_for_adam_keeps_its_running_means_on_other_nodes(before, after, tmp_path):
    def mean_squares(step):
        files = map(load_file, checkpoint(folder, step).glob("*.safetensors"))
        (found,) = [
            file["exchange/mean_squares"] for file in files if "exchange/mean_squares" in file
        ]
        return found

    config = tree(4) | {"optimiser": ADAMW, "lr": {"base": 0.01}}
    folder = trained(config, before).left_at(4, tmp_path / "run")
    saved = mean_squares(4)
    train(config | {"train": {"steps": 5}}, after, folder, resume="auto")
    assert mean_squares(5).any()
    assert (mean_squares(5) >= 0.99 * saved).all()


@pytest.mark.parametrize("begun", [{"gives": "update"}, {"gives": "gradient", "rule": "plain"}])
def test_a_resumed_run_keeps_its_topk_rule_if_the_configuration_names_none(begun, tmp_path):
    tables = {"optimiser": ADAMW, "lr": {"base": 0.01}, "checkpoint": {"every_steps": 5}}
    reference = trained(tree(9, **begun) | tables, FOUR)
    folder = reference.left_at(5, tmp_path / "run")
    (folder / "status.json").unlink()  # it is that of the complete run
    train(tree(9) | tables, FOUR, folder, resume="auto")
    assert_equal_checkpoints(folder, reference.folder, 9)


def test_topk_gives_the_same_loss_with_the_built_in_adamw_and_torchs_adam():
    def final_loss(kind, **exchange):
        optimizer = {"kind": kind, "clip_norm": 0.3} | (
            {"weight_decay": 0.0} if kind == "adamw" else {}
        )
        config = tree(9, gives="gradient", **exchange) | {
            "optimiser": optimizer,
            "lr": {"base": 0.01},
        }
        return step_losses(trained(config, [0, 1]).folder)[8]

    assert final_loss("adamw") == pytest.approx(final_loss("torch.optim:Adam"), rel=1e-4)
    assert final_loss("adamw") != pytest.approx(final_loss("adamw", rule="plain"), rel=1e-3)


ANY = ("gather", "exclusive", "owner")
CHANGES = [
    *((name, FOUR, name, [0, 1], {}) for name in ANY),
    *((name, FOUR, name, [0, 1, 2], {}) for name in ANY),
    ("owner", FOUR, "owner", [0, 0, 1, 1], {}),
    ("owner", [0, 0, 1, 1], "owner", FOUR, {}),
    ("owner", [0, 1, 1, 0], "owner", [0, 0, 1, 1], {}),
    ("owner", [0, 0, 1], "gather", [0, 1, 2, 0, 1], {}),
    ("owner", FOUR, "owner", FOUR, {"bucket_mib": 1.0}),
    ("gather", FOUR, "gather", FOUR, {"bucket_mib": 1.0, "index": "uint32"}),
    ("owner", [0, 0, 1, 1], "exclusive", [0, 0, 1, 1], {"hierarchy": False}),
    ("gather", FOUR, "owner", FOUR, {"density": 0.2}),
    ("exclusive", FOUR, "gather", FOUR, {}),
    ("owner", FOUR, "owner", [0, 0], {}),
    ("gather", FOUR, "gather", [0], {}),
    ("gather", [0, 1], "gather", [0, 1], {"density": 1.0}),
]


@pytest.mark.cross_product
@pytest.mark.parametrize(("first", "before", "second", "after", "keys"), CHANGES, ids=str)
def test_residuals_are_conserved(first, before, second, after, keys, tmp_path):
    folder = trained(tree(4, algorithm=first), before).left_at(4, tmp_path / "run")
    again = tree(6, algorithm=second, **keys)
    for name, total in loaded(again, after, folder).items():
        assert_equal_sums(total, written(folder, 4, name))
    if first == "owner":
        train(again, after, folder, resume="auto")
        assert np.isfinite(step_losses(folder)).all()


TWO_EACH = [0, 0, 1, 1, 2, 2, 3, 3]


@pytest.mark.parametrize(
    ("exchange", "nodes", "before", "after", "share"),
    [
        (TOPK, 2, TWO_EACH, FOUR, 1.0),
        (TOPK, 2, FOUR, [0, 0, 1, 2, 2, 3], 1.0),
        (TOPK, 2, FOUR, [0, 1], 0.5),
        (TOPK, 2, TWO_EACH, [0, 1, 1], 0.5),
        (TOPK, 4, FOUR, TWO_EACH, 1.0),
        (TOPK, 2, FOUR, [0, 1, 2], 1.0),
        (TOPK, 2, FOUR, [0, 1, 2, 3, 4], 1.5),
        ({"kind": "powersgd", "start_step": 0}, 2, FOUR, [0, 1], 0.5),
        ({"kind": "quantise"}, 2, [0, 1], FOUR, 2.0),
    ],
    ids=str,
)
def test_residuals_of_replicas_keep_their_mean(exchange, nodes, before, after, share, tmp_path):
    """Groups of nodes are the replicas; a new one starts at the mean of the old ones."""
    groups = {"topology": {"groups": f"nodes:{nodes}"}, "sync": [{"kind": "leader", "every": 3}]}
    start = tree(4) | groups | {"exchange": exchange | {"scope": "group"}}
    folder = trained(start, before).left_at(4, tmp_path / "run")
    again = start | {"train": {"steps": 6}}
    for name, total in loaded(again, after, folder).items():
        assert_equal_sums(total, share * written(folder, 4, name))


def test_merging_two_groups_on_resume_averages_their_residuals(tmp_path):
    groups = {"topology": {"groups": "nodes:2"}, "sync": [{"kind": "leader", "every": 3}]}
    start = tree(4, scope="group", algorithm="gather") | groups
    folder = trained(start, FOUR).left_at(4, tmp_path / "run")
    again = start | {"topology": {"groups": "nodes:4"}, "train": {"steps": 6}}
    expected = 0.5 * written(folder, 4, "residual")
    assert_equal_sums(loaded(again, FOUR, folder)["residual"], expected)


def refused(tree: dict[str, Any], node_of: list[int], folder: Path) -> str:
    with pytest.raises(RankError) as caught:
        train(tree, node_of, folder, resume="auto")
    assert isinstance(caught.value.__cause__, ConfigError), repr(caught.value.__cause__)
    assert caught.value.__cause__.exit_code == 78
    return str(caught.value.__cause__)


PLAIN = {"kind": "sgd"}


@pytest.mark.parametrize(
    ("first", "second", "optimiser"),
    [
        ({"kind": "dense"}, TOPK, RULE),
        ({"kind": "dense"}, TOPK, PLAIN),
        (TOPK, {"kind": "dense"}, RULE),
        (TOPK, {"kind": "dense"}, PLAIN),
        ({"kind": "powersgd"}, TOPK, PLAIN),
        (TOPK, {"kind": "powersgd"}, PLAIN),
        ({"kind": "quantise"}, TOPK, PLAIN),
        (TOPK, {"kind": "quantise"}, PLAIN),
        (TOPK, TOPK | {"gives": "gradient"}, RULE),
        (TOPK, TOPK | {"gives": "gradient"}, PLAIN),
        (TOPK | {"gives": "gradient"}, TOPK, RULE),
        (TOPK | {"gives": "gradient"}, TOPK, PLAIN),
        (TOPK, TOPK | {"dense_below": 10**6}, PLAIN),
        (TOPK | {"scope": "node"}, {"kind": "none"}, PLAIN),
    ],
)
def test_another_kind_of_exchange_is_refused_clearly(first, second, optimiser, tmp_path):
    start = tree(2) | {"exchange": first, "optimiser": optimiser}
    start["sync"] = [{"kind": "average"}] if "scope" in first else []
    folder = trained(start, [0, 1]).left_at(2, tmp_path / "run")
    message = refused(start | {"exchange": second, "train": {"steps": 4}}, [0, 1], folder)
    assert "[exchange]" in message or "[optimizer]" in message


def test_a_resume_with_a_different_model_is_refused(tmp_path):
    train(tree(4), [0, 1], tmp_path)
    other = tree(8) | {"model": {"kind": "mlp", "widths": [24, 16, 16]}}
    assert "Resume with the [model]" in refused(other, [0, 1], tmp_path)


def test_a_batch_smaller_than_the_world_size_gives_the_losses_of_one_rank(tmp_path):
    """A rank without samples must still apply the learning rate to its shard of the gradient."""
    small = {"batch": {"batch_global": 3}, "lr": {"base": 0.05}}
    losses = {}
    for size in (1, 4):
        config = tree(8, density=1.0) | small | {"optimiser": RULE | {"clip_norm": None}}
        del config["optimiser"]["clip_norm"]
        train(config, [0] * size if size == 1 else [0, 0, 1, 1], tmp_path / str(size))
        losses[size] = step_losses(tmp_path / str(size))
    assert losses[4] == pytest.approx(losses[1], rel=1e-4)


def test_a_replica_without_samples_stays_as_it_is(tmp_path):
    """The last batch of an epoch has one sample, for one of two replicas."""
    config = {
        "data": {"kind": "digits", "limit_train": 33},
        "batch": {"batch_global": 16},
        "topology": {"groups": "nodes:2"},
        "sync": [{"kind": "average", "every": 100}],
    }
    train(tree(2, scope="group") | config, FOUR, tmp_path)
    train(tree(3, scope="group") | config, FOUR, tmp_path, resume="auto")
    for rank, stays in zip(FOUR, (True, True, False, False), strict=True):
        file = f"rank-{rank:05d}.safetensors"
        before, after = (load_file(checkpoint(tmp_path, step) / file) for step in (2, 3))
        stored = [key for key in before if key.startswith(("model/", "exchange/"))]
        assert all(before[key].equal(after[key]) for key in stored) == stays
