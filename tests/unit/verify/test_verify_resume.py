"""The script state that `hpctrain verify` snapshots, and its findings about a resume."""

from __future__ import annotations

import os
import shutil

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import BatchSampler, DataLoader

from hpctrain.verify import saved_files, truncate_epochs
from hpctrain.verify.check_gradient import VerificationTraces, check_averaged_gradient
from hpctrain.verify.compare_resume import compare_resumed_run
from hpctrain.verify.compare_traces import compare_with_single_process
from hpctrain.verify.resume_test_job import ResumeJobTrace, ResumeStepRecord
from hpctrain.verify.resume_test_runner import choose_interruption_steps
from hpctrain.verify.state_snapshot import ScriptStateCollector, summarize_value
from hpctrain.verify.trace_recorder import ScriptRecorder, _find_loss_divisors
from hpctrain.verify.training_trace import TrainingTrace
from tests.support.verify_traces import trace


class Counter:
    def __init__(self, count):
        self.count = count

    def state_dict(self):
        return {"count": self.count}


def jobs(variables, weight=lambda step, resumed: 1.0 + step):
    """Six updates straight, and stopped after three; `variables(n)` after n updates of a start."""

    def job(steps, resumed):
        result = ResumeJobTrace(at_start=ScriptStateCollector(variables(0).items(), {}).snapshot)
        for local, step in enumerate(steps, start=1):
            update = ResumeStepRecord(
                step / 2,
                "train.py:9",
                state=ScriptStateCollector(variables(local).items(), {}).snapshot,
            )
            update.weights = [("weight", summarize_value(torch.full((3,), weight(step, resumed))))]
            result.history.append(update)
        return result

    stopped = job([1, 2, 3], False)
    stopped.at_stop = stopped.history[-1].state
    return job(range(1, 7), False), stopped, job([4, 5, 6], True)


def findings(*options, ranks=1):
    straight, stopped, resumed = jobs(*options)
    return compare_resumed_run([straight] * ranks, [[stopped] * ranks, [resumed] * ranks])


@pytest.mark.parametrize(
    ("variables", "text", "fix"),
    [
        (lambda n: {"own": Counter(n)}, "own.count is 1 after the resume, and 4", "add own=own"),
        (lambda n: {"ema": {"w": torch.full((3,), 1.0 * n)}}, "ema['w'] is", "add ema=ema"),
        (
            lambda n: {"rng": np.random.default_rng(n)},
            "rng is the random state",
            "add rng=rng to track",
        ),
    ],
)
def test_lost_state_is_a_fault_with_its_remedy(variables, text, fix):
    [result] = findings(variables)
    assert (result.level, result.values["update"]) == ("fault", 4)
    assert text in result.text
    assert fix in result.fix


def test_a_lost_counter_is_a_note_until_it_changes_the_weights():
    same, note = findings(lambda n: {"step": n})
    assert (same.level, note.level, note.values["lost"]) == ("ok", "note", ["step"])
    [result] = findings(
        lambda n: {"step": n}, lambda step, resumed: step + resumed * (step > 4.0) / 2
    )
    assert (result.level, result.values["update"], result.values["lost"]) == ("fault", 5, ["step"])


def test_a_restored_object_is_not_blamed_for_a_lost_variable():
    straight, stopped, resumed = jobs(lambda n: {"total": 1.0 * n})
    for job, best in ((straight, 6), (resumed, 3)):
        tracked = {"plateau": Counter(best)}
        job.history[-1].state |= ScriptStateCollector(tracked.items(), tracked).snapshot
    [result] = compare_resumed_run([straight], [[stopped], [resumed]])
    assert "plateau.count is 3" in result.text
    assert result.fix.startswith("keep total in a dictionary")
    assert "load_state_dict" not in result.fix


def test_weights_that_change_after_the_last_update_are_a_fault():
    straight = jobs(lambda n: {})[0]
    stopped = ResumeJobTrace(history=straight.history, at_loop_end=straight.history[-1])
    resumed = ResumeJobTrace(at_loop_end=straight.history[0])
    [result] = compare_resumed_run([straight], [[stopped], [resumed]])
    assert (result.level, result.values["cause"]) == ("fault", "weights")


def test_state_that_differs_even_without_a_stop_is_not_blamed_on_the_resume():
    clock = iter(range(100))
    assert [item.level for item in findings(lambda n: {"timer": Counter(next(clock))})] == ["ok"]


@pytest.mark.parametrize(
    ("ranks", "off", "level"), [(2, 1e-5, "fault"), (4, 1e-5, "ok"), (4, 1e-2, "fault")]
)
def test_rounding_differences_are_tolerated_only_with_more_than_two_ranks(ranks, off, level):
    [result] = findings(lambda n: {}, lambda step, resumed: step * (1 + off * resumed), ranks=ranks)
    assert result.level == level


def test_a_resume_that_fails_or_ends_early_is_a_fault():
    straight, stopped, resumed = jobs(lambda n: {})
    resumed.history.pop()
    assert (
        "it ends after update 5" in compare_resumed_run([straight], [[stopped], [resumed]])[0].text
    )
    resumed.error = "it ends with KeyError"
    [result] = compare_resumed_run([straight], [[stopped], [resumed]])
    assert (result.level, result.text) == ("fault", "resumed after update 3, it ends with KeyError")


@pytest.mark.parametrize(
    ("epochs", "expected_stops"),
    [
        ([n / 10 for n in range(1, 31)], [17]),
        ([n / 5 for n in range(1, 26)], [8, 18]),
        ([0] * 8, [5]),
    ],
)
def test_interruption_steps_are_chosen_inside_epochs(epochs, expected_stops):
    assert (
        choose_interruption_steps([ResumeStepRecord(epoch) for epoch in epochs]) == expected_stops
    )


def test_a_truncated_loader_reports_its_true_length(monkeypatch):
    for owner, name in (
        (DataLoader, "__init__"),
        (BatchSampler, "__iter__"),
        (BatchSampler, "__len__"),
    ):
        monkeypatch.setattr(owner, name, getattr(owner, name))
    truncate_epochs.shorten_epochs(4, 2, lambda: None)
    long, short = DataLoader(range(101)), DataLoader(range(5))
    assert [len(long), len([*long]), len(short), len([*short])] == [9, 9, 5, 5]


def test_a_saved_file_is_recognized_after_renaming_and_copying(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.save(6, "data.pt")
    for name in ("save", "load"):
        monkeypatch.setattr(torch, name, getattr(torch, name))
    recorder = ScriptRecorder(1, 1, keep_values=False, end=print)
    saved_files.watch_saved_files(recorder, tmp_path / "saved")
    torch.save(7, "last.tmp")
    os.replace("last.tmp", "last.pt")
    shutil.copy("last.pt", "best.pt")
    assert (torch.load("data.pt", weights_only=True), recorder.trace.loaded_file) == (6, "")
    assert torch.load("best.pt", weights_only=True) == 7
    assert recorder.trace.saved_files == {recorder.trace.loaded_file: 0}


def test_a_script_that_ends_too_early_gets_a_warning():
    ranks = [trace(rank) for rank in range(2)]
    ranks[0].unfinished = "the script ends after 2 of 4 updates"
    last = compare_with_single_process(
        VerificationTraces(ranks, [], trace(), trace()), [TrainingTrace()]
    )[-1]
    assert (last.level, last.text) == ("warning", ranks[0].unfinished)


def test_loss_divisors_are_read_from_the_autograd_graph():
    loss = nn.Linear(2, 1)(torch.ones(3, 2)).sum() / torch.tensor(7.0) / 2
    assert _find_loss_divisors(loss.grad_fn) == [7.0, 2.0]


@pytest.mark.parametrize(("counts", "level"), [((1.0, 3.0), "fault"), ((2.0, 2.0), "note")])
def test_a_plain_gradient_mean_is_a_fault_if_ranks_have_unequal_target_counts(counts, level):
    ranks, parts = ([trace(rank) for rank in range(2)] for _ in range(2))
    for part, count, local in zip(parts, counts, ([1.0, 0, 1, 0], [0, 1.0, 0, 1]), strict=True):
        part.steps[0].divisors, part.steps[0].gradient = [count], [torch.tensor(local)]
    runs = VerificationTraces(ranks, parts, parts[0], TrainingTrace(error="other noise"))
    result = check_averaged_gradient(runs, [item.steps[0] for item in ranks])
    assert (result.level, result.values.get("targets", [*counts])) == (level, [*counts])
