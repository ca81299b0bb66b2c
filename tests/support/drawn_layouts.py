"""Draws a layout of checkpoints, kills its program at a drawn write, and checks the resume."""

from __future__ import annotations

import os
import random
import shutil
import zipfile
from pathlib import Path

from hpctrain.errors import DataError
from tests.support.saving_program import KILLED, SavingProgram, make_zip

NAMES = (
    "checkpoint-{step}",
    "step_{step:06}",
    "epoch={step}-loss={loss:.2f}",
    "ep0-ba{step}00",
    "step_{half:g}k",
    "state_3_{step}00",
    "start{attempt}/snapshot-{since_start}",
    "{hash}",
    "slot_{parity}",
    "last",
)
UNORDERED_NAMES = ("state_3_{step}00", "{hash}", "slot_{parity}")
FILES = {
    "file": (".pt",),
    "ranks": ("-rank0.pt", "-rank1.pt", "-rank2.pt"),
    "folder": ("/config.json", "/model.pt", "/optimizer.pt", "/state.json"),
    "shards": ("/model/0.distcp", "/model/1.distcp", "/model/2.distcp", "/state.json"),
    "hashes": ("/{hash}a", "/{hash}b", "/state.json"),
}
OUTLIVED_S = 8
LONE_EMPTY_FILE = "the only save had an empty file, was not seen to be outlived, and counted as cut"


class Draw:
    """One layout and three kills, all decided by a seed."""

    def __init__(self, seed: int) -> None:
        self.random = draw = random.Random(seed)
        self.name = draw.choice(NAMES)
        self.form = draw.choice(list(FILES))
        self.keeps = draw.choice([1, 2, 99])
        self.is_atomic = draw.random() < 0.3
        self.extras = draw.sample(
            ["result", "late result", "log", "best", "copy"], draw.randrange(4)
        )
        self.program = SavingProgram("out/*/*" if "/" in self.name else "out/*")
        self.program.ranks = 3
        self.program.poll_s = draw.choice([2, 2, 60])
        self.program.has_coarse_times = draw.random() < 0.5
        self.files: dict[int, list[str]] = {}
        self.whole: dict[int, str] = {}
        """The name of each finished save that has been neither removed nor overwritten."""
        self.outlived: set[int] = set()
        self.step = 0
        self.has_touched = False

    def __repr__(self) -> str:
        return f"{self.name} as {self.form}, keeping {self.keeps}, with {self.extras}"

    def check(self) -> str:
        """Return "right", or the undecidable case. Any other outcome is an AssertionError."""
        program, draw = self.program, self.random
        program.start()
        for _ in range(3):
            program.skew_s = draw.choice([0, 0, -90, 90])
            n_saves = draw.randrange(4) if self.whole else draw.randrange(1, 4)
            for index in range(n_saves):
                self._save(index)
            # A kill during the training follows a whole save.
            is_overwritten = draw.random() < 0.8 and self._save(n_saves, is_cut=True)
            code = draw.choice([KILLED, KILLED, None])
            try:
                path = program.restart(code)
            except DataError:
                return self._explain_refusal()
            if not all(map(self._is_whole, self.outlived & self.whole.keys())):
                return self._explain_move(code)
            if not self.whole:
                return "the only save was overwritten"
            step = _read_step(Path(path))
            if step is None or not (self._is_whole(step) or path.endswith("copy.pt")):
                if is_overwritten:
                    return "an overwritten save was cut unnoticed"
                return self._explain_torn(path)
            before_cut = self.step - 1 if self.step not in self.outlived else self.step
            if step < max((s for s in self.whole if s <= before_cut), default=0):
                return self._explain_older(path)
            self.whole = {old: name for old, name in self.whole.items() if old <= step}
            self.step = step
        return "right"

    def _explain_move(self, code: int | None) -> str:
        is_late = code is None or self.program.skew_s > 0 or self.has_touched
        is_unseen = self.program.poll_s == 60 and is_late
        assert is_unseen, f"{self}: an outlived save was moved"
        return "rare polls missed that a save was outlived, and it was moved"

    def _explain_refusal(self) -> str:
        assert not self.whole, f"{self}: refused to resume"
        return "the only save was overwritten"

    def _explain_torn(self, path: str) -> str:
        is_unseen = self.program.poll_s == 60 and self.program.skew_s < 0
        assert is_unseen, f"{self}: {path} is torn"
        return "a slow clock and rare polls made a cut save look outlived"

    def _explain_older(self, path: str) -> str:
        raise AssertionError(f"{self}: {path} is too old")

    def _write_file(self, path: str) -> None:
        self.program.write(path, _make_content(path, self.step), self.random.choice([0.01, 0.3, 1]))

    def _save(self, since_start: int, *, is_cut: bool = False) -> bool:
        """Write the next save or a part of it, and return whether its name was in use."""
        program, draw = self.program, self.random
        step = self.step = self.step + 1
        fields = {"step": step, "half": step / 2, "parity": step % 2, "since_start": since_start}
        fields |= {"attempt": program.folder.attempt, "loss": draw.random()}
        fields["hash"] = f"{draw.getrandbits(64):016x}"
        name = "out/" + self.name.format(**fields)
        paths = self.files[step] = [name + file.format(**fields) for file in FILES[self.form]]
        is_overwritten = Path(name).exists() or Path(paths[0]).exists()
        self.whole = {old: other for old, other in self.whole.items() if other != name}
        if self.form == "hashes":
            shutil.rmtree(name, ignore_errors=True)
        n_whole = draw.randrange(len(paths)) if is_cut else len(paths)
        for path in paths[:n_whole]:
            self._write_file(path)
        if not is_cut:
            self.whole[step] = name
            self._go_on(name)
        elif draw.random() < 0.6:
            path = paths[n_whole]
            length = 0 if path.endswith(".json") else draw.choice([0, 3, 1000])
            program.write(path + ".tmp" * self.is_atomic, _make_content(path, step)[:length])
        if not any(map(os.path.exists, [name, *paths])):
            self.step -= 1  # nothing shows that this save has begun
        return is_overwritten

    def _go_on(self, name: str) -> None:
        """Write the extra files, remove old saves, and train."""
        program, draw = self.program, self.random
        separator = "/" if Path(name).is_dir() else "-"
        if "result" in self.extras and draw.random() < 0.5:
            program.write(f"{name}{separator}eval.json", b"{}")
        if "copy" in self.extras and self.form == "file":
            program.write(f"{Path(name).parent}/copy.pt", make_zip(self.step))
        if "best" in self.extras:
            program.write(f"{Path(name).parent}/best.pt", make_zip(1))
        for old in sorted(self.whole)[: -self.keeps]:
            shutil.rmtree(self.whole.pop(old), ignore_errors=True)
            for path in self.files[old]:
                Path(path).unlink(missing_ok=True)
        training_s = draw.choice([1.5, OUTLIVED_S, OUTLIVED_S])
        program.wait(training_s)
        if training_s == OUTLIVED_S:
            self.outlived.add(self.step)
        if "late result" in self.extras:
            program.write(f"{draw.choice(list(self.whole.values()))}{separator}scores.json", b"{}")
        if "log" in self.extras:
            program.write(f"{name}{separator}train.log", bytes(5000))

    def _is_whole(self, step: int) -> bool:
        paths = map(Path, self.files[step])
        return all(p.exists() and p.read_bytes() == _make_content(p.name, step) for p in paths)


class DisturbedDraw(Draw):
    """The same layout with growing logs, touches, pauses, empty files and completion markers."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        # A generator of its own leaves the seed's layout as it is.
        self.events = random.Random(f"events {seed}")
        self.is_folder = FILES[self.form][0].startswith("/")
        kinds = ["growing log", "touch", "pause"] + ["empty file", "marker"] * self.is_folder
        self.extras += [kind for kind in kinds if self.events.random() < 0.5]
        self.has_hung = False
        self.has_touched_unseen = False
        self.written_s: dict[int, float] = {}

    def _write_file(self, path: str) -> None:
        self.written_s[self.step] = self.program.now_s
        super()._write_file(path)
        is_last = path == self.files[self.step][-1]
        if "pause" in self.extras and not is_last and self.events.random() < 0.1:
            self.program.wait(OUTLIVED_S)
            self.has_hung = True

    def _save(self, since_start: int, *, is_cut: bool = False) -> bool:
        self.has_hung = False
        step, n_writes = self.step, self.program.n_writes
        is_overwritten = super()._save(since_start, is_cut=is_cut)
        if self.program.n_writes == n_writes:
            self.step = step  # an older save under its name does not show that this one has begun
        if is_cut and "pause" in self.extras:
            self.program.wait(self.events.choice([OUTLIVED_S, 20]))
            self.has_hung = True
        return is_overwritten

    def _go_on(self, name: str) -> None:
        if "empty file" in self.extras:
            self.program.write(f"{name}/scaler.pt", b"")
        if "marker" in self.extras:
            self.program.write(f"{name}/DONE", b"")
        super()._go_on(name)
        if "growing log" in self.extras and self.events.random() < 0.3:
            self._check_quiet(name)
        if "touch" in self.extras and self.events.random() < 0.3:
            self._touch_all()

    def _check_quiet(self, name: str) -> None:
        """Ask for a moment to stop while only a log grows, in the save or beside it."""
        is_inside = self.is_folder and self.events.random() < 0.5
        folder = name if is_inside else Path(name).parent
        for _ in range(4):
            self.program.append(f"{folder}/loss.txt", pause_s=2)
            is_quiet = self.program.watcher.is_quiet()
        self.program.polled_s = self.program.now_s
        assert is_quiet, f"{self}: a log delays the signal"

    def _touch_all(self) -> None:
        self.has_touched = True
        n_unseen = sum(self.written_s[step] >= self.program.polled_s for step in self.whole)
        self.has_touched_unseen |= n_unseen > 1
        paths = sorted(str(path) for path in Path("out").rglob("*") if path.is_file())
        self.events.shuffle(paths)
        self.program.touch(" ".join(paths))

    def _has_unexplained_empty_file(self) -> bool:
        """Return True if the only save looks like one that was cut when it opened a file."""
        is_outlived = self.step in self.outlived and self.program.poll_s == 2
        has_evidence = is_outlived or "marker" in self.extras or list(self.whole) != [self.step]
        return "empty file" in self.extras and not has_evidence

    def _explain_move(self, code: int | None) -> str:
        return (
            LONE_EMPTY_FILE if self._has_unexplained_empty_file() else super()._explain_move(code)
        )

    def _explain_refusal(self) -> str:
        return LONE_EMPTY_FILE if self._has_unexplained_empty_file() else super()._explain_refusal()

    def _explain_torn(self, path: str) -> str:
        if self._has_unexplained_empty_file():
            return LONE_EMPTY_FILE
        if not self.has_hung:
            return super()._explain_torn(path)
        large = [Path(file) for file in self.files[self.step] if not file.endswith(".json")]
        lacks_large = len(self.whole) > 1 and not all(file.exists() for file in large)
        has_evidence = lacks_large or "marker" in self.extras
        assert not has_evidence, f"{self}: {path} has hung"
        return "a save hung, and neither a marker nor two predecessors showed it"

    def _explain_older(self, path: str) -> str:
        if self.has_touched_unseen and self.name in UNORDERED_NAMES:
            return "saves without a counter were touched before any poll, and an older one was used"
        return super()._explain_older(path)


class CompanionDraw(Draw):
    """The same layout with a second copy of most saves, and exits with code 0 in place of kills."""

    def check(self) -> str:
        draw = self.random
        self.name = draw.choice(["epoch={step}", "step_{step:06}", "epoch=0-step={step}00"])
        self.keeps = 99
        self.program = program = SavingProgram()
        program.ranks = 3
        program.start()
        for _ in range(2):
            for index in range(draw.randrange(2, 5)):
                self._save(index)
            expected = self.step
            if self.form in ("ranks", "shards") and draw.random() < 0.5:
                self._save_one_shard()
            program.watcher.has_exited_cleanly = True
            path = program.restart(draw.choice([0, 75]))
            assert self._is_whole(expected), f"{self}: a whole save was moved"
            assert _read_step(Path(path)) == expected, f"{self}: {path} is not the last whole save"
        return "right"

    def _save_one_shard(self) -> None:
        path = "out/" + self.name.format(step=self.step + 1) + FILES[self.form][0]
        self.program.write(path, make_zip(self.step + 1))

    def _go_on(self, name: str) -> None:
        if self.random.random() < 0.7:
            copy = f"{name}-val_loss={self.random.random():.2f}"
            if Path(name).is_dir():
                for path in self.files[self.step]:
                    self._write_file(path.replace(name, copy))
            else:
                self._write_file(f"{copy}.pt")
        super()._go_on(name)


def _make_content(path: str, step: int) -> bytes:
    return str(step).encode() if path.endswith(".json") else make_zip(step)


def _read_step(path: Path) -> int | None:
    """Return the highest step among the whole large files of a match."""
    steps = []
    for file in filter(zipfile.is_zipfile, [path, *path.rglob("*")]):
        with zipfile.ZipFile(file) as archive:
            steps.append(int(archive.namelist()[0]))
    return max(steps, default=None)
