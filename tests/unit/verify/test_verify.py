"""Usage errors of `hpctrain verify`, and its comparison of synthetic traces."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch.utils.data import ChainDataset, DataLoader

from hpctrain.cli.main import run_command_line
from hpctrain.data.loading.nested_batch import concat_batches
from hpctrain.launch import local_launch
from hpctrain.verify import single_process_baseline
from hpctrain.verify.check_gradient import VerificationTraces, check_averaged_gradient
from hpctrain.verify.check_samples import check_data_sharding
from hpctrain.verify.compare_traces import compare_with_single_process
from hpctrain.verify.mismatch_diagnoses import DIAGNOSES
from hpctrain.verify.tensor_fingerprint import l2_norm, random_projection
from hpctrain.verify.trace_recorder import ScriptRecorder
from hpctrain.verify.training_trace import EpochRecord, TrainingTrace, save_atomic
from tests.support.verify_traces import LINES, trace


@pytest.fixture
def verify(capsys, monkeypatch):
    """Runs the command; its exit code, and what it has printed as an error."""

    def run(*argv: str) -> tuple[int, str]:
        monkeypatch.setattr(
            "hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr)
        )
        return run_command_line(["verify", *argv]), capsys.readouterr().err

    return run


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ([], "give the script itself"),
        (["--", "torchrun", "train.py"], "without a launcher"),
        (["--", "python", "nowhere.py"], "nowhere.py: there is no such script"),
    ],
)
def test_a_command_that_is_no_script_is_refused(argv, message, verify):
    code, error = verify(*argv)
    assert (code, message in error) == (2, True), error


def test_verify_refuses_to_run_under_an_mpi_launcher(verify, monkeypatch):
    monkeypatch.setenv("OMPI_COMM_WORLD_RANK", "0")
    monkeypatch.setenv("OMPI_COMM_WORLD_SIZE", "2")
    code, error = verify("--", "python", __file__)
    assert (code, "starts the ranks itself" in error) == (2, True), error


def test_a_missing_mpirun_is_reported(verify, monkeypatch, tmp_path):
    monkeypatch.setattr(local_launch.sys, "executable", str(tmp_path / "python"))
    monkeypatch.setenv("PATH", str(tmp_path))
    code, error = verify("--", "python", __file__)
    assert (code, "no mpirun" in error) == (69, True), error


def test_a_random_projection_preserves_the_norm_of_a_difference():
    generator = torch.Generator().manual_seed(0)
    item, other = torch.randn(2, 300, 200, generator=generator)
    result = l2_norm([random_projection(item) - random_projection(other)])
    assert result == pytest.approx(float((item - other).norm()), rel=0.15)
    assert torch.allclose(
        random_projection(item) + random_projection(other),
        random_projection(item + other),
        atol=1e-3,
    )


def test_batches_are_joined_whatever_their_nesting():
    parts = [{"x": torch.full((n, 2), n), "names": ["a"] * n, "scale": 2} for n in (1, 2)]
    full = concat_batches(parts)
    assert full["x"].tolist() == [[1, 1], [2, 2], [2, 2]]
    assert (full["names"], full["scale"]) == (["a"] * 3, 2)
    with pytest.raises(ValueError, match="different shapes"):
        concat_batches([torch.ones(1, 2), torch.ones(1, 3)])


def test_every_diagnosis_refers_to_a_known_code_line():
    assert {cause.line_key for cause in DIAGNOSES.values()} == {*LINES}


TWICE = torch.full((4,), 1.0)
NEW = torch.tensor([3.0, 0.0, 0.0, 1.0])


def change(**values: Any) -> Callable[[TrainingTrace], None]:
    return lambda trace: trace.steps[1].__dict__.update(values)


def epochs(alter: Callable[[EpochRecord], None]) -> Callable[[TrainingTrace], None]:
    return lambda trace: [alter(item) for item in trace.epochs]


def same_places(epoch: EpochRecord) -> None:
    epoch.batches, epoch.remaining_indices = [[0, 2, 4, 6], [8, 10, 12, 14]], [*range(16, 40, 2)]


def same_order(trace: TrainingTrace) -> None:
    trace.epochs[1] = replace(trace.epochs[0], first_step=1)


def fewer(epoch: EpochRecord) -> None:
    epoch.batches, epoch.remaining_indices = [[epoch.sample_indices()[0]], []], []


@pytest.mark.parametrize(
    ("cause", "who", "alter"),
    [
        ("undivided", [1], epochs(same_places)),
        ("gaps", [0, 1], epochs(fewer)),
        ("same order", [0], same_order),
        ("same samples", [0, 1], change(inputs=["same"])),
        ("same draws", [0, 1], change(rng_hashes=[[("same", "later")]])),
        ("buffers", [1], change(buffers={"0 mean": NEW})),
        ("weights", [1], change(before=[NEW])),
        ("apart", [1], change(gradient=[NEW], applied=[NEW])),
        ("scaled apart", [1], change(gradient=[TWICE], applied=[TWICE])),
        ("clipped between", [1], change(early_clipped=[NEW])),
        ("clipped", [0, 1], change(applied=[NEW])),
        ("plateau", [1], change(plateau_metrics=[0.4])),
        ("schedule", [0, 1], change(n_scheduler_steps=2)),
        ("step sizes", [1], change(lr=[0.2])),
        ("step size", [0, 1], lambda trace: [setattr(item, "lr", [0.3]) for item in trace.steps]),
        ("update", [0, 1], change(after=[NEW])),
    ],
)
def test_each_mismatch_is_reported_with_its_cause(cause, who, alter):
    ranks = [trace(rank) for rank in range(2)]
    full = trace()
    for epoch in full.epochs:
        epoch.remaining_indices = [
            place for place in range(40) if place not in sum(epoch.batches, [])
        ]
    assert {
        item.level
        for item in compare_with_single_process(
            VerificationTraces(ranks, [], trace(), full), [TrainingTrace()]
        )
    } == {"ok"}
    for rank in who:
        alter(ranks[rank])
    last = compare_with_single_process(
        VerificationTraces(ranks, [], trace(), full), [TrainingTrace()]
    )[-1]
    assert last.values.get("cause") == cause, last


def test_parameters_that_are_not_averaged_are_named():
    ranks = [trace(rank) for rank in range(2)]
    for item, local in zip(ranks, (TWICE, NEW), strict=True):
        item.steps[0].names = ["weight", "bias", "scale"]
        item.steps[0].gradient = [TWICE, local, local]
    result = check_averaged_gradient(
        VerificationTraces(ranks, [], trace(), trace()), [item.steps[0] for item in ranks]
    )
    assert result.values["missing"] == ["bias", "scale"]
    assert result.text.endswith("bias and scale")


@pytest.mark.parametrize(
    ("error", "message"),
    [("", "the script itself fails"), ("it uses FSDP1", "rank 0: it uses FSDP1; rank 1: closed")],
)
def test_an_error_caused_by_another_rank_is_not_blamed_on_the_script(error, message, tmp_path):
    (tmp_path / "once").mkdir()
    save_atomic(TrainingTrace(error=error), tmp_path / "once" / "rank-0")
    save_atomic(
        TrainingTrace(error="closed", raised=[(1.0, "closed")]), tmp_path / "once" / "rank-1"
    )
    single_process_baseline.main(tmp_path, 2, 1.0, [])
    assert message in (tmp_path / "found.json").read_text()


def test_two_augmented_views_of_a_sample_count_as_one_sample():
    ranks = [trace(rank) for rank in range(2)]
    for item in ranks:
        item.steps[0].n_rows, item.steps[0].n_loaded = 16, 8
    assert check_data_sharding(ranks, trace(), 0).text.startswith("16 at an update")


@pytest.mark.parametrize(
    ("cause", "where", "value"),
    [
        ("resumed weights", "before", [NEW]),
        ("resumed step size", "lr", [0.3]),
        ("resumed state", "state", []),
    ],
)
def test_state_that_a_resume_changes_is_reported(cause, where, value):
    ranks, again = ([trace(rank) for rank in range(2)] for _ in range(2))
    for item, other in zip(ranks, again, strict=True):
        item.saved_files, other.loaded_file, other.steps = {"file": 1}, "file", other.steps[1:]
        other.steps[0].number = 0
    runs = VerificationTraces(ranks, [], trace(), trace())
    assert (
        compare_with_single_process(runs, again)[-1].text
        == "started again, it resumes as without the stop"
    )
    for item in again:
        setattr(item.steps[0], where, value)
    assert compare_with_single_process(runs, again)[-1].values.get("cause") == cause


@pytest.mark.parametrize(
    ("dataset", "workers", "level"),
    [(ChainDataset([]), 3, "note"), (ChainDataset([]), 1, "ok"), ([1.0], 3, "ok")],
)
def test_data_sharding_gets_a_note_if_a_streams_workers_were_disabled(dataset, workers, level):
    recorder = ScriptRecorder(2, 2, keep_values=False, end=lambda: None)
    for remaining in (workers, 0):  # the loader has no workers left in its second pass
        recorder.on_workers_removed(dataset, remaining)
    recorder.on_next_batch(iter(DataLoader(dataset)), list)
    ranks = [trace(0), trace(1)]
    ranks[0].epochs += recorder.trace.epochs
    finding = check_data_sharding(ranks, trace(), 0)
    assert (finding.level, "without its 3 workers" in finding.text) == (level, level == "note")
