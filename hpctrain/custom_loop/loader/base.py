"""Base class of the loaders whose position (epoch and batch) is saved in checkpoints."""

from __future__ import annotations

import inspect
import math
import sys
import threading
import weakref
from abc import ABC, abstractmethod
from bisect import bisect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import islice
from types import FrameType
from typing import Any

import torch

from hpctrain.custom_loop.loader.collate_state import CollateState
from hpctrain.custom_loop.loader.fingerprint import LoaderChangeDetector
from hpctrain.custom_loop.loader.lookahead import Lookahead
from hpctrain.custom_loop.loader.set_epoch_tracking import SamplerEpochTracker


class PositionTrackingLoader(ABC):
    """Tracks a loop's position in a data loader, so that a resumed run continues at the next batch.

    A pass is one iteration over the loader, usually an epoch. A resumed script runs from its first
    line again: the passes that it had completed yield nothing, and the interrupted one starts at
    the saved batch.
    """

    _batches_per_step = 1
    """Number of the wrapped loader's batches that make up one batch of this loader."""

    _name = "the loader"
    """The loader's name in warnings."""

    def __init__(self) -> None:
        self.num_passes = 0
        """Number of completed passes over the loader, including those before a resume."""
        self._consumed = 0
        """Number of the wrapped loader's batches that were consumed in the current pass."""
        self.batches = self.samples = 0
        """Batches consumed in all passes, and their samples summed over all ranks."""
        self.last_batch_samples = 0
        self.restored_state: dict[str, Any] = {}
        """The state that `load_state_dict` received, in the units of the job that saved it."""
        self.on_batch_boundary: Callable[[], None] | None = None
        """Called before each batch, when all work on the previous one is done."""
        self.on_fetched: Callable[[bool], None] | None = None
        """Called after each wait for a batch, with False if the pass has none left."""
        self.warn: Callable[[str, str], None] = lambda category, text: None
        """Warns about an inexact resume; `track` sets it to `ResumeWarnings.warn`."""
        self._passes_to_skip = 0
        """Passes that were completed before the resume; they now yield nothing."""
        self.on_passes_skipped: Callable[[], None] | None = None
        """Called during the last pass that a resume skips."""
        self.before_pass: Callable[[bool], None] | None = None
        """Called before each pass, also a skipped one; with True if only a peek has preceded it."""
        self.after_pass: Callable[[], None] | None = None
        """Called when the script goes on after a pass, or after the last one that is skipped."""
        self.is_finished = False
        """True if training ended early in a previous attempt, so that all passes are empty."""
        self.passes_in_iteration = 0
        """Passes completed in the current iteration of the `epochs` or `steps` loop."""
        self._peek_ranges: list[int] = []
        """Alternating start and stop indices of the passes that were left after one batch.

        Such a pass is a peek, as by `next(iter(loader))`.
        """
        self._counts_in_iteration = True
        """True if the current pass began in the current iteration, and so counts for it."""
        self._batch_in_use = False
        """True if the loop still needs its last batch, which is then repeated after a resume."""
        self.num_prefetched = 0
        """Batches that a framework has fetched but not trained on whenever it requests another."""
        self.is_read_one_step_ahead = False
        """True if a loop over `steps` fetches each batch in the step before it."""
        self.lookahead = Lookahead()
        """Measures how many batches the script's own wrapper around the loader prefetches."""
        self.loop_thread = threading.get_ident()
        """The thread of the training loop, the only one that may take checkpoints."""
        self._peek_size = 1
        """The number of batches that a peek fetches; more than 1 through a prefetching wrapper."""
        self._resumed_batch = 0
        """The batch at which the current pass began in this job."""
        self._is_resuming = False
        """True if the next pass resumes at `batch` instead of starting from the beginning."""
        self._was_left_open = False
        """True if the restored pass belongs to a loop that has ended."""
        self._pass_start: Any = None
        """The state at the start of the current pass, from which a resume replays its order."""
        self._active_reader: object | None = None
        """Token that identifies the running training iterator; None between passes."""
        self._endless = False
        """True if an endless iterator, which outlives the loop's iterations, reads the passes."""
        # A reference cycle would keep the loader's worker processes alive.
        self.warn_by_name = partial(PositionTrackingLoader._warn_about_loader, weakref.proxy(self))
        self.lookahead.warn = self.warn_by_name
        self.on_iter: Callable[[FrameType, object], None] = lambda frame, loader: None
        self.on_first_batch: Callable[[FrameType], None] = lambda frame: None
        self.watch_pass: Callable[[Any], AbstractContextManager[Any]] = nullcontext
        """These three callbacks let `checks/` inspect the calling code and the dataset's state."""

    def _init_resume_checks(self, loader: Any, ranks: int) -> None:
        """Set up the checks that the loader's sizes, order and epoch are unchanged on resume.

        Subclasses call it in `__init__`.
        """
        length = self._wrapped_loader_length()
        self._fingerprint = LoaderChangeDetector(loader, length, ranks, self.warn_by_name)
        self._epochs = SamplerEpochTracker(loader, self.warn_by_name)
        self.collate_state = CollateState(loader, self.warn_by_name)

    @property
    @abstractmethod
    def data_loader(self) -> Any:
        """The script's `DataLoader`."""

    @property
    def wrapped_batch_size(self) -> int | None:
        """The batch size of the script's `DataLoader`; None if that is not fixed."""
        return self._fingerprint.batch_size

    @property
    def global_batch_size(self) -> int | None:
        """The samples of a full batch on all ranks together; None if that is not fixed."""
        size = self._fingerprint.batch_size
        return None if size is None else size * self._batches_per_step

    def _wrapped_loader_length(self) -> int | None:
        """Return the length of the wrapped `DataLoader`, or None if it has none."""
        return self.length

    def _warn_about_loader(self, category: str, text: str) -> None:
        """Warn that this data loader will not resume exactly, prefixing the text with its name."""
        self.warn(category, f"{self._name} {text}")

    @abstractmethod
    def __len__(self) -> int:
        """Return the number of batches in one epoch."""

    @abstractmethod
    def _iter_batches(self, start: int) -> Iterator[tuple[Any, int]]:
        """Yield one epoch's batches, each with its number of samples summed over all ranks.

        The first `start` batches of the wrapped `DataLoader` are skipped.
        """

    @property
    def batch(self) -> int:
        """Number of batches consumed in the current epoch, including those before a resume."""
        return math.ceil(self._consumed / self._batches_per_step)

    @property
    def first_batch(self) -> int:
        """Index within the epoch of the first batch that a new loop over the loader gets.

        It is 0 except in a resumed epoch, so `enumerate(loader, loader.first_batch)` counts as an
        uninterrupted run does.
        """
        resumes = self._is_resuming and not self._passes_to_skip and torch.is_grad_enabled()
        # A prefetcher starts the pass in its constructor, before the loop reads `first_batch`.
        if self.is_iterating and self.lookahead.is_filling:
            return self._resumed_batch
        return self.batch if resumes else 0

    @property
    def length(self) -> int | None:
        """Number of batches in an epoch, or None if the loader has no length."""
        try:
            return len(self)
        except (TypeError, NotImplementedError):
            return None

    @property
    def is_exhausted(self) -> bool:
        """True if the loader is known to have yielded the last batch of this epoch."""
        length = self.length
        return length is not None and self.batch >= length

    @property
    def is_iterating(self) -> bool:
        """True while a training loop is in the middle of a pass over the loader."""
        return self._active_reader is not None

    @property
    def has_random_states(self) -> bool:
        """True if `state_dict` holds the states of generators, which may differ between ranks."""
        return bool(self.lookahead.states_to_repeat(in_use=0) or self.collate_state.has_generators)

    def begin_iteration(self) -> None:
        """Count passes anew, because a loop over `epochs` or `steps` has moved on."""
        self.end_epoch_if_abandoned()
        self.passes_in_iteration = 0
        self._passes_to_skip = 0
        self._counts_in_iteration = not self.is_iterating
        if not self._is_resuming:
            self._endless = self.is_iterating  # an open iterator outlives the loop's iterations

    def note_batch_ahead(self) -> None:
        """Check if the script has fetched one batch before its loop over `steps`.

        A resumed script does so again, so checkpoints must then count the last batch as unread.
        """
        has_fetched_one = self.is_iterating and self.batch == self._resumed_batch + 1
        self.is_read_one_step_ahead = has_fetched_one and not self.lookahead.depth

    def skip_passes(self, count: int) -> None:
        """Make the next passes yield nothing, because an earlier job has completed them."""
        self._passes_to_skip = count

    def exclude_pass_from_iteration(self) -> None:
        """Do not skip the current pass after a resume.

        Among zipped or nested loaders, this applies to all but the one that was read first.
        """
        self._counts_in_iteration = False

    def prepare_for_checkpoint(self, *, is_read_by_steps: bool) -> None:
        """End an abandoned pass, and note whether a resume must repeat the last batch.

        The batch is repeated if the training steps read other loaders inside a loop over this one.
        """
        self.end_epoch_if_abandoned()
        self._batch_in_use = self.is_iterating and not is_read_by_steps

    def _inspect_iter_call_site(self, loader: object) -> None:
        """Check how the script calls `iter(loader)`, for patterns that affect a resume.

        It warns about `itertools.cycle`, and detects a restart after `StopIteration`. It must be
        called directly by `__iter__`.
        """
        if self.on_batch_boundary is None or not torch.is_grad_enabled():
            return
        # Frame 1 is `__iter__`, and frame 2 is the code that has called it.
        self.on_iter(sys._getframe(2), loader)
        if sys.exc_info()[0] is StopIteration:
            # `except StopIteration: batches = iter(loader)` needs a batch, not an empty pass.
            self._endless = True
            self._passes_to_skip = 0
        if self._was_left_open and self._is_resuming:
            self._end_or_continue_open_pass(sys._getframe(2))

    def note_loop_end(self) -> None:
        """Record whether a resumed loop has ended without continuing the restored pass."""
        self._was_left_open = self._is_resuming and self._consumed > 0

    def _end_or_continue_open_pass(self, caller: FrameType) -> None:
        """End the pass that an earlier loop left open, unless `caller` seems to continue it.

        A new iterator begins a new pass. But a generator or a wrapper that both loops share calls
        `iter(loader)` only now, because the resumed script has skipped the first loop.
        """
        code = caller.f_code
        is_lazy = code.co_flags & inspect.CO_GENERATOR or code.co_name == "__next__"
        is_progress_bar = caller.f_globals.get("__package__") == "tqdm"
        is_retry = sys.exc_info()[0] is not None
        continues = (is_lazy and not is_progress_bar) or is_retry
        self.warn_by_name(
            "data",
            "had an open iterator when the last loop ended. hpctrain assumes that the next loop "
            f"{'continues that pass' if continues else 'begins a new pass'}. For an exact resume, "
            "delete the iterator before its loop ends, or share one iter(loader) between the loops",
        )
        if not continues:
            self._is_resuming = self._counts_in_iteration = False
            self.end_epoch_if_abandoned()

    def _iter_training_batches(self) -> Iterator[Any]:
        """Yield the next epoch's batches, except those trained on before the resumed checkpoint."""
        if self.is_finished:
            return
        if self._passes_to_skip:
            skipped_pass = self.num_passes - self._passes_to_skip
            self._announce_pass_start(skipped_pass)
            # Starts and stops alternate, so an odd position lies inside a range.
            was_peek = bisect(self._peek_ranges, skipped_pass) % 2 == 1
            self._passes_to_skip -= 1
            if not self._passes_to_skip and self.on_passes_skipped and self._is_loop_thread():
                self.on_passes_skipped()
            try:
                if was_peek:
                    # Repeat the peek, since the script needs its batch. The second restore of the
                    # checkpoint undoes the side effects.
                    yield from self._peek_batch()
            finally:
                if not self._passes_to_skip:
                    self._announce_pass_end()
            return
        if self._consumed and not self._is_resuming:  # the script has dropped that iterator
            self.is_read_one_step_ahead = False
        self.end_epoch_early()
        self._announce_pass_start(self.num_passes)
        if self._is_resuming:
            self._epochs.resume_interrupted_epoch(endless=self._endless)
        else:
            self._epochs.on_epoch_start(endless=self._endless)
        self._is_resuming = False
        self._resumed_batch = self.batch
        reader = self._active_reader = object()
        try:
            yield from self._iter_and_count_batches()
        finally:
            if self._active_reader is reader:
                self._active_reader = None
                if self._consumed:  # the loop has left the pass
                    self.lookahead.pause()
                self._announce_pass_end()

    def _announce_pass_start(self, number: int) -> None:
        if self.before_pass and threading.get_ident() == self.loop_thread:
            self.before_pass(number == 1 and self._peek_ranges[:1] == [0])

    def _announce_pass_end(self) -> None:
        # Python may close an abandoned iterator in any thread, or while it shuts down.
        if (
            self.after_pass
            and not sys.is_finalizing()
            and threading.get_ident() == self.loop_thread
        ):
            self.after_pass()

    def set_batch_callback(self, callback: Callable[[], None] | None) -> None:
        """Set the function to call before each batch, where checkpoints are taken.

        This starts the tracking of the loader; None stops it.
        """
        self.on_batch_boundary = callback
        self.lookahead.close()
        if callback is None:
            self.lookahead.rng = None

    def _peek_batch(self) -> Iterator[Any]:
        """Yield only the first batch of an epoch, without advancing the checkpointed position."""
        return (batch for batch, _ in islice(self._iter_batches(0), self._peek_size))

    def end_epoch_early(self) -> None:
        """Count the current epoch as finished, even though its iterator may still exist."""
        self._active_reader = None
        self.end_epoch_if_abandoned()

    def end_epoch_if_abandoned(self) -> None:
        """Count an epoch as finished if the training loop has left it with `break`.

        The next iteration over the loader then starts from the beginning.
        """
        if self._consumed and not self.is_iterating and not self._is_resuming:
            was_peek = self.batch <= 1 + self.lookahead.depth  # the loop got only one batch
            if was_peek:
                self._peek_size = max(self._peek_size, self.batch)
                if self._peek_ranges and self._peek_ranges[-1] == self.num_passes:
                    self._peek_ranges.pop()  # this peek extends the last range
                else:
                    self._peek_ranges.append(self.num_passes)
                self._peek_ranges.append(self.num_passes + 1)
            self.lookahead.close()
            self._advance_epoch_counter()

    def _iter_and_count_batches(self) -> Iterator[Any]:
        """Yield the remaining batches of this epoch, counting the batches and their samples.

        The batch callback, which may take a checkpoint, runs before each of them.
        """
        batches = self._iter_batches(self._consumed)
        is_first = True
        lookahead = self.lookahead
        is_repeated = False
        lookahead.begin_pass()
        while True:
            lookahead.pause()
            # The callback precedes the fetch, so that a checkpoint holds the position and the RNG
            # state from which this batch is drawn. While a resumed wrapper refetches its batches,
            # the callback runs only once, and that call also covers the first new batch.
            if self.on_batch_boundary is not None and not is_repeated and self._is_loop_thread():
                self.on_batch_boundary()
                if is_first:
                    self.on_first_batch(sys._getframe())
            if is_first:
                self.collate_state.begin_pass()
            is_first = False
            is_repeated = lookahead.before_fetch()
            item = next(batches, None)
            if self.on_fetched is not None and threading.get_ident() == self.loop_thread:
                self.on_fetched(item is not None)
            if item is None:
                break
            batch, samples = item
            # The batch is counted before it is yielded, since the loop may never come back.
            self._consumed += self._batches_per_step
            if not is_repeated:
                self.batches += 1
                self.samples += samples
            self.last_batch_samples = samples
            lookahead.after_fetch(batch)
            yield batch
        lookahead.end_pass()
        self._advance_epoch_counter()

    def _is_loop_thread(self) -> bool:
        """Return True in the thread of the training loop; warn in any other."""
        if threading.get_ident() == self.loop_thread:
            return True
        self.lookahead.close()
        self.warn_by_name(
            "data",
            "is read by a background thread, so hpctrain cannot tell which batches were trained "
            "on. A loop over track.epochs saves and stops only between epochs, and one over "
            "track.steps loses the fetched batches at a resume. Read the DataLoader in the loop's "
            "own thread, and let its num_workers load ahead",
        )
        return False

    def _advance_epoch_counter(self) -> None:
        """Count the current epoch as completed, and reset the batch position to 0."""
        self.num_passes = self.num_passes + 1
        self._consumed = 0
        if self._counts_in_iteration:
            self.passes_in_iteration += 1
        else:
            self._endless = True
        self._counts_in_iteration = True
        self._pass_start = None
        self._fingerprint.reset_sample_order()
        self.collate_state.end_pass()

    def state_dict(self) -> dict[str, Any]:
        """Return the data loader's position (epoch and batch) for a checkpoint."""
        held = self.num_prefetched + self.lookahead.num_held + self.is_read_one_step_ahead
        in_use = 1 if self._batch_in_use else 0
        untrained = (in_use + held) * self._batches_per_step
        is_inside_pass = self.is_iterating or self._is_resuming
        taken = max(self._consumed - untrained, 0)  # batches trained on in this pass
        state = {
            "passes": self.num_passes,
            "done": self.passes_in_iteration,  # passes of the current `epochs` or `steps` iteration
            "taken": taken,
            "looks": self._peek_ranges,  # stored keys call a peek a "look"
            "batches": self.batches,
            "samples": self.samples,
            "fingerprint": self._fingerprint.state(),
            "epochs": self._epochs.current_epochs if is_inside_pass else {},
            "endless": self._endless,
        }
        if ahead := self.lookahead.states_to_repeat(in_use):
            state["ahead"] = ahead
        if self._peek_size > 1:
            state["look size"] = self._peek_size
        return state | self.collate_state.checkpoint_entries(taken // self._batches_per_step)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the data loader's position, so that it continues at the saved batch."""
        self.restored_state = state
        self.num_passes = state["passes"]
        self.passes_in_iteration = state["done"]
        self._peek_ranges = state["looks"]
        self._peek_size = state.get("look size", 1)
        self.batches = state["batches"]
        self.samples = state["samples"]
        self._consumed = state["taken"]
        self._is_resuming = True
        self._endless = state.get("endless", False)
        self._epochs.restore_saved_epochs(state.get("epochs", {}))

    def resume_at(self, batch: int) -> None:
        """Make the restored epoch continue after this number of batches."""
        self._consumed = batch * self._batches_per_step

    def _adapt_to_changed_sizes(self, state: dict[str, Any]) -> None:
        """Warn if the batch size or dataset length differs from the checkpoint's.

        If the batch size has changed, the saved position in the epoch is converted to the new one.
        """
        if "fingerprint" in state:  # an optional entry
            saved = state["fingerprint"]
            self._consumed = self._fingerprint.batches_to_skip_on_resume(saved, self._consumed)
            if saved["ranks"] == self._fingerprint.ranks:  # each rank has its own random states
                self.lookahead.repeat(state.get("ahead", []))
                self.collate_state.load(state, self.batch)
