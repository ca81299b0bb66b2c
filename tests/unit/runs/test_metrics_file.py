"""metrics.jsonl: fields, JSON of odd numbers, cut-off on resume, full disks; env.json; logs."""

from __future__ import annotations

import errno
import json
import logging
import os
import resource
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import hpctrain
from hpctrain.errors import BackendError, WriteError
from hpctrain.runs import environment_info, log_files
from hpctrain.runs.config import RecordConfig
from hpctrain.runs.metrics import jsonl
from hpctrain.runs.metrics.jsonl import encode_json_line, read_jsonl
from hpctrain.runs.metrics.metrics_file import FIELDS, MetricsWriter
from hpctrain.runs.metrics.tensorboard import TensorBoardWriter
from hpctrain.transport.topology import Topology

ISSUE_FIELDS = {
    "step", "samples", "epoch", "loss", "lr", "batch_global", "step_s", "compute_s", "exchange_s",
    "input_s", "bytes_sent_intra", "bytes_sent_inter", "samples_per_s", "bytes_source",
}  # fmt: skip


def strict(text: str) -> dict:
    def refuse(constant: str):
        raise AssertionError(f"{constant} is no JSON")

    return json.loads(text, parse_constant=refuse)


def test_a_step_line_has_every_field_and_unknown_is_null(tmp_path):
    with MetricsWriter(tmp_path / "m.jsonl", attempt=3) as recorder:
        line = recorder.write("step", 10, loss=0.5, samples=1280)
        text = (tmp_path / "m.jsonl").read_text()
    assert text.endswith("\n"), "flushed at once"
    written = strict(text)
    assert written == line
    assert ISSUE_FIELDS <= set(written) == set(FIELDS["step"])
    assert (written["kind"], written["attempt"], written["step"]) == ("step", 3, 10)
    assert written["exchange_s"] is None
    assert written["bytes_source"] is None


def test_every_field_is_documented():
    page = (Path(__file__).parents[3] / "docs/reference/metrics.md").read_text()
    for fields in FIELDS.values():
        assert all(meaning for _, meaning in fields.values())
        assert [name for name in fields if f"`{name}`" not in page] == []
    seconds = {name: unit for name, (unit, _) in FIELDS["step"].items() if name.endswith("_s")}
    assert seconds.pop("samples_per_s") == "samples/s"
    assert seconds.pop("tokens_per_s") == "tokens/s"
    assert set(seconds.values()) == {"s"}


def test_unknown_fields_are_refused(tmp_path):
    with MetricsWriter(tmp_path / "m.jsonl") as recorder, pytest.raises(ValueError, match="looss"):
        recorder.write("step", 1, looss=1.0)


def test_inf_and_nan_are_valid_json_and_not_lost():
    line = strict(encode_json_line({"loss": float("nan"), "lr": float("-inf"), "step": 1}))
    assert line == {
        "loss": None, "lr": None, "step": 1, "non_finite": {"loss": "nan", "lr": "-inf"}
    }  # fmt: skip


def test_a_resume_truncates_later_lines_so_that_each_step_appears_once(tmp_path):
    path = tmp_path / "m.jsonl"
    with MetricsWriter(path, attempt=1) as recorder:
        for step in range(1, 8):
            recorder.write("step", step)
        recorder.write("eval", 7)
    with path.open("a") as file:
        file.write('{"kind": "step", "step": 8, "lo')  # killed in the middle of a line
    with MetricsWriter(path, attempt=2, step=5) as recorder:
        assert json.loads(path.read_text().splitlines()[-1])["step"] == 5
        for step in range(6, 10):
            recorder.write("step", step)
    assert list(tmp_path.iterdir()) == [path]
    lines = list(read_jsonl(path))
    assert [line["step"] for line in lines] == list(range(1, 10))
    assert [line["attempt"] for line in lines] == [1] * 5 + [2] * 4


def test_a_fresh_start_in_an_old_folder_empties_the_metrics_file(tmp_path):
    path = tmp_path / "m.jsonl"
    with MetricsWriter(path) as recorder:
        recorder.write("step", 1)
    with MetricsWriter(path, attempt=2) as recorder:
        recorder.write("note", 0, text="again")
    assert [line["kind"] for line in read_jsonl(path)] == ["note"]


def test_reading_skips_an_incomplete_last_line(tmp_path):
    path = tmp_path / "m.jsonl"
    path.write_text('{"step": 1}\n{"ste')
    assert [line["step"] for line in read_jsonl(path)] == [1]


@pytest.fixture
def file_limit():
    old = resource.getrlimit(resource.RLIMIT_FSIZE)
    yield lambda limit: resource.setrlimit(resource.RLIMIT_FSIZE, (limit, old[1]))
    resource.setrlimit(resource.RLIMIT_FSIZE, old)


def test_a_full_disk_loses_no_line_and_leaves_no_half_line(tmp_path, file_limit, caplog):
    path = tmp_path / "m.jsonl"
    recorder = MetricsWriter(path)
    recorder.write("step", 1)
    file_limit(path.stat().st_size + 30)
    for step in (2, 3, 4):
        recorder.write("step", step)
    assert [line["step"] for line in read_jsonl(path)] == [1]
    assert path.read_bytes().endswith(b"\n")
    assert len(caplog.records) == 1, "said once"
    file_limit(resource.getrlimit(resource.RLIMIT_FSIZE)[1])
    recorder.write("step", 5)
    recorder.close()
    assert [line["step"] for line in read_jsonl(path)] == [1, 2, 3, 4, 5]


@pytest.fixture
def full_disk(monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    return lambda: monkeypatch.setattr(jsonl.JsonlWriter, "_open_file", full)


def test_lines_that_stay_unwritten_are_an_error_at_the_end(tmp_path, full_disk):
    recorder = MetricsWriter(tmp_path / "m.jsonl")
    full_disk()
    recorder.write("step", 1)
    with pytest.raises(WriteError, match="1 lines could not be written"):
        recorder.close()


def test_lines_that_stay_unwritten_do_not_hide_why_a_run_ended(tmp_path, full_disk, caplog):
    recorder = MetricsWriter(tmp_path / "m.jsonl")
    full_disk()
    recorder.write("step", 1)
    recorder.__exit__(ValueError, ValueError("why"), None)
    assert "1 lines could not be written" in caplog.text


@pytest.mark.parametrize("how", ["removed", "moved", "replaced"])
def test_a_metrics_file_deleted_during_the_run_is_restored(tmp_path, caplog, how):
    path = tmp_path / "m.jsonl"
    with MetricsWriter(path) as recorder:
        recorder.write("step", 1)
        if how == "removed":
            path.unlink()
        elif how == "moved":
            path.rename(tmp_path / "elsewhere")
        else:  # as editors save
            (tmp_path / "new").write_bytes(path.read_bytes())
            (tmp_path / "new").replace(path)
        recorder.write("step", 2)
        recorder.write("step", 3)
    assert [line["step"] for line in read_jsonl(path)] == [1, 2, 3]
    [warning] = caplog.records
    assert {"moved": "removed"}.get(how, how) in warning.getMessage()


def test_a_metrics_file_that_cannot_be_opened_reports_the_reason(tmp_path):
    with pytest.raises(WriteError, match=r"absent/m.jsonl: No such file.*--out"):
        MetricsWriter(tmp_path / "absent" / "m.jsonl")


def test_the_progress_interval_accepts_a_duration_string():
    assert RecordConfig(plain_every_s="2m").plain_every_s == 120.0
    assert RecordConfig(plain_every_s=3).plain_every_s == 3.0


def test_tensorboard_shows_the_last_attempt_of_each_step(tmp_path):
    pytest.importorskip("tensorboard", reason="the tensorboard extra is not installed")
    for steps, loss in (((3, 4), 0.5), ((3,), 0.25)):
        with TensorBoardWriter(tmp_path) as board, MetricsWriter(tmp_path / "m.jsonl") as recorder:
            for step in steps:
                board.log_metrics(recorder.write("step", step, loss=loss))
    events = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    accumulator = events.EventAccumulator(str(tmp_path))
    accumulator.Reload()
    assert accumulator.Tags()["scalars"] == ["step/loss"]
    [point] = accumulator.Scalars("step/loss")
    assert (point.step, point.value) == (3, 0.25)


def test_training_continues_if_tensorboard_hits_a_full_disk(tmp_path, caplog):
    records = pytest.importorskip("tensorboard.summary.writer.record_writer")
    threads = threading.active_count()
    with TensorBoardWriter(tmp_path) as board, MetricsWriter(tmp_path / "m.jsonl") as recorder:
        assert threading.active_count() == threads, "an error in one would end the job"
        board._records.close()
        board._records = records.RecordWriter(open("/dev/full", "wb"))  # noqa: SIM115
        for step in (1, 2):
            board.log_metrics(recorder.write("step", step, loss=0.25))
    assert caplog.text.count("No space left on device; no more is written there") == 1
    assert len(list(read_jsonl(tmp_path / "m.jsonl"))) == 2


def test_tensorboard_missing_is_a_clear_error(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "tensorboard.compat.proto.event_pb2", None)
    with pytest.raises(BackendError, match="pip install tensorboard"):
        TensorBoardWriter(tmp_path)


def test_the_environment_record_has_job_details_and_no_secrets(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "77")
    monkeypatch.setenv("APPTAINER_CONTAINER", "/images/hpctrain.sif")
    monkeypatch.setenv("SECRET_TOKEN", "hunter2")
    topology = Topology.from_node_labels(["a", "a", "b"])
    monkeypatch.chdir(tmp_path)
    facts = environment_info.collect_environment_info(topology, {"mpi": "Open MPI 5.0"})
    text = json.dumps(facts)
    assert "hunter2" not in text
    assert facts["versions"]["torch"]
    assert (facts["ranks"], facts["nodes"], facts["job_id"]) == (3, 2, "77")
    assert facts["container"] == {"APPTAINER_CONTAINER": "/images/hpctrain.sif"}
    assert facts["mpi"] == "Open MPI 5.0"
    assert facts["git"] is None
    assert facts["cores_of_rank_0"] >= 1


def test_the_git_state_has_the_commit_and_a_dirty_flag(tmp_path):
    def git(*arguments: str) -> None:
        identity = ("-c", "user.name=t", "-c", "user.email=t@example.org")
        subprocess.run(["git", "-C", tmp_path, *identity, *arguments], check=True,
                       capture_output=True)  # fmt: skip

    git("init")
    (tmp_path / "file").write_text("1")
    git("add", "file")
    git("commit", "-m", "one")
    clean = environment_info.get_git_state(tmp_path)
    assert len(clean["commit"]) == 40
    assert clean["dirty"] is False
    (tmp_path / "file").write_text("2")
    assert environment_info.get_git_state(tmp_path)["dirty"] is True


def test_logs_append_and_warnings_of_rank_0_reach_stderr(tmp_path, capsys):
    for attempt in (1, 2):
        path = tmp_path / "logs" / "rank-00000.log"
        with log_files.log_to_file(path, rank=0, size=2, attempt=attempt) as logger:
            logger.info("quiet")
            try:
                raise OSError(28, "full")
            except OSError:
                logging.getLogger("hpctrain.runs.checkpoint.background_tasks").exception(
                    "writing failed"
                )
    text = path.read_text()
    assert text.count("attempt 1: rank 0 of 2") == text.count("attempt 2: rank 0 of 2") == 1
    assert text.count("Traceback") == 2
    errors = capsys.readouterr().err
    assert errors == "hpctrain: writing failed: No space left on device\n" * 2


def test_the_log_records_the_exception_that_ended_a_rank(tmp_path, capsys):
    path = tmp_path / "rank-00000.log"
    with (
        pytest.raises(ValueError, match="planted"),
        log_files.log_to_file(path, rank=0, size=1, attempt=1),
    ):
        raise ValueError("planted")
    assert "ValueError: planted" in path.read_text()
    assert capsys.readouterr().err == "", "the process itself tells people"


def test_a_log_that_cannot_be_reopened_warns_once_and_does_not_raise(tmp_path, capsys):
    """The abort guard logs before it ends the other ranks, so an error here would hang the job."""
    path = tmp_path / "logs" / "rank-00001.log"
    with log_files.log_to_file(path, rank=1, size=2, attempt=1) as logger:
        logger.handlers[-1].close()  # as logging.shutdown() does
        path.parent.rename(tmp_path / "moved")
        logger.info("first")
        logger.info("second")
    assert capsys.readouterr().err.count(f"hpctrain: {path}: ") == 1


def test_ranks_other_than_0_log_only_to_their_file(tmp_path, capsys):
    with log_files.log_to_file(tmp_path / "rank-00003.log", rank=3, size=4, attempt=1) as logger:
        logger.warning("only in the file")
    assert capsys.readouterr().err == ""
    assert "only in the file" in (tmp_path / "rank-00003.log").read_text()


@pytest.mark.cold
def test_metrics_file_needs_no_torch():
    code = (
        "import sys; from hpctrain.control import stop_request; "
        "from hpctrain.runs import run_folder, status_text, environment_info, progress_display; "
        "from hpctrain.runs import terminal_output, log_files; "
        "from hpctrain.runs.metrics import metrics_file, tensorboard; "
        "from hpctrain.runs.checkpoint import manifest; "
        "bad = {'torch', 'mpi4py', 'horovod'} & set(sys.modules); sys.exit(str(bad) if bad else 0)"
    )
    root = str(Path(hpctrain.__file__).parent.parent)
    done = subprocess.run(
        [sys.executable, "-c", code], env=os.environ | {"PYTHONPATH": root}, capture_output=True
    )
    assert done.returncode == 0, done.stderr


def test_a_malformed_call_of_the_log_does_not_end_the_program(tmp_path):
    with log_files.log_to_file(tmp_path / "log", rank=1, size=2, attempt=1) as log:
        (handler,) = (h for h in log.handlers if h.__module__ == log_files.__name__)
        handler.handle(logging.makeLogRecord({"msg": "loss", "args": (0.5,)}))
        log.info("it goes on")
    assert "it goes on" in (tmp_path / "log").read_text()
