"""Every wait names its activity after 10 s, and has a timeout."""

from __future__ import annotations

import ast
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

import hpctrain
from hpctrain.errors import WriteTimeoutError
from hpctrain.runs import io_timeout
from hpctrain.runs.checkpoint.background_tasks import CheckpointTaskRunner
from hpctrain.runs.metrics.async_writer import BackgroundFileWriter
from hpctrain.trainer.trainer_builder import load_data
from hpctrain.transport.failure_detection import node_heartbeat
from hpctrain.transport.failure_detection.compilation import count_as_compiling
from hpctrain.transport.failure_detection.node_heartbeat import NodeFailureDetector
from hpctrain.transport.threads import run_threads

PACKAGE = Path(hpctrain.__file__).parent
WATCHED = {
    "exchange/bucket_pipeline.py",  # sums between ranks: trainer's watchdog looks after them
    "transport/horovod_reducer.py",
    "transport/mpi_reducer.py",
    "transport/mpi/first_exchange.py",  # a timer ends or reports each of its waits
    "transport/polling.py",  # takes the place of MPI's blocking wait for such a sum
    "transport/threads/rank_thread_scheduler.py",  # a tool of tests, which have a limit each
    "transport/failure_detection/watchdog.py",  # its thread sleeps for a heartbeat at most
    "data/loading/worker_processes.py",  # in the worker: it lives as long as its rank
    "launch/sweep.py",  # a whole training
    "launch/own_checkpoints/parent.py",  # likewise, and rank 0 keeps its deadline
    "runs/checkpoint/hashing.py",  # its thread hashes a few chunks that are in memory
    "cli/watch_run.py",  # as long as a person looks on
    "analysis/experiment_trackers.py",  # likewise
}
"""Files whose waits have their end elsewhere."""
PROGRAMS = {f"subprocess.{name}" for name in ("run", "check_output", "check_call", "call")}
WAITS = ("thread.join", "process.join", "communicate")


@pytest.fixture
def short_timeouts(monkeypatch):
    monkeypatch.setattr(io_timeout, "WARN_AFTER_S", 0.05)
    monkeypatch.setattr(io_timeout, "IO_TIMEOUT_S", 0.2)


def find_endless_waits(source: str) -> Iterator[tuple[int, str]]:
    """Lines that wait with no limit: for a program, for a thread, or asleep in a loop."""
    lines = source.splitlines()

    def text(node: ast.stmt) -> str:
        return "\n".join(lines[node.lineno - 1 : node.end_lineno])

    for part in ast.walk(ast.parse(source)):
        if isinstance(part, ast.FunctionDef) and "sleep(" in (block := text(part)):
            timed = "monotonic()" in block or "unresponsive_s" in block
            for node in ast.walk(part):
                if isinstance(node, ast.While) and "sleep(" in text(node) and not timed:
                    yield node.lineno, "sleeps in a loop that looks at no clock"
        if isinstance(part, ast.Call) and isinstance(part.func, ast.Attribute):
            called, keywords = ast.unparse(part.func), {word.arg for word in part.keywords}
            if called in PROGRAMS and "timeout" not in keywords:
                yield part.lineno, f"{called} without a timeout"
            if called.endswith(WAITS) and not (part.args or keywords):
                yield part.lineno, f"{called}() without a limit"


@pytest.mark.slow
def test_every_blocking_wait_has_a_timeout_or_a_watchdog():
    waits = [
        f"{name}:{line}: {label}"
        for file in sorted(PACKAGE.rglob("*.py"))
        if (name := file.relative_to(PACKAGE).as_posix()) not in WATCHED
        for line, label in find_endless_waits(file.read_text())
    ]
    assert not waits, "\n".join(["", *waits])


@pytest.mark.parametrize(
    "line",
    [
        "subprocess.run(['squeue'])",
        "thread.join()",
        "child.communicate()",
        "while not path.exists(): time.sleep(1)",
    ],
)
def test_the_scanner_detects_an_endless_wait(line):
    assert list(find_endless_waits(f"def f():\n    {line}\n"))


def test_a_writer_on_a_hanging_disk_warns_and_times_out(short_timeouts, caplog):
    hangs = threading.Event()
    with BackgroundFileWriter(lambda: None) as writer:
        writer.submit(hangs.wait)
        with pytest.raises(
            WriteTimeoutError, match=r"^writing the metrics.*the file system does not ans"
        ):
            writer.wait_for_tasks()
        hangs.set()
    assert caplog.messages == ["still writing the metrics and status files"]


def test_a_checkpoint_on_a_hanging_disk_warns_and_times_out(short_timeouts, caplog):
    hangs, jobs = threading.Event(), CheckpointTaskRunner(0)
    jobs.start_task("writing the checkpoint of step 20", hangs.wait)
    with pytest.raises(
        WriteTimeoutError, match="^writing the checkpoint of step 20: not done after"
    ):
        jobs.wait_for_current_task()
    hangs.set()
    jobs.wait_for_current_task()
    assert caplog.messages == ["still writing the checkpoint of step 20"]


def test_slow_data_loading_at_startup_is_reported(short_timeouts, caplog):
    def load(node, seed):
        time.sleep(0.2)
        return SimpleNamespace(train=[1], test=[], spec=SimpleNamespace(task="own"))

    data = SimpleNamespace(
        load=load,
        format_dataset_summary=lambda: 'kind = "idx"',
        with_input_target_pairs=lambda: data,
    )
    run = SimpleNamespace(data=data, model=None, seed=0)
    run_threads(1, lambda comm: load_data(run, comm))
    assert caplog.messages == ['still reading the data: kind = "idx"']


def test_unrelated_clients_on_the_port_do_not_block_node_heartbeats(monkeypatch):
    """Unrelated clients connect first, and send nothing or garbage."""
    monkeypatch.setattr(node_heartbeat, "_HANDSHAKE_TIMEOUT_S", 0.05)
    strangers = []
    real = socket.create_server

    def create(*arguments, **options):
        server = real(("127.0.0.1", 0), backlog=8)
        for text in (b"", b"GET / HTTP/1.0\r\n" + b" " * 40):
            strangers.append(socket.create_connection(server.getsockname()))
            strangers[-1].sendall(text)
        return server

    monkeypatch.setattr(socket, "create_server", create)
    watches = run_threads(
        2, lambda comm: NodeFailureDetector(comm, print, host="127.0.0.1"), node_of=[0, 1]
    )
    assert [(watch.note, len(watch._peers)) for watch in watches] == [("", 1), ("", 1)]
    for connection in [*watches, *strangers]:
        connection.close()


def test_a_compilation_is_not_called_connecting(monkeypatch, caplog):
    class EndsAtThirdWait:
        waits = 0

        def wait(self, _timeout_s):
            self.waits += 1
            return self.waits == 3

    with count_as_compiling():
        io_timeout._warn_unless_ended("connecting", EndsAtThirdWait())
    assert not caplog.messages
    monkeypatch.setattr(io_timeout, "WARN_AFTER_S", 0.0)
    io_timeout._warn_unless_ended("connecting", EndsAtThirdWait())
    assert caplog.messages == ["still connecting"]
