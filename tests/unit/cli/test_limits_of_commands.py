"""Commands refuse files and options beyond the limits of docs/development/input-limits.md."""

from __future__ import annotations

import io
import os
import shutil
import sys
from pathlib import Path

import pytest

from hpctrain.cli import main
from hpctrain.data import ArrayFiles, Libsvm, NamedColumns, Text
from hpctrain.errors import ConfigError, DataError
from hpctrain.research.batch.replay_policy import MAX_PLAN_BYTES, read_batch_plan_file
from hpctrain.runs import size_limited_read
from hpctrain.runs.metrics import jsonl, reverse_line_reader
from tests.support.data_files import load
from tests.support.stored_runs import stored_path


def refusal(monkeypatch, *argv):
    errors = io.StringIO()
    monkeypatch.setattr("hpctrain.cli.startup_output._original_streams", (sys.stdout, errors))
    assert main.run_command_line([*map(str, argv)]) in (2, 65, 78)
    return errors.getvalue()


def replace(path: Path, n_bytes: int | None) -> None:
    """Put a file of zeros in place of `path`, or with None a named pipe."""
    path.unlink(missing_ok=True)
    if n_bytes is None:
        os.mkfifo(path)
    else:
        path.touch()
        os.truncate(path, n_bytes)


@pytest.mark.parametrize(("n_bytes", "message"), [(65 << 20, "64 MiB"), (None, "regular file")])
@pytest.mark.parametrize(
    ("command", "pattern"),
    [("status", "status.json"), ("logs", "logs/*0.log"), ("export", "checkpoints/*/manifest.json")],
)
def test_oversized_or_special_files_in_a_run_folder_are_refused(
    command, pattern, n_bytes, message, tmp_path, monkeypatch
):
    run = shutil.copytree(stored_path("0.1.0/topk"), tmp_path / "run")
    for path in list(run.glob(pattern)):
        replace(path, n_bytes)
    assert message in refusal(monkeypatch, command, run)


@pytest.mark.parametrize("read", [jsonl.read_jsonl, reverse_line_reader.read_lines_reversed])
def test_an_overlong_line_in_the_metrics_log_is_refused(read, tmp_path, monkeypatch):
    monkeypatch.setattr(size_limited_read, "MAX_JSON_BYTES", 1024)
    replace(tmp_path / "metrics.jsonl", 1 << 20)
    with pytest.raises(DataError, match="a line is longer than 1 KiB"):
        list(read(tmp_path / "metrics.jsonl"))


@pytest.mark.parametrize("n_bytes", [MAX_PLAN_BYTES + 1, None])
def test_an_oversized_or_special_batch_plan_file_is_refused(n_bytes, tmp_path):
    replace(tmp_path / "plan.jsonl", n_bytes)
    with pytest.raises(ConfigError, match="a regular file of at most 256 MiB"):
        read_batch_plan_file(tmp_path / "plan.jsonl")


def test_a_pipe_is_refused_as_a_data_file(tmp_path):
    pipe = str(tmp_path / "pipe.npy")
    os.mkfifo(pipe)
    sources = [Text(train=pipe), Libsvm(train=pipe), NamedColumns(train=pipe, targets="y")]
    for source in [*sources, ArrayFiles(inputs=pipe, targets=pipe)]:
        with pytest.raises(DataError, match="must be a regular file"):
            load(source)


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ("check --ranks 1000000", "must be at most 999999"),
        ("check --set train.threads=4097", "the limit is 4,096"),
        ("logs run --lines 1000000", "must be at most 999999"),
        ("verify --ranks 1025 script.py", "must be at most 1024"),
        ("watch run --every inf", "must be at most 86400"),
        ("plan --nodes 20000 --ranks-per-node 4", "the limit is 65,536 ranks"),
        ("status " + "x" * 256, "255 bytes for a name"),
    ],
)
def test_option_values_beyond_their_limits_are_refused(argv, message, monkeypatch):
    assert message in refusal(monkeypatch, *argv.split())
