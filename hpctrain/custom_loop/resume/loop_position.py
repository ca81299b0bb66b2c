"""The step, sample and epoch that a script's training loop has reached."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from operator import attrgetter

from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.resume.loop_counters import ResumableLoopCounters

_MAX_LEAD_LOADER_IDLE_BATCHES = 100
"""Number of batches from other loaders after which a checkpoint stops waiting for the lead loader.
"""
# A step reads these counters often, and a generator expression would take twice as long.
_BATCHES: Callable[[PositionTrackingLoader], int] = attrgetter("batches")
_SAMPLES: Callable[[PositionTrackingLoader], int] = attrgetter("samples")


class LoopPosition:
    """Derives the progress of training from the tracked loaders and loops. All methods are local.

    Args:
        loaders: The tracked loaders, by name.
    """

    progress = 0.0
    done = False
    """Placeholders for the progress protocol: only the script knows when training ends."""

    def __init__(self, loaders: Mapping[str, PositionTrackingLoader]) -> None:
        self.loaders = loaders
        self.loops = ResumableLoopCounters(loaders.values())
        self.counts_epochs = False
        """True if the outermost loop iterates over `epochs`."""
        self.has_known_end = False
        """True if a framework will end the training, which then needs no `epochs` or `steps`."""
        self._active_loaders: list[PositionTrackingLoader] = []
        """Loaders that are being iterated at the same time; the first one is the lead loader."""
        self._batches_since_lead = 0
        """Number of batches that other loaders have yielded since the lead loader's last batch."""

    @property
    def step(self) -> int:
        """The global step: the number of batches trained on, including those before a resume.

        If no data loader is checkpointed, loop iterations are counted instead.
        """
        if not self.loaders:
            return self.loops.n_iterations
        return sum(map(_BATCHES, self.loaders.values()), self.loops.n_idle_epochs)

    @property
    def samples(self) -> int:
        """The number of samples trained on by all ranks, including those before a resume."""
        return sum(map(_SAMPLES, self.loaders.values()))

    @property
    def epoch(self) -> float:
        """The number of epochs trained so far, as a fraction, in the first data loader.

        Without a loader it is the index of the `epochs` loop, or 0 if there is none.
        """
        loader = next(iter(self.loaders.values()), None)
        if loader is None:
            return float(self.loops.first_loop_index) if self.counts_epochs else 0.0
        length = loader.length
        return loader.num_passes + (loader.batch / length if length else 0.0)

    @property
    def resume_point(self) -> object:
        """The epoch, step and data loader counters at which training would resume from here."""
        loaders = [(loader.num_passes, loader.batches) for loader in self.loaders.values()]
        return self.loops.record(), loaders

    def has_read_last_batch(self, loader: PositionTrackingLoader) -> bool:
        """Return True if this is the first loader, and it has ended the last epoch."""
        is_last_epoch = self.counts_epochs and self.loops.is_last_iteration
        return is_last_epoch and loader is next(iter(self.loaders.values())) and loader.is_exhausted

    def next_batch_is_last(self, loader: PositionTrackingLoader | None) -> bool:
        """Return True before the last batch of `epochs`, or the last iteration of `steps`.

        `loader` is the loader that is about to yield, or None at the start of an iteration.
        """
        if not self.loops.is_last_iteration:
            return False
        if loader is None:
            return not self.counts_epochs
        is_first = loader is next(iter(self.loaders.values()))
        next_trained = loader.batch + 1 - loader.lookahead.depth
        return self.counts_epochs and is_first and next_trained == loader.length

    def knows_held_batches(self) -> bool:
        """Return True if the number of prefetched batches is known for every loader."""
        return all(loader.lookahead.allows_checkpoint() for loader in self.loaders.values())

    def note_batch_request(self, loader: PositionTrackingLoader) -> None:
        """Record that the script asks a loader for a batch, and find the lead loader.

        Among zipped or nested loaders, the lead loader is the one that was read first.
        """
        active = [other for other in self._active_loaders if other.is_iterating or other is loader]
        if loader not in active:
            active.append(loader)
        if active[0] is loader:
            self._batches_since_lead = 0
        else:
            self._batches_since_lead += 1
            loader.exclude_pass_from_iteration()
        if self._batches_since_lead > _MAX_LEAD_LOADER_IDLE_BATCHES:
            active = [loader]
        self._active_loaders = active

    def is_lead(self, loader: PositionTrackingLoader) -> bool:
        """Return True for the loader whose batches begin the training steps."""
        return self._active_loaders[0] is loader

    def prepare_loaders_for_checkpoint(self) -> None:
        """Tell each loader that its position is about to be saved."""
        for loader in self.loaders.values():
            loader.prepare_for_checkpoint(is_read_by_steps=loader in self._active_loaders)
