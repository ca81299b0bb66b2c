"""How far a loop is in a loader's batches, over all starts of its script."""

from __future__ import annotations

import sys
import weakref
from abc import ABC, abstractmethod
from bisect import bisect
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any

import torch

from hpctrain.custom_loop.loader.fingerprint import LoaderFingerprint
from hpctrain.custom_loop.loader.sampler_epochs import SamplerEpochs
from hpctrain.custom_loop.resume.loop_source_analysis import LoopSource


class TrackedLoader(ABC):
    """Counts the passes over a loader; a continued one begins where the last start left it."""

    _together = 1
    """Batches of the given loader in one of this."""

    _name = "the loader"
    """What warnings call it."""

    def __init__(self) -> None:
        self.passes = 0
        """How often it was iterated."""
        self._taken = 0
        """Batches of the given loader that were taken in this pass."""
        self.batches = self.samples = 0
        """Taken over all passes, and samples over all ranks."""
        self.between: Callable[[], None] | None = None
        """Called before each batch, when everything of the one before is done."""
        self.warn: Callable[[str, str], None] = lambda category, text: None
        """Reports what differs after a resume; `track` sets it to `ResumeWarnings.warn`."""
        self.skip = 0
        """So many passes were done before this start: they are empty now."""
        self.is_finished = False
        """Whether training ended early in a previous start, so that all passes are empty."""
        self.done = 0
        """Passes that the script's loop has made in its present number."""
        self._looks: list[int] = []
        """Where passes begin and end to be left after a batch, as by `next(iter(loader))`."""
        self.counts = True
        """Whether this pass is one of them: not if it began before, or inside that of another."""
        self.in_use = False
        """Whether the loop still needs its last batch: a continued one gets it once more."""
        self.ahead = 0
        """So many batches has the loop taken and not trained on, whenever it asks for one."""
        self._goes_on = False
        """Whether the next pass begins at `batch`."""
        self._began: Any = None
        """What a continued script needs of the beginning of the pass under way."""
        self._reader: object | None = None
        """Of the pass under way."""
        self._endless = False
        """Whether an iterator that outlives the numbers of the script's loop reads the passes."""
        # A reference cycle would keep the loader's worker processes alive.
        self._warn = partial(TrackedLoader._warn_by_name, weakref.proxy(self))
        self._loop_source = LoopSource(self._warn)

    def _watch(self, loader: Any, ranks: int) -> None:
        """Take the fingerprint of the `DataLoader`; a subclass calls this when it is set up."""
        self._fingerprint = LoaderFingerprint(loader, self._given_length(), ranks, self._warn)
        self._epochs = SamplerEpochs(loader, self._warn)

    def _given_length(self) -> int | None:
        """Return the length of the given loader, if it has one."""
        return self.length

    def _warn_by_name(self, category: str, text: str) -> None:
        self.warn(category, f"{self._name} {text}")

    @abstractmethod
    def __len__(self) -> int:
        """Batches in a pass."""

    @abstractmethod
    def _batches(self, done: int) -> Iterator[tuple[Any, int]]:
        """Of a pass, after `done` given ones: (batch, samples of all ranks)."""

    @property
    def batch(self) -> int:
        """Batches taken in this pass, over all starts. Local."""
        return -(-self._taken // self._together)

    @property
    def first_batch(self) -> int:
        """The index in its epoch of the first batch that a new loop over the loader gets. Local.

        It is 0 except in a resumed epoch, so `enumerate(loader, loader.first_batch)` counts as an
        uninterrupted run does.
        """
        return self.batch if self._goes_on and not self.skip and torch.is_grad_enabled() else 0

    @property
    def length(self) -> int | None:
        """As `len`; None where that is unknown. Local."""
        try:
            return len(self)
        except (TypeError, NotImplementedError):
            return None

    @property
    def at_end(self) -> bool:
        """Whether this pass has given its last batch, as far as that is known. Local."""
        return self.length is not None and self.batch >= self.length

    @property
    def is_read(self) -> bool:
        """Whether a loop is in the middle of a pass. Local."""
        return self._reader is not None

    def begin_number(self) -> None:
        """Note that a loop over `epochs` or `steps` begins its next number. Local."""
        if not self._goes_on:
            self._endless = self.is_read

    def _note_iter(self, loader: object) -> None:
        """Note that the script calls `iter(loader)`; only `__iter__` itself may call this."""
        if self.between is None or not torch.is_grad_enabled():
            return
        self._loop_source.check_iter(sys._getframe(2), loader)
        if sys.exc_info()[0] is StopIteration:
            # `except StopIteration: batches = iter(loader)` needs a batch, not an empty pass.
            self._endless, self.skip = True, 0

    def _train(self) -> Iterator[Any]:
        """The batches of a pass that are still to be trained on."""
        if self.is_finished:
            return
        if self.skip:
            looked = bisect(self._looks, self.passes - self.skip) % 2
            self.skip -= 1
            if looked:  # the script stands on that batch; what it does with it is taken back
                yield from self._look()
            return
        self.leave()
        if self._goes_on:
            self._epochs.resume_pass(endless=self._endless)
        else:
            self._epochs.begin_pass(endless=self._endless)
        self._goes_on = False
        own = self._reader = object()
        try:
            yield from self._pass()
        finally:
            if self._reader is own:
                self._reader = None

    def follow(self, between: Callable[[], None] | None) -> None:
        """Local. Call this before each batch from now on; None: nothing is tracked any more."""
        self.between = between

    def _look(self) -> Iterator[Any]:
        """The first batch of a pass that counts for nothing."""
        return (found for found, _ in islice(self._batches(0), 1))

    def leave(self) -> None:
        """Local. The loop will ask no more for this pass, even if its iterator is still there."""
        self._reader = None
        self.end_left_pass()

    def end_left_pass(self) -> None:
        """Local. A pass that its loop left before the end is over: the next one begins anew."""
        if self._taken and not self.is_read and not self._goes_on:
            if self.batch == 1:
                if self._looks[-1:] == [self.passes]:
                    self._looks.pop()
                else:
                    self._looks.append(self.passes)
                self._looks.append(self.passes + 1)
            self._end_pass()

    def _pass(self) -> Iterator[Any]:
        batches, is_first = self._batches(self._taken), True
        while True:
            if self.between is not None:
                self.between()
                if is_first:
                    self._loop_source.check_next(sys._getframe())
            is_first = False
            part = next(batches, None)
            if part is None:
                break
            found, samples = part
            self._taken += self._together
            self.batches += 1
            self.samples += samples
            yield found
        self._end_pass()

    def _end_pass(self) -> None:
        self.passes, self._taken = self.passes + 1, 0
        self.done += self.counts
        self._endless |= not self.counts
        self.counts, self._began = True, None
        self._fingerprint.end_pass()

    def state_dict(self) -> dict[str, Any]:
        """Where the next batch comes from. Local."""
        return {
            "passes": self.passes,
            "done": self.done,
            "taken": max(self._taken - (self.in_use + self.ahead) * self._together, 0),
            "looks": self._looks,
            "batches": self.batches,
            "samples": self.samples,
            "fingerprint": self._fingerprint.state(),
            "epochs": self._epochs.current if self.is_read or self._goes_on else {},
            "endless": self._endless,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Local. The next pass begins where the state was taken."""
        self.passes, self.done, self._looks = state["passes"], state["done"], state["looks"]
        self.batches, self.samples = state["batches"], state["samples"]
        self._taken, self._goes_on = state["taken"], True
        self._endless = state.get("endless", False)
        self._epochs.load(state.get("epochs", {}))

    def _compare(self, state: dict[str, Any]) -> None:
        """Warn of changes since the checkpoint, and convert the position to a new batch size."""
        if "fingerprint" in state:  # older checkpoints have none
            self._taken = self._fingerprint.resume(state["fingerprint"], self._taken)
