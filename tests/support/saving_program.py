"""Plays a program with its own checkpoints in the working directory, on a clock of its own."""

from __future__ import annotations

import io
import json
import os
import zipfile
from pathlib import Path
from unittest import mock

from hpctrain.launch.own_checkpoints.options import OwnCheckpoints
from hpctrain.launch.own_checkpoints.progress import OwnProgress, measure_own_progress
from hpctrain.launch.own_checkpoints.record import read_record
from hpctrain.launch.own_checkpoints.resume import prepare_resume
from hpctrain.launch.own_checkpoints.watcher import SaveWatcher
from hpctrain.runs.run_folder import RunFolder

KILLED = 137


def make_zip(step: int = 0, size: int = 2000) -> bytes:
    """Return a file like those of `torch.save`, whose first member is named after the step."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr(zipfile.ZipInfo(f"{step:06}"), bytes(size))
    return buffer.getvalue()


class SavingProgram:
    """Writes files, and calls hpctrain as the parent of rank 0 does."""

    def __init__(self, pattern: str = "out/*", resume_word: str = "{checkpoint}") -> None:
        self.options = OwnCheckpoints(pattern, (resume_word,), "TERM")
        self.folder = RunFolder(Path("runs/train"))
        self.folder.attempt = 0
        self.now_s = self.polled_s = 10_000.0
        self.poll_s = 2.0
        self.skew_s = 0.0
        """How far the writer's clock is ahead of rank 0's."""
        self.has_coarse_times = False
        self.ranks = 2
        self.n_writes = 0
        self.watcher: SaveWatcher | None = None
        self.positions: dict[str, list[int]] = {}

    def start(self, *, is_restart: bool = True) -> str:
        """Begin an attempt, and return the argument with which it resumes."""
        self.now_s += 3
        self.folder.attempt += 1
        self._write_claim("owner.json")
        self._write_claim("node_hours.json")
        record = read_record(self.folder.path)
        words = prepare_resume(self.options, self.folder, record, self.ranks, is_restart=is_restart)
        self.watcher = SaveWatcher(
            record, self.options.pattern, self.folder.path, lambda: self.now_s
        )
        return "".join(words)

    def write(self, paths: str, content: bytes | None = None, pause_s: float = 0.1) -> None:
        """Write files, whose paths are separated by spaces. By default, no two are equal."""
        for path in paths.split():
            self.n_writes += 1
            data = make_zip(self.n_writes) if content is None else content
            _write_at(Path(path), data, self._get_file_time_s())
            self.wait(pause_s)

    def append(self, path: str, pause_s: float = 1) -> None:
        """Add a line to a file."""
        before = Path(path).read_bytes() if os.path.exists(path) else b""
        self.write(path, before + b"1\n", pause_s)

    def touch(self, paths: str) -> None:
        """Set the times of files as `touch` does."""
        for path in paths.split():
            time_s = self._get_file_time_s()
            os.utime(path, (time_s, time_s))
            self.wait(0.02)

    def wait(self, seconds: float = 10) -> None:
        """Let the program compute, and hpctrain poll."""
        until_s = self.now_s + seconds
        while self.watcher and self.polled_s + self.poll_s <= until_s:
            self.now_s = self.polled_s = max(self.polled_s + self.poll_s, self.now_s)
            self.watcher.poll()
        self.now_s = until_s

    def end(self, code: int | None = KILLED) -> None:
        """End the attempt. With None, the parent dies too."""
        if code is not None:
            self.watcher.ended_s = self.now_s
            self.now_s += 5  # the time that the other ranks get
            self.watcher.finish(code)
        self._write_claim("node_hours.json")
        self.watcher = None

    def restart(self, code: int | None = KILLED) -> str:
        self.end(code)
        return self.start()

    def measure(self) -> OwnProgress:
        progress = measure_own_progress(self.options.pattern, self.folder.path, self.positions)
        self.positions = progress.positions
        return progress

    def list_moved(self) -> list[Path]:
        return sorted(self.folder.path.glob("torn-checkpoints/*"))

    def _get_file_time_s(self) -> float:
        time_s = self.now_s + self.skew_s
        return time_s // 1 if self.has_coarse_times else time_s

    def _write_claim(self, name: str) -> None:
        usage = {"format": 1, "job": "", "nodes": 1, "began_s": 0, "seen_s": 0}
        content = json.dumps(usage | {"times": {"untracked_ranks": self.ranks}}).encode()
        _write_at(
            self.folder.path / f"claims/{self.folder.attempt:08d}/{name}", content, self.now_s
        )


def count_poll_calls(pattern: str, n_saves: int, n_files: int) -> int:
    """Return how many folders and files one poll looks at, among finished saves."""
    program = SavingProgram(pattern)
    program.start()
    for step in range(n_saves):
        paths = " ".join(f"out/step-{step}/rank{rank}.pt" for rank in range(n_files))
        program.write(paths, b"state", pause_s=0)
        program.now_s += 10
        program.polled_s = program.now_s
    program.wait()
    names = ("stat", "lstat", "scandir", "listdir", "readlink", "open")
    spies = {name: mock.Mock(wraps=getattr(os, name)) for name in names}
    with mock.patch.multiple(os, **spies):
        program.watcher.poll()
    return sum(spy.call_count for spy in spies.values())


def _write_at(path: Path, content: bytes, time_s: float) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    os.utime(path, (0, time_s))  # a write does not advance the access time
