"""Tests `hpctrain report`: run histories, comparisons, and a safe, readable HTML page."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import time
from html.parser import HTMLParser
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure
from typer.testing import CliRunner

from hpctrain.analysis.report import charts as draw
from hpctrain.analysis.report import metrics_reader
from hpctrain.analysis.report.chart_titles import replica_sync_chart_titles
from hpctrain.analysis.report.charts import MAX_POINTS, downsample_curve, moving_average
from hpctrain.analysis.report.html_page import STYLE, render_html_report
from hpctrain.analysis.report.run_comparison import build_comparison_table
from hpctrain.analysis.report.run_history import best_metric_reached_by_all, load_run_history
from hpctrain.cli.main import app
from hpctrain.errors import UsageError
from hpctrain.runs.metrics.metrics_file import MetricsWriter
from hpctrain.runs.status import get_process_start_ticks

STEPS = 40


def write(folder: Path, *, best: float = 0.9, lines: str = "") -> Path:
    """A run of 40 steps of 0.5 s that sends 1 MB in each, evaluated every ten."""
    folder.mkdir()
    rows = []
    for step in range(1, STEPS + 1):
        at = {"step": step, "samples": 8 * step, "attempt": 1, "time_s": float(step)}
        rows.append(
            {"kind": "step", **at, "loss": 2.0 / step, "lr": 0.1, "batch_global": 8, "step_s": 0.5}
            | {"compute_s": 0.3, "exchange_s": 0.1, "sync_s": None, "input_s": 0.05}
            | {"bytes_sent_intra": 0, "bytes_sent_inter": 1e6, "density": None, "accuracy": None}
            | {"samples_per_s": 16.0, "bs_bound": 20.0, "bs_low": 10.0, "bs_high": 40.0}
            | {"sync": {"0_leader.leader": step % 2}}
        )
        if step % 10 == 0:
            score = {"f1 <b>&": 0.5}
            rows.append({"kind": "eval", **at, "loss": 1.0, "accuracy": best * step / STEPS})
            rows[-1]["metrics"] = score
    text = "".join(json.dumps(line) + "\n" for line in rows)
    (folder / "metrics.jsonl").write_text(text + lines)
    return folder


def test_the_table_keeps_the_traffic_between_nodes_apart(tmp_path):
    folders = [write(tmp_path / name) for name in "ab"]
    file = folders[1] / "metrics.jsonl"
    file.write_text(file.read_text().replace('"bytes_sent_intra": 0', '"bytes_sent_intra": 9e6'))
    heads, rows = build_comparison_table([load_run_history(folder) for folder in folders])
    cells = dict(zip(heads, zip(*rows, strict=True), strict=True))
    assert cells["between nodes"] == cells["between nodes to accuracy 90.00 %"] == ("40 MB",) * 2
    assert cells["inside nodes"] == ("0 B", "360 MB")
    assert cells["waiting"] == ("20 %",) * 2


def test_cumulative_sums_follow_from_the_metrics(tmp_path):
    run = load_run_history(write(tmp_path / "a"))
    assert (run.steps["seconds"][-1], run.steps["gigabytes"][-1]) == pytest.approx((20.0, 0.04))
    assert run.metrics == ["loss", "accuracy", "f1 <b>&"]
    assert run.cost_to_reach("accuracy", 0.6) == pytest.approx(
        {"step": 30, "samples": 240, "seconds": 15.0, "gigabytes": 0.03}
    )
    assert run.cost_to_reach("loss", 0.5) is None
    times = run.account.earlier_releases
    assert (times["counted_steps_s"], times["computing_s"]) == pytest.approx((20.0, 12.0))


def test_runs_are_compared_at_the_best_metric_that_all_reached(tmp_path):
    runs = [
        load_run_history(write(tmp_path / name, best=b)) for name, b in (("a", 0.9), ("b", 0.6))
    ]
    assert best_metric_reached_by_all(runs, "accuracy") == pytest.approx(0.6)
    heads, (first, second) = build_comparison_table(runs)
    assert heads[-3:] == [
        f"{axis} to accuracy 60.00 %" for axis in ("steps", "time", "between nodes")
    ]
    assert first[-3:] == ["30", "15 s", "30 MB"]
    assert second[-3:] == ["40", "20 s", "40 MB"]


def test_a_run_without_steps_and_a_custom_metric_are_compared(tmp_path):
    (tmp_path / "new").mkdir()
    (tmp_path / "new/metrics.jsonl").touch()
    runs = [load_run_history(write(tmp_path / "a")), load_run_history(tmp_path / "new")]
    heads, (_, new) = build_comparison_table(runs)
    assert "highest f1 <b>&" in heads
    assert set(new[1:]) == {"-"}
    config = tmp_path / "a/config.toml"
    config.write_text('[evaluate]\nkeep_best = "-f1 <b>&"\n')
    worse = json.dumps({"kind": "eval", "step": STEPS, "metrics": {"f1 <b>&": 0.75}})
    with open(tmp_path / "a/metrics.jsonl", "a") as record_file:
        record_file.write(worse + "\n")
    heads, (row,) = build_comparison_table([load_run_history(tmp_path / "a")])
    assert dict(zip(heads, row, strict=True))["best f1 <b>&"] == "0.5"


def test_corrupt_and_sparse_metrics_files_are_read(tmp_path):
    odd = '{"kind": "step", "ste\n{"kind": "step", "step": 41, "loss": "high"}\n{"kind": "note", '
    run = load_run_history(write(tmp_path / "a", lines=odd))
    assert (len(run.steps["step"]), np.isnan(run.steps["loss"][-1])) == (STEPS + 1, True)
    (tmp_path / "own").mkdir()
    custom = [{"kind": "step", "step": n, "attempt": 1, "time_s": 3.0 * n} for n in (10, 20, 30)]
    text = "".join(json.dumps(line) + "\n" for line in custom)
    (tmp_path / "own/metrics.jsonl").write_text(text)
    assert load_run_history(tmp_path / "own").steps["seconds"].tolist() == [0.0, 30.0, 60.0]
    (tmp_path / "empty").mkdir()
    with pytest.raises(UsageError, match="no run with a metrics.jsonl; no runs are nearby"):
        load_run_history(tmp_path / "empty")


@pytest.mark.slow
def test_a_custom_loop_is_reported_without_unknown_values(tmp_path):
    """A quantity that the loop did not record is left out, rather than shown as zero."""
    run = tmp_path / "own"
    run.mkdir()
    names = ("samples", "accuracy", "compute_s", "bytes_sent_intra", "bytes_sent_inter")
    with MetricsWriter(run / "metrics.jsonl") as recorder:
        for step in (10, 20, 30):
            custom = {"f1": step / 100} | ({"step": 7.0} if step == 20 else {})
            recorder.write(
                "step", step, loss=1 / step, step_s=0.5, batch_global=8, metrics=custom,
                **dict.fromkeys(names),
            )  # fmt: skip
    history = load_run_history(run)
    heads, (row,) = build_comparison_table([history])
    cells = dict(zip(heads, row, strict=True))
    assert (cells["steps"], cells["samples"], cells["between nodes"]) == ("30", "-", "-")
    assert (cells["last loss"], cells["last f1"]) == ("0.03333", "0.3")
    text = Elements(render_html_report([history], [""])).text
    for title in ("Training loss", "Recorded f1", "Recorded step"):
        assert title in text
    for untrue in ("computing", "sent", "samples ", "Batch", "accuracy"):
        assert untrue not in text.partition("Against")[2]
    history.steps["batch_global"][:] = np.nan  # as without a loader
    assert "Batch size" in render_html_report(
        [history, load_run_history(write(tmp_path / "a"))], ["", ""]
    )


@pytest.mark.slow
def test_parallel_parsing_equals_serial_parsing(tmp_path, monkeypatch):
    path = write(tmp_path / "a") / "metrics.jsonl"
    serial = metrics_reader.read_metrics_file(path)
    monkeypatch.setattr(metrics_reader, "_PART_BYTES", path.stat().st_size // 2)
    parts = metrics_reader.read_metrics_file(path)
    np.testing.assert_array_equal(np.concatenate(parts.steps), np.concatenate(serial.steps))
    assert (parts.sync_metrics, parts.evaluations) == (serial.sync_metrics, serial.evaluations)


@pytest.mark.slow
@pytest.mark.cold
def test_parser_processes_exit_when_the_report_is_killed():
    """Otherwise they would wait for work forever."""
    code = (
        "import os, signal, sys, time\n"
        "from hpctrain.analysis.report.metrics_reader import make_process_pool\n"
        "if __name__ == '__main__':\n"
        "    pool = make_process_pool(1)\n"
        "    print(pool.submit(os.getpid).result(), flush=True)\n"
        "    os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    done = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, timeout=60)
    assert done.returncode == -signal.SIGKILL
    until = time.monotonic() + 10
    while get_process_start_ticks(int(done.stdout)) is not None:
        assert time.monotonic() < until
        time.sleep(0.05)


def test_a_downsampled_curve_keeps_its_peaks():
    x = np.arange(100_000.0)
    y = np.zeros(100_000)
    y[12_345], y[77_777] = 9.0, -4.0
    at, mean, least, upper = downsample_curve(x, y)
    assert len(at) <= MAX_POINTS
    assert (upper.max(), least.min()) == (9.0, -4.0)
    assert mean.mean() == pytest.approx(5.0 / 100_000, rel=0.01)


@pytest.mark.slow
def test_loss_charts_offer_a_log_scale_and_smoothing(tmp_path):
    text = render_html_report(
        [load_run_history(write(tmp_path / name)) for name in ("a", "b")], ["", ""]
    )
    figures = {
        caption: part
        for part in text.split("<figure")[1:]
        if "by-samples" not in part and (caption := part.split("figcaption>")[1].rstrip("</"))
    }
    assert figures["Training loss"].count('class="log"') == 1
    assert figures["Training loss"].count('class="smooth"') == 4, "of two runs, on both axes"
    for other in ("Validation accuracy", "Validation loss", "Learning rate"):
        assert 'class="log"' not in figures[other]
        assert 'class="smooth"' not in figures[other]
    assert {"main:has(#log:checked) .log", "main:has(#smooth:checked) .smooth"} <= {
        rule.partition(" {")[0] for rule in STYLE.read_text().splitlines()
    }


def test_smoothing_is_a_centered_moving_average():
    y = np.zeros(90)
    y[45] = 7.0
    assert moving_average(y)[42:49].tolist() == pytest.approx([1.0] * 7)
    assert moving_average(np.full(90, 3.0)) == pytest.approx(np.full(90, 3.0))


@pytest.mark.slow
@pytest.mark.usefixtures("charts")
def test_a_short_last_batch_does_not_count_as_a_batch_size_change(tmp_path):
    run = load_run_history(write(tmp_path / "a"))
    run.steps["bs_bound"][:] = np.nan
    run.steps["batch_global"][9::10] = 3.0
    assert ">Batch size<" in render_html_report([run], [""])
    run.settings[1] = {"batch.kind": "fixed"}
    assert ">Batch size<" not in render_html_report([run], [""])


def test_the_reported_batch_size_is_the_nominal_one(tmp_path):
    folder = write(tmp_path / "a")
    script = load_run_history(folder)
    script.steps["epoch"][:] = script.steps["step"] / 10
    script.steps["batch_global"][20:] = 4.0
    script.steps["batch_global"][9::10] = 3.0
    assert script.nominal_batch_sizes().tolist() == [8] * 20 + [4] * 20
    plan = [{"step": 0, "batch_global": 128}, {"step": 30, "batch_global": 256}]
    (folder / "batch_plan.jsonl").write_text("".join(json.dumps(line) + "\n" for line in plan))
    assert load_run_history(folder).nominal_batch_sizes().tolist() == [128] * 30 + [256] * 10


@pytest.fixture
def charts(monkeypatch):
    """The curves of each chart that a page renders; nothing is drawn."""
    calls = []
    monkeypatch.setattr(
        "hpctrain.analysis.report.html_page.render_chart",
        lambda curves, *_, **__: calls.append(curves) or "",
    )
    return calls


def test_the_page_shows_results_first_and_has_readable_chart_titles(tmp_path, charts):
    runs = [load_run_history(write(tmp_path / name)) for name in ("a", "b")]
    for run, ranks in zip(runs, (1, 2), strict=True):
        run.settings[1] = {"ranks": ranks}
    heads, _ = build_comparison_table(runs)
    assert (heads[:3], heads[-1]) == (["run", "last loss", "best loss"], "ranks")
    text = render_html_report(runs, ["", ""])
    assert text.index("best loss") < text.index("Settings that differ") < text.index(">ranks<")
    assert ">Replica that leads<" in text
    assert "0_leader" not in text
    assert [curves[0].y[:3].tolist() for curves in charts if curves[0].labels] == [[1, 0, 1]]
    assert list(replica_sync_chart_titles(["0_leader.leader", "1_Mine.step_norm"]).values()) == [
        "Replica that leads (rule 1: leader)",
        "Step norm (rule 2: Mine)",
    ]


def test_the_leading_replica_is_drawn_as_points_and_never_averaged():
    axes = Figure().add_subplot()
    steps = np.arange(10_000.0)
    draw._draw_curve(axes, draw.ChartCurve(steps, 3 * (steps % 2), 0, labels=True))
    (points,) = axes.lines
    assert (points.get_linestyle(), set(points.get_ydata())) == ("None", {0, 3})
    assert len(points.get_ydata()) <= 2 * (MAX_POINTS + 1)


def test_a_page_draws_a_bounded_number_of_charts_and_names_the_rest(tmp_path, charts):
    with MetricsWriter(tmp_path / "metrics.jsonl") as recorder:
        for step in (1, 2):
            recorder.write("step", step, metrics={f"m{n}": step for n in range(4000)})
    text = render_html_report([load_run_history(tmp_path)], [""], by="m3999")
    assert len(charts) == 24 + 4, "against steps, and four against seconds too"
    assert ">Recorded m3999<" in text
    assert re.search(r"Not drawn: m23, m24, .* and 3,956 more", text)


class Elements(HTMLParser):
    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: list[str] = []
        self.text = ""
        self.links: list[str] = []
        self.feed(text)

    def handle_starttag(self, tag, attrs):
        self.tags.append(tag)
        self.links += [v for k, v in attrs if k in ("href", "src") and v and not v.startswith("#")]

    def handle_data(self, data):
        self.text += data


@pytest.mark.slow
def test_user_text_is_escaped_and_the_page_has_no_external_links(tmp_path):
    name = "<script>alert(1)< & $x^2$"
    note = json.dumps({"kind": "note", "step": 3, "text": "</table><img src=x>"}) + "\n"
    run = load_run_history(write(tmp_path / name, lines=note))
    parsed = Elements(render_html_report([run], ["title = '</pre></script>'"]))
    assert not {"script", "img", "link", "b"} & set(parsed.tags)
    assert parsed.links == []
    for text in (name, "</table><img src=x>", "</pre></script>", "Validation f1 <b>&"):
        assert text in parsed.text
    assert {"svg", "figure", "table"} <= set(parsed.tags)


def luminance(colour: str) -> float:
    parts = [int(colour[at : at + 2], 16) / 255 for at in (1, 3, 5)]
    linear = [c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in parts]
    return float(np.dot(linear, (0.2126, 0.7152, 0.0722)))


@pytest.mark.parametrize("scheme", [0, 1], ids=["light", "dark"])
def test_text_and_lines_have_enough_contrast(scheme):
    """Contrast as WCAG 2.1 defines it: 4.5 for text."""
    table = re.findall(r":root \{(.*?)\}", STYLE.read_text(), re.DOTALL)[scheme]
    colours = dict(re.findall(r"--([\w-]+): (#\w{6})", table))
    for name in ("ink", "soft", *(f"line-{number}" for number in range(8))):
        for ground in ("paper", "tint"):
            pair = sorted(luminance(colours[key]) + 0.05 for key in (name, ground))
            assert pair[1] / pair[0] >= 4.5, (name, ground)


@pytest.mark.slow
def test_the_report_command_prints_a_comparison_and_writes_a_page(tmp_path):
    runs = [str(write(tmp_path / name)) for name in ("a", "b")]
    done = CliRunner().invoke(app, ["report", *runs])
    assert done.exit_code == 0, done.output
    assert "steps to accuracy 90.00 %" in done.output
    assert (tmp_path / "a/report.html").read_text().startswith("<!doctype html>")
    table = tmp_path / "x.txt"
    done = CliRunner().invoke(app, ["report", runs[1], "--out", str(table)])
    assert (str(done.exception).count("end its name in .html"), table.exists()) == (1, False)
    done = CliRunner().invoke(app, ["report", runs[1], "--no-page"])
    assert (done.exit_code, (tmp_path / "b/report.html").exists()) == (0, False)
