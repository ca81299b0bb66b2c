"""A run has the same steps, seconds and bytes in its summary and in `hpctrain report`."""

from __future__ import annotations

import pytest

from hpctrain.analysis.report.run_history import load_run_history
from hpctrain.config.loader import load_config
from hpctrain.runs.metrics.metrics_file import MetricsWriter
from hpctrain.runs.metrics.run_totals import read_time_and_bytes_totals
from hpctrain.runs.progress_display import ProgressDisplay, build_summary_rows
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

LEADERS = ["model.kind=logistic", "exchange.kind=none", 'sync=[{kind="leader", every=20}]']
MODEL_BYTES = 4 * 650


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Trains on two ranks up to a step, and returns rank 0's summary."""
    summaries = []
    monkeypatch.setattr(
        ProgressDisplay, "print_summary", lambda p, s: p._console and summaries.append(s)
    )

    def run(steps, **options):
        loaded = load_config(None, [*LEADERS, f"train.steps={steps}", "record.progress=none"])
        start_options = TrainCommandOptions(out=tmp_path, resume="auto", **options)
        run_threads(
            2,
            lambda comm: run_training(ProcessGroupInfo(comm), loaded, start_options),
            only_waits=True,
        )
        return summaries[-1]

    return run


def assert_reported(summary, folder):
    totals = load_run_history(folder).totals
    assert (totals["step"], totals["bytes_sent_intra"]) == (summary.steps, summary.bytes_sent_intra)
    assert totals["seconds"] == summary.duration_s
    assert totals["samples_per_s"] == summary.samples / summary.duration_s


@pytest.mark.slow
def test_totals_cover_all_attempts_of_a_stopped_and_resumed_run(train, tmp_path):
    stopped = train(40, walltime_s=0.001)
    assert 0 < stopped.steps < 40
    assert_reported(stopped, tmp_path)
    complete = train(40)
    assert complete.steps == 40
    assert complete.bytes_sent_intra > 2 * MODEL_BYTES, "with the round in the last step"
    assert_reported(complete, tmp_path)
    assert 1e9 * load_run_history(tmp_path).steps["intra"][-1] == pytest.approx(
        complete.bytes_sent_intra
    )
    assert build_summary_rows(train(40)) == build_summary_rows(complete)

    (tmp_path / "metrics.jsonl").unlink()
    longer = train(42)
    assert (longer.steps, longer.samples) == (42, 2 * 64)
    assert build_summary_rows(longer)[-1] == (
        "not counted",
        "steps 1 to 40, which metrics.jsonl lacks",
    )
    assert_reported(longer, tmp_path)


def test_totals_of_a_killed_attempt_are_estimated_from_its_step_lines(tmp_path):
    path = tmp_path / "metrics.jsonl"
    with MetricsWriter(path) as recorder:
        recorder.write("step", 10, bytes_sent_inter=1)
        recorder.write("totals", 10, bytes_sent_inter=12)
        for step, mean in ((20, 2), (30, 3), (40, 4)):
            recorder.write("step", step, bytes_sent_inter=mean)
    for step, expected in ((5, 0), (10, 12), (35, 12 + 20 + 45), (40, 102)):
        assert read_time_and_bytes_totals(path, step)["bytes_sent_inter"] == expected
    assert load_run_history(tmp_path).totals["bytes_sent_inter"] == 102
