"""Users' names: their limits, and that they stay text in CSV files and in the terminal."""

from __future__ import annotations

import csv
from io import StringIO

import pytest
import torch

import hpctrain
from hpctrain.analysis.report.export_rows import rows_to_csv
from hpctrain.analysis.report.run_comparison import build_comparison_table
from hpctrain.analysis.report.run_history import load_run_history
from hpctrain.config.loader import load_config_from_dict
from hpctrain.runs import run_listing, status_text
from hpctrain.runs.metrics import metric_name_checks
from hpctrain.runs.metrics.metrics_file import MetricsWriter
from hpctrain.runs.status import read_status
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.recorded import lines
from tests.support.trained import trained

FORGED = "x\nstate  failed\x1b[2J"
SHOWN = "x^Jstate  failed^[[2J"


@pytest.mark.parametrize(
    ("text", "cell"),
    [
        *(
            (text, f"'{text}")
            for text in ("=1+1", "+a", "-f1", "--lr", "@SUM(A1)", " =1", "\uff1d1")
        ),
        ("a;=1", "a;'=1"),
        ("\t=1", "^I=1"),
        ("a\r=1", "a^M=1"),
        (FORGED, SHOWN),
        ("top-1, é", "top-1, é"),
    ],
)
def test_csv_export_escapes_formulas_but_not_negative_numbers(text, cell):
    written = rows_to_csv([{text: text, "loss": -1e-9, "step": -3, "unknown": None}])
    assert list(csv.reader(StringIO(written))) == [
        [cell, "loss", "step", "unknown"],
        [cell, "-1e-09", "-3", ""],
    ]


def record(out, values_of_rank, first_step=1, steps=30):
    def program(comm):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with hpctrain.track(model, optimizer, out=out, comm=comm) as track:
            for step in track.steps(steps):
                if step + 1 >= first_step:
                    track.record(**values_of_rank[comm.rank])

    run_threads(len(values_of_rank), program)


def test_control_characters_in_names_cannot_inject_output_lines(tmp_path):
    run = tmp_path / FORGED
    record(run, [{FORGED: 1.0}])
    assert lines(run)[-1]["metrics"] == {SHOWN: 1.0}
    with MetricsWriter(run / "metrics.jsonl", step=30) as recorder:  # as earlier releases wrote it
        recorder.write("step", 31, metrics={FORGED: 1.0} | dict.fromkeys(map(str, range(99)), 0))
    status = status_text.format_status(run)
    assert [line.split()[1] for line in status.splitlines() if line[:5] == "state"] == ["complete"]
    assert status.count(SHOWN) == 2
    assert "80 more metrics" in status
    assert len(run_listing.format_run_table(tmp_path).splitlines()) == 2
    heads, (row,) = build_comparison_table([load_run_history(run)])
    assert (row[0], heads[1]) == (SHOWN, f"last {SHOWN}")


LONGEST = "a" * 500


@pytest.mark.parametrize(
    ("names", "text"), [([LONGEST + "a"], "has 501 characters"), ("bcd", "the limit is 3 names")]
)
def test_a_name_beyond_a_limit_is_refused_in_the_first_steps(names, text, tmp_path, monkeypatch):
    monkeypatch.setattr(metric_name_checks, "MAX_NAMES", 3)
    with pytest.raises(RankError, match=f"UsageError: .*{text}"):
        record(tmp_path, [{"a": 1}, dict.fromkeys(names, 1)])
    assert all(line["step"] <= metric_name_checks.REFUSING_STEPS for line in lines(tmp_path))


def test_names_at_the_limits_are_recorded(tmp_path, monkeypatch):
    monkeypatch.setattr(metric_name_checks, "MAX_NAMES", 3)
    record(tmp_path, [{LONGEST: 1, "b": 2}, {"b": 2, "c": 3}])
    assert lines(tmp_path)[-1]["metrics"] == {LONGEST: 1, "b": 2, "c": 3}
    assert not lines(tmp_path, "note")


def test_a_late_name_beyond_a_limit_does_not_end_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(metric_name_checks, "MAX_NAMES", 3)
    values = [{LONGEST: 1, LONGEST + "a": 2}, {LONGEST + "b": 3, "c": 4, "d": 5, "e": 6}]
    record(tmp_path, values, first_step=21)
    assert (read_status(tmp_path).state, lines(tmp_path)[-1]["step"]) == ("complete", 30)
    recorded = lines(tmp_path)[-1]["metrics"]
    assert sorted(recorded.values()) == [1, 2, 3]
    assert {len(name) for name in recorded} == {500}
    count, length = (line["text"] for line in lines(tmp_path, "note"))
    assert "the limit is 3 names" in count
    assert "has 501 characters: the limit is 500" in length


def test_a_resumed_run_is_not_refused_for_a_name(tmp_path):
    record(tmp_path, [{"a": 1}], steps=2)
    record(tmp_path, [{LONGEST + "a": 2}], steps=5)
    assert (read_status(tmp_path).state, lines(tmp_path)[-1]["step"]) == ("complete", 5)
    assert list(lines(tmp_path)[-1]["metrics"].values()) == [2]


def odd_metrics(outputs, targets):
    return {FORGED: 1.0, LONGEST + "a": 2.0}


def test_the_names_of_an_evaluation_have_the_same_limits(tmp_path):
    tree = {"data": {"kind": "digits"}, "model": {"kind": "logistic"}, "lr": {"base": 0.1}}
    tree |= {"evaluate": {"metrics": f"{__name__}:odd_metrics"}}
    short = load_config_from_dict(tree | {"train": {"steps": 1}})
    options = TrainCommandOptions(out=tmp_path / "run")
    with pytest.raises(RankError, match="ConfigError: .*the limit is 500"):
        run_threads(2, lambda comm: run_training(ProcessGroupInfo(comm), short, options))
    folder = trained(tree | {"train": {"steps": 11}}, [0, 0]).folder
    recorded = lines(folder, "eval")[-1]["metrics"]
    assert {name[:30]: value for name, value in recorded.items()} == {SHOWN: 1, LONGEST[:30]: 2}
    (note,) = [line for line in lines(folder, "note") if "the limit is 500" in line["text"]]
    assert note["step"] == 11
