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
from hpctrain.runs import run_listing, status_text
from hpctrain.runs.metrics import metric_name_checks
from hpctrain.runs.metrics.metrics_file import MetricsWriter
from hpctrain.runs.status import read_status
from hpctrain.transport.threads import run_threads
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


def record(out, values_of_rank):
    def program(comm):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with hpctrain.track(model, optimizer, out=out, comm=comm) as track:
            for _ in track.steps(30):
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


def test_names_beyond_the_limits_are_refused_once_and_training_continues(tmp_path, monkeypatch):
    monkeypatch.setattr(metric_name_checks, "MAX_NAMES", 3)
    longest = "a" * 500
    record(tmp_path, [{longest: 1, "b": 2}, {longest + "a": 3, "c": 4, "d": 5, "e": 6, "f": 7}])
    assert (read_status(tmp_path).state, lines(tmp_path)[-1]["step"]) == ("complete", 30)
    assert all(line["metrics"] == {longest: 1, "b": 2, "c": 4} for line in lines(tmp_path))
    count, length = (line["text"] for line in lines(tmp_path, "note"))
    assert "the limit is 3 names" in count
    assert "its name has 501 characters, and the limit is 500" in length


def odd_metrics(outputs, targets):
    return {FORGED: 1.0, "a" * 501: 2.0}


def test_the_names_of_an_evaluation_have_the_same_limits():
    tree = {"data": {"kind": "digits"}, "model": {"kind": "logistic"}, "lr": {"base": 0.1}}
    tree |= {"train": {"steps": 1}, "evaluate": {"metrics": f"{__name__}:odd_metrics"}}
    folder = trained(tree, [0]).folder
    assert lines(folder, "eval")[-1]["metrics"] == {SHOWN: 1.0}
    assert "the limit is 500" in lines(folder, "note")[-1]["text"]
