"""`hpctrain calibrate`: branches from a checkpoint, how they are compared, what is left alone."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.analysis.critical_batch_result import (
    BatchTrialResult,
    CriticalBatchOptions,
    CriticalBatchResult,
    LossTolerance,
    exponential_moving_average,
    mean_loss_per_sample_block,
)
from hpctrain.analysis.critical_batch_search import find_critical_batch, lr_scale_factor
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.control.stop_request import StopRequestWatcher
from hpctrain.errors import NonFinite, UsageError
from hpctrain.noise import noise_history
from hpctrain.noise.grad_norms import GradNormMeter
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.runs.checkpoint.manifest import hash_file, step_folder_name
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.train_step import BlockingStepRunner
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from studies import critical_batch as study
from tests.support.golden_run import MLP, step_losses

DIGITS: dict[str, Any] = MLP | {
    "model": {"kind": "mlp", "widths": [24], "dropout": 0.2},
    "lr": {"base": 0.02},
    "batch": {"batch_global": 16},
    "train": {"steps": 64, "dtype": "float64"},
    "checkpoint": {"every_steps": 32},
    "evaluate": {"every_epochs": 0, "replicas": "never"},
}
WANTED = CriticalBatchOptions(max_multiple=4, samples=512)
NOISE = NoiseEstimate(101.0, 80.0, 130.0, True, 1.0, 0.01, 50)


def train(tree: dict[str, Any], ranks: int, folder: Path) -> Path:
    """A finished run."""
    loaded, options = load_config_from_dict(tree), TrainCommandOptions(out=folder)
    run_threads(
        ranks, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), only_waits=True
    )
    return folder


def find(
    folder: Path,
    ranks: int,
    request: CriticalBatchOptions,
    *overrides: str,
    step: int | None = None,
) -> CriticalBatchResult:
    """Run the calibration and return its result, which is identical on all ranks."""
    loaded, messages = load_config(folder / "config.toml", overrides), []
    where = folder if step is None else folder / "checkpoints" / step_folder_name(step)
    try:
        result = run_threads(
            ranks,
            lambda comm: find_critical_batch(
                ProcessGroupInfo(comm), loaded, where, request, messages.append
            ),
            only_waits=True,
        )
    except RankError as error:
        raise (error.__cause__ or error) from None
    assert result[0] is not None
    assert all(other == result[0] for other in result)
    assert messages[-1] == f"written   {folder}/calibration.json"
    return result[0]


def files_of(folder: Path) -> dict[str, Any]:
    return {str(path): hash_file(path) for path in folder.rglob("*") if path.is_file()}


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_the_first_branch_reproduces_the_losses_of_the_run(ranks, tmp_path):
    folder = train(DIGITS, ranks, tmp_path / "run")
    before = files_of(folder)
    result = find(folder, ranks, WANTED, step=32)
    assert result.branches[0].losses == step_losses(folder)[32:]
    assert [b.batch_global for b in result.branches] == [16, 32, 64][: len(result.branches)]
    assert (result.noise is None) == (ranks == 1)
    after = files_of(folder)
    written = json.loads((folder / "calibration.json").read_text())
    del after[f"{folder}/calibration.json"]
    assert after == before
    assert [b["steps"] for b in written["branches"]] == [32, 16, 8][: len(result.branches)]
    assert written["critical_batch"] == result.critical_batch
    assert written["noise_scale_factor"] == result.noise_scale_factor
    assert len(written["branches"][0]["block_losses"]) == 512 // 64


def test_branches_do_not_depend_on_the_number_of_ranks(tmp_path):
    tree = DIGITS | {"model": {"kind": "mlp", "widths": [24]}}
    folder = train(tree, 2, tmp_path / "run")
    losses = [
        [branch.losses for branch in find(folder, ranks, WANTED, step=32).branches]
        for ranks in (1, 2, 3)
    ]
    for other in losses[1:]:
        for branch, expected in zip(other, losses[0], strict=True):
            assert branch == pytest.approx(expected, rel=1e-10)


def test_a_larger_batch_takes_more_passes_of_the_same_size(tmp_path, monkeypatch):
    folder = train(DIGITS, 2, tmp_path / "run")
    shapes: set[tuple[int, int]] = set()

    step = BlockingStepRunner.run_step

    def watched(runner: Any, batch: Any, lr: float, began: float) -> Any:
        shapes.add((len(batch.micro_batches), max(len(t) for _, t in batch.micro_batches)))
        return step(runner, batch, lr, began)

    monkeypatch.setattr(BlockingStepRunner, "run_step", watched)
    find(
        folder,
        2,
        CriticalBatchOptions(max_multiple=4, samples=256, tolerance=LossTolerance(9.0)),
        step=32,
    )
    assert {shape for shape in shapes if shape[1] == 8} == {(1, 8), (2, 8), (4, 8)}
    assert max(size for _, size in shapes) == 8


def test_an_expensive_noise_measurement_runs_less_often(tmp_path, monkeypatch):
    folder = train(DIGITS, 2, tmp_path / "run")
    monkeypatch.setattr(noise_history, "COST_LIMIT", 0.0)  # whatever it costs is too much
    measured: list[int] = []
    begin = GradNormMeter.install_backward_hooks

    def counting(meter: GradNormMeter, samples: int, **how: Any) -> None:
        measured.append(samples)
        begin(meter, samples, **how)

    monkeypatch.setattr(GradNormMeter, "install_backward_hooks", counting)
    find(folder, 2, CriticalBatchOptions(max_multiple=2, samples=96 * 16), step=32)
    # Seconds are looked at after 50 steps, which are all-reduced one step late.
    assert measured.count(16) / 2 == pytest.approx(51, abs=1), "of 96 steps"


def test_the_critical_batch_of_a_known_problem_is_found(tmp_path):
    """Least squares with M = 31 diverges where lr_1 L (B + M) >= 2: here from 48 samples."""
    lr = 2.0 / (48 + 31) / study.blocked(2, 0).smoothness
    tree = {
        "data": {"kind": "studies.critical_batch:load_blocks", "args": {"seed": 0}},
        "model": {"kind": "logistic", "bias": False},
        "lr": {"base": 8 * lr},
        "batch": {"batch_global": 8},
        "train": {"steps": 1, "dtype": "float64"},
        "record": {"progress": "none"},
    }
    folder = train(tree, 1, tmp_path / "run")
    request = CriticalBatchOptions(max_multiple=16, samples=10 * 128, tolerance=LossTolerance(0.5))
    result = find(folder, 1, request, "batch.measure=on")
    assert (result.critical_batch, result.too_large, result.bound) == (32, 64, "found")
    assert [branch.lr for branch in result.branches] == [8 * lr * k for k in (1, 2, 4, 8)]
    assert result.noise is not None


def test_calibrating_an_adaptive_run_starts_from_its_current_batch_size(tmp_path):
    batch = {"kind": "adabatch", "batch_global": 16, "batch_max": 64, "every_epochs": 0.25}
    folder = train(DIGITS | {"batch": batch}, 2, tmp_path / "run")
    lines = [json.loads(line) for line in (folder / "batch_plan.jsonl").read_text().splitlines()]
    now = [line["batch_global"] for line in lines if line["step"] < 32][-1]
    assert now > 16
    result = find(folder, 2, CriticalBatchOptions(max_multiple=2, samples=512), step=32)
    assert result.branches[0].batch_global == now
    recorded = step_losses(folder)[32:]
    assert result.branches[0].losses[0] == recorded[0]


def test_synchronizing_replicas_are_calibrated_and_others_refused(tmp_path, monkeypatch):
    tree = DIGITS | {"exchange": {"kind": "none"}, "sync": [{"kind": "average", "every": 4}]}
    folder = train(tree, 2, tmp_path / "meet")
    result = find(folder, 2, WANTED, step=32)
    assert result.branches[0].losses[0] > result.branches[0].losses[-1]

    messages: list[str] = []  # asked to stop in the second branch, they do so too
    monkeypatch.setattr(StopRequestWatcher, "poll_stop_reason", lambda *_: float(len(messages) > 3))
    where, loaded = (
        folder / "checkpoints" / step_folder_name(32),
        load_config(folder / "config.toml", []),
    )
    stopped = run_threads(
        2,
        lambda comm: find_critical_batch(
            ProcessGroupInfo(comm), loaded, where, WANTED, messages.append
        ),
    )
    assert stopped == [None, None]

    tree["sync"] = [{"kind": "downpour", "every": 4}]
    with pytest.raises(UsageError, match="calibrate a run with synchronous rules"):
        find(train(tree, 2, tmp_path / "apart"), 2, CriticalBatchOptions(max_multiple=2))


def test_invalid_requests_are_rejected(tmp_path):
    tree = DIGITS | {"lr": {"base": 0.02, "schedule": "cosine"}}
    folder = train(tree, 1, tmp_path / "run")
    with pytest.raises(UsageError, match="schedule of .* ends 0 samples after this checkpoint"):
        find(folder, 1, CriticalBatchOptions(max_multiple=2))
    with pytest.raises(UsageError, match="at least 64, and at most 512"):
        find(folder, 1, CriticalBatchOptions(max_multiple=2, samples=513), step=32)
    # Weights that a run once started from may be gone.
    fits = find(folder, 1, CriticalBatchOptions(max_multiple=2), "model.start=gone", step=32)
    assert fits.samples == 512
    with pytest.raises(UsageError, match="is no folder"):
        find(folder, 1, CriticalBatchOptions(), step=31)
    with pytest.raises(UsageError, match="B_S is not known"):
        find(folder, 1, CriticalBatchOptions(max_multiple=2, lr="adascale"), step=32)
    with pytest.raises(NonFinite, match="own batch of 16 samples"):
        find(folder, 1, CriticalBatchOptions(max_multiple=2), "lr.base=1e200", step=32)
    assert not (tmp_path / "none").exists()
    assert run_command_line(["calibrate", str(tmp_path / "none")]) == 2
    for given_text in ("0", "-1", "x", "nan", "inf%"):
        with pytest.raises(UsageError, match="--tolerance"):
            LossTolerance.parse(given_text)
    for limit in (0, 1, 3):
        with pytest.raises(UsageError, match="power of two"):
            CriticalBatchOptions(max_multiple=limit)


def test_the_default_trial_length_is_a_whole_number_of_blocks():
    request = CriticalBatchOptions(max_multiple=4)
    assert request.samples_per_trial(16, 10_000, math.inf) == 5056  # half an epoch, in blocks of 64
    assert request.samples_per_trial(100, 1000, math.inf) == 3200  # 8 blocks of 400
    assert request.samples_per_trial(100, 1000, 1999.0) == 1600


def test_absolute_and_relative_loss_tolerances_are_parsed_and_applied():
    assert LossTolerance.parse("0.02") == LossTolerance(0.02)
    assert LossTolerance.parse("5%").accepts_loss(2.1, 2.0)
    assert not LossTolerance.parse("5%").accepts_loss(2.11, 2.0)
    assert not LossTolerance(1.0).accepts_loss(math.inf, math.inf)
    assert (str(LossTolerance.parse("5%")), str(LossTolerance(0.01))) == ("5%", "0.01")


def test_each_scaling_rule_gives_its_learning_rate_factor():
    assert [lr_scale_factor("linear", k, 8, None) for k in (1, 4)] == [1.0, 4.0]
    assert [lr_scale_factor("sqrt", k, 8, None) for k in (1, 4)] == [1.0, 2.0]
    assert [lr_scale_factor("none", k, 8, None) for k in (1, 4)] == [1.0, 1.0]
    # S (phi + B) / (phi + S B) with phi = 100
    assert lr_scale_factor("adascale", 4, 25, NOISE) == pytest.approx(4 * 125 / 200)
    assert lr_scale_factor("adascale", 1, 25, None) == 1.0


@given(st.lists(st.integers(1, 9), min_size=1, max_size=40), st.integers(1, 30))
def test_block_losses_are_the_means_over_their_samples(sizes, block):
    samples_T = np.array(sizes, float)
    loss_T = samples_T * np.arange(1.0, len(sizes) + 1)
    means = mean_loss_per_sample_block(loss_T, samples_T, block)
    total = int(samples_T.sum())
    lengths = [min(block, total - start) for start in range(0, total, block)]
    assert len(means) == len(lengths)
    assert np.dot(means, lengths) == pytest.approx(loss_T.sum())
    per_item = np.repeat(np.arange(1.0, len(sizes) + 1), sizes)
    expected = [per_item[start : start + block].mean() for start in range(0, total, block)]
    assert means == pytest.approx(expected)


def test_the_moving_average_starts_at_its_first_value():
    assert exponential_moving_average([4.0]) == 4.0
    assert exponential_moving_average([4.0, 2.0, 1.0]) == 2.0


@pytest.mark.parametrize(
    ("losses", "too_large", "critical", "bound", "line"),
    [
        ([1.0, 1.0, 2.0], 64, 32, "found", "batch.noise_scale_factor = 0.32"),
        ([1.0, 1.0, 1.0], None, 64, "at least", "batch.noise_scale_factor = 0.64  # or more"),
        ([1.0, math.inf], 32, 16, "less than twice", "batch.noise_scale_factor = 0.16  # or less"),
    ],
)
def test_the_report_gives_the_critical_batch_size_as_text_and_json(
    losses, too_large, critical, bound, line
):
    branches = [
        BatchTrialResult(16 * 2**at, 0.1, [loss], [loss], loss, None)
        for at, loss in enumerate(losses)
    ]
    result = CriticalBatchResult("run", 3, 1, 256, "linear", "0.01", branches, too_large, NOISE)
    assert (result.critical_batch, result.bound) == (critical, bound)
    assert result.format_summary()[-1] == f"config    {line}"
    content = json.loads(result.to_json())
    assert content["branches"][-1]["loss"] == (losses[-1] if math.isfinite(losses[-1]) else None)
    assert content["noise"]["b_s"] == 101.0
