"""Lets a plain `enumerate(loader)` count on where the interrupted job has left it.

`enumerate` is written in C, so a loader can neither see nor set its count. A checkpoint therefore
searches for the `enumerate` objects that read a tracked loader. If it has found one, the resumed
job hides the built-in function in the script's modules, until that loop has its first batch.
"""

from __future__ import annotations

import dis
import gc
import json
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice, takewhile
from types import FrameType, GeneratorType
from typing import Any, NamedTuple

import torch

from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.resume.loop_record import LoopRecord
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.transport.failure_detection.thread_stacks import read_variables

_FRAMEWORKS = ("lightning.pytorch.", "pytorch_lightning.", "transformers.trainer")
"""These count their batches correctly by themselves."""
_MAX_WRAPPERS = 12
_resuming: dict[int, EnumerateCounts] = {}
"""By thread, since ranks that are threads share the script's modules."""
_patched_modules: list[dict[str, Any]] = []
_LOCK = threading.Lock()


class EnumerateCounts:
    """Saves and restores the counts of `enumerate` over the tracked loaders. All methods are local.

    Args:
        loaders: The tracked loaders, by name.
        warnings: Receives a warning if a count cannot be restored.
    """

    def __init__(
        self, loaders: Mapping[str, PositionTrackingLoader], warnings: ResumeWarnings
    ) -> None:
        self._loaders = loaders
        self._warn = warnings.warn
        self._modules: list[str] = []
        """The names of the modules that may call `enumerate` for the loop."""
        self._pending: dict[str, dict[str, Any]] = {}
        """What the checkpoint holds for each loader whose loop has not begun again."""

    @never_raises
    def checkpoint_entries(self) -> LoopRecord:
        """Return each loader's batch and the next counts of the `enumerate` objects around it."""
        # With its own frame, this list would be a cycle that keeps a loop open after its `break`.
        stack = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]
        frames = takewhile(lambda frame: not _name_module(frame).startswith(_FRAMEWORKS), stack)
        modules = {_name_module(f) for f in frames if "enumerate" in f.f_code.co_names}
        modules = {name for name in modules if not name.startswith("hpctrain.")}
        saved = dict(self._pending)
        active = {name: loader for name, loader in self._loaders.items() if loader.is_iterating}
        if modules and active.keys() - saved.keys():  # the search is as slow as a collection
            counters = [obj for obj in gc.get_objects() if type(obj) is enumerate]
            for name, loader in active.items():
                if counts := _read_counts(counters, loader, stack):
                    held = loader.lookahead.num_held
                    entry = {"batch": loader.batch - held, "held": held, "counts": counts}
                    saved.setdefault(name, entry)
        content = {"modules": sorted({*modules, *self._modules}), "loaders": saved}
        return {"enumerate": json.dumps(content)} if saved else {}

    def load_record(self, record: LoopRecord) -> None:
        """Read the counts of a checkpoint."""
        if "enumerate" in record:
            content = json.loads(record["enumerate"])
            self._modules = content["modules"]
            self._pending = content["loaders"]

    def hide_builtin(self) -> None:
        """Replace `enumerate` in the script's modules until `close`, if a count is pending."""
        if not self._pending:
            return
        modules = {name: vars(sys.modules[name]) for name in self._modules if name in sys.modules}
        for frame, _ in traceback.walk_stack(sys._getframe()):
            if _name_module(frame) in self._modules:
                modules[_name_module(frame)] = frame.f_globals
        if missing := sorted(set(self._modules) - modules.keys()):
            self._warn(
                "data",
                f"{missing[0]} was not imported before track, so its enumerate counts from the "
                "start in the resumed epoch. Write enumerate(loader, loader.first_batch)",
            )
        with _LOCK:
            _resuming[threading.get_ident()] = self
            for variables in modules.values():
                variables.setdefault("enumerate", _enumerate)
                _patched_modules.append(variables)

    def close(self) -> None:
        """Give the script the built-in `enumerate` back."""
        self._pending = {}
        self._modules = []
        with _LOCK:
            if _resuming.get(threading.get_ident()) is self:
                del _resuming[threading.get_ident()]
            while _patched_modules and not _resuming:
                variables = _patched_modules.pop()
                if variables.get("enumerate") is _enumerate:
                    del variables["enumerate"]

    def count_on(
        self, items: Iterator[Any], start: int, *, keeps_start: bool
    ) -> Iterator[Iterable[tuple[int, Any]]]:
        """Yield the first numbered item, and then a built-in `enumerate` for all others.

        Only the first item shows if `items` reads the interrupted pass of a loader.
        """
        pending = dict(self._pending)
        before = {name: _locate(self._loaders[name]) for name in pending}
        first = list(islice(items, 1))
        count = start
        for name, place in before.items():
            if _locate(self._loaders[name]) != place:
                self._pending.pop(name, None)
                if not keeps_start:
                    count = _continue_count(start, pending[name], place.first_batch)
        if not self._pending:
            self.close()
        if first:
            others = enumerate(items, count + 1)  # a checkpoint after the first item must find it
            yield [(count, first.pop())]
            yield others


def _enumerate(iterable: Iterable[Any], start: int = 0) -> Iterator[tuple[int, Any]]:
    """Stand in for the built-in `enumerate` while a job resumes."""
    if torch.compiler.is_compiling() or (counts := _resuming.get(threading.get_ident())) is None:
        return enumerate(iterable, start)
    # A function that asks for `first_batch`, or is given it, may add it to the count itself.
    frames = islice(traceback.walk_stack(sys._getframe(1)), 2)
    scripts = (frame for frame, _ in frames if not _name_module(frame).startswith("hpctrain."))
    instructions = (each for frame in scripts for each in dis.get_instructions(frame.f_code))
    is_own = ("LOAD_ATTR", "first_batch") in ((each.opname, each.argval) for each in instructions)
    return chain.from_iterable(counts.count_on(iter(iterable), start, keeps_start=is_own))


class _Place(NamedTuple):
    n_passes: int
    batch: int
    first_batch: int
    """The batch that a new loop gets first."""


def _locate(loader: PositionTrackingLoader) -> _Place:
    # A prefetcher may have begun the pass in its constructor.
    first_batch = loader.first_batch if loader.is_iterating else loader.batch
    return _Place(loader.num_passes, loader.batch, first_batch)


def _continue_count(start: int, saved: Mapping[str, Any], batch: int) -> int:
    """Return the count for a resumed loader's `batch`, which another world size may have moved."""
    counts: list[int] = saved["counts"]
    origins = [count - saved["batch"] for count in counts]
    if start in origins or start + saved["held"] in origins:  # a prefetcher's own count is ahead
        return start + batch
    has_added_batch = start - batch in origins
    # The others count across passes, or count groups of batches.
    return counts[0] if len(counts) == 1 and not has_added_batch else start


def _read_counts(counters: list[Any], loader: object, stack: list[FrameType]) -> list[int]:
    """Return the next count of each `enumerate` object that reads a loader."""
    # A running generator hides what it holds, but then the loader is among its callees.
    is_fetching = [_is_pass_of(frame, loader) for frame in stack]
    running = stack[is_fetching.index(True) :] if any(is_fetching) else []
    counts = []
    for counter in counters:
        _, (items, count) = counter.__reduce__()
        frames = (each.gi_frame for each in _find_generators(items))
        if any(frame in running or _is_pass_of(frame, loader) for frame in frames if frame):
            counts.append(count)
    return sorted(counts)


def _is_pass_of(frame: FrameType, loader: object) -> bool:
    is_pass = frame.f_code is PositionTrackingLoader._iter_training_batches.__code__
    return is_pass and read_variables(frame)["self"] is loader


def _find_generators(items: Iterator[Any]) -> list[Any]:
    """Return the generators that an iterator draws from, also through `zip` or a prefetcher."""
    found: dict[int, Any] = {id(items): items}
    level: list[Any] = [items]
    for _ in range(_MAX_WRAPPERS):
        held = gc.get_referents(*level)
        for value in level:
            if type(value).__dictoffset__:
                held += vars(value).values()
        level = [value for value in held if id(value) not in found and _may_hold_iterator(value)]
        found.update((id(value), value) for value in level)
    return [value for value in found.values() if type(value) is GeneratorType]


def _may_hold_iterator(value: object) -> bool:
    if type(value) is tuple:  # the arguments of `zip` or `map`
        return bool(value) and hasattr(type(value[0]), "__next__")
    if type(value) is FrameType:  # that of a suspended generator, on Python 3.10
        return value.f_back is None
    return hasattr(type(value), "__next__")


def _name_module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
