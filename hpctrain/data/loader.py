"""Batches made ahead of time by one background thread."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import torch

from hpctrain.data.device_prefetch import Sent, ToDevice
from hpctrain.data.nested_batch import Nested, Part, tensors_of
from hpctrain.data.sampler import Position, SampleOrder, Step
from hpctrain.data.spec import Samples, StoredSamples
from hpctrain.state import State, shard_bounds


@dataclass
class MicroBatches:
    """A rank's share of a step, a part at a time. Iterating is local.

    Parts are as equal as they can be: a last one with the rest could be a single sample, which
    batch normalisation cannot take.

    On a GPU the share stays in pinned host memory. The first part is on its way while the step
    before is taken, and each other one when the part before it is: what lies on the device grows
    neither with the share nor with the batches that are made ahead.
    """

    inputs: Part
    """(B, ...) of all parts."""
    targets: Part
    """(B, ...)."""
    size: int
    """Most samples of a part."""
    way: ToDevice | None = None
    """To the GPU; None = the parts stay where they are."""
    first: Sent | None = None
    """The first part, on its way."""

    def __len__(self) -> int:
        return -(-len(self.targets) // self.size)

    def __iter__(self) -> Iterator[tuple[Part, Part]]:
        if self.way is None:
            yield from map(self._part, range(len(self)))
            return
        before = self.begun()
        for at in range(1, len(self)):
            following = self.way.send(*self._part(at))
            yield before.arrive()
            before = following
        yield before.arrive()

    def begun(self) -> Sent:
        """The first part, on its way to the GPU from now on at the latest. Local."""
        if self.first is None:
            assert self.way is not None
            self.first = self.way.send(*self._part(0))
        return self.first

    def _part(self, at: int) -> tuple[Part, Part]:
        cut = slice(*shard_bounds(len(self.targets), at, len(self)))
        return self.inputs[cut], self.targets[cut]

    def finite(self) -> bool:
        """Whether no sample holds inf or NaN. Local."""
        return all(
            bool(tensor.isfinite().all())
            for part in (self.inputs, self.targets)
            for tensor in tensors_of(part.tree if isinstance(part, Nested) else part)
        )

    def halved(self) -> MicroBatches:
        """The same samples in two parts. Local."""
        return replace(self, size=-(-len(self.targets) // 2), first=None)


@dataclass(frozen=True)
class Batch:
    """One rank's share of a step, cut into micro-batches."""

    epoch: int
    batch_global: int
    """True number of samples over all ranks."""
    batch_replica: int
    """The same over the ranks of this rank's replica; may be 0."""
    batch_local: int
    """Samples on this rank; may be 0."""
    micro_batches: MicroBatches | tuple[()]
    """(inputs, targets) of at most micro_batch samples each; empty when batch_local is 0."""
    starts_epoch: bool
    scale: float = 1.0
    """Of each sample's loss, where samples count differently: see `loop.weigh`."""


Key = TypeVar("Key")
Made = TypeVar("Made")


def ahead(make: Callable[[Key], Made], keys: Sequence[Key], processes: int) -> Iterator[Made]:
    """`make` of each key, in order; some are made ahead where processes do the work. Local."""
    if not processes:
        yield from map(make, keys)
        return
    with ThreadPoolExecutor(processes) as threads:
        waiting = deque(threads.submit(make, key) for key in keys[: 2 * processes])
        for key in [*keys[2 * processes :], *[None] * len(waiting)]:
            found = waiting.popleft().result()
            if key is not None:
                waiting.append(threads.submit(make, key))
            yield found


class Loader:
    """Serves the steps of an order as tensors. Every method is local.

    It predicts that the next steps ask for the same batch_global; if they do not, what was made
    ahead is thrown away and no sample is skipped. The thread touches neither the communicator nor a
    global random generator.

    Args:
        samples: the training set.
        order: the sample order; the loader moves it.
        micro_batch: most samples in one micro-batch; None = all of the rank's share.
        prefetch: batches to make ahead; 0 = none, and no thread.
        device: where tensors go. For CUDA the thread pins them.
        processes: that read samples: as many batches are made at a time, and twice as many ahead.
    """

    def __init__(
        self,
        samples: Samples,
        order: SampleOrder,
        micro_batch: int | None = None,
        prefetch: int = 1,
        device: torch.device | None = None,
        processes: int = 0,
    ) -> None:
        self._order, self._micro_batch = order, micro_batch
        self._depth = prefetch = max(prefetch, 2 * processes)
        self._take = samples.batch
        self._way: ToDevice | None = None
        if device is not None and device.type == "cuda":
            expand = None
            if isinstance(samples, StoredSamples):
                self._take, expand = samples.stored, samples.expand
            self._way = ToDevice(device, expand)
        self._thread = (
            ThreadPoolExecutor(max(1, processes), "hpctrain-loader") if prefetch else None
        )
        self._ahead: deque[tuple[Step, Future[Batch]]] = deque()
        self._next: Step | None = None
        """Whose first part is to be on its way to a GPU; no other one takes room there."""

    @property
    def samples_seen(self) -> int:
        """Samples served since the start, over all ranks and epochs."""
        return self._order.samples_seen

    def samples_in(self, steps: int, batch_global: int) -> int:
        """As `SampleOrder.samples_in`."""
        return self._order.samples_in(steps, batch_global)

    @property
    def never_single(self) -> bool:
        """As `SampleOrder.never_single`."""
        return self._order.never_single

    def require_company(self, batch_global: int) -> None:
        """As `SampleOrder.require_company`."""
        self._order.require_company(batch_global)

    def next(self, batch_global: int, samples_left: int | None = None) -> Batch:
        """This rank's share of the next step. Blocks only as long as the batch is not ready.

        Args:
            batch_global: Samples to take over all ranks; fewer come at the end of an epoch.
            samples_left: Take no more than these, over all ranks.

        Raises:
            ConfigError: batch_global or samples_left is below 1.
            Exception: whatever reading the samples raised, unchanged; the order has not moved.
        """
        step = self._next = self._order.plan(self._order.position, batch_global, samples_left)
        if self._thread is None:
            batch = self._make(step)
        else:
            if not self._ahead or self._ahead[0][0] != step:
                self._discard()
                self._ahead.append((step, self._thread.submit(self._make, step)))
            self._predict(batch_global, samples_left)
            batch = self._ahead.popleft()[1].result()
            self._send_next()
        self._order.position = step.after
        return batch

    def state(self) -> State:
        """The order as served so far, not as made ahead. Local."""
        return self._order.state()

    def load_state(self, state: State) -> None:
        """Go to where another run's order stood. Local.

        Raises:
            ConfigError: as `SampleOrder.load_state`.
        """
        self._discard()
        self._order.load_state(state)

    def close(self) -> None:
        """Join the thread. May be called twice."""
        self._discard()
        if self._thread is not None:
            self._thread.shutdown(wait=True)

    def __enter__(self) -> Loader:
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    def _predict(self, batch_global: int, samples_left: int | None) -> None:
        """Have the thread make the steps after those under way, as many as `prefetch`."""
        assert self._thread is not None
        for step, _ in self._ahead:
            if samples_left is not None:
                samples_left -= step.batch_global
        while len(self._ahead) <= self._depth and (samples_left is None or samples_left > 0):
            at: Position = self._ahead[-1][0].after
            step = self._order.plan(at, batch_global, samples_left)
            self._ahead.append((step, self._thread.submit(self._make, step)))
            if samples_left is not None:
                samples_left -= step.batch_global

    def _send_next(self) -> None:
        """On a GPU. What is not made yet is sent by the thread when it is."""
        if self._way is not None and self._ahead:
            self._next, made = self._ahead[0]
            if made.done() and not made.exception() and (parts := made.result().micro_batches):
                parts.begun()

    def _discard(self) -> None:
        for _, future in self._ahead:
            future.cancel()  # one that already runs ends by itself before the next one starts
        self._ahead.clear()

    def _make(self, step: Step) -> Batch:
        if self._way is not None:
            self._way.enter()
        mine = self._order.slice(step)
        count = len(mine.indices)
        micro_batches: MicroBatches | tuple[()] = ()
        if count:
            inputs, targets = self._take(mine.indices, mine.epoch)
            if self._way is not None:
                inputs, targets = inputs.pin_memory(), targets.pin_memory()
            size = min(self._micro_batch or count, count)
            if self._order.never_single and -(-count // size) > count // 2:
                size = min(3, count)
            micro_batches = MicroBatches(inputs, targets, size, self._way)
            if self._way is not None and step == self._next:
                micro_batches.begun()
        return Batch(
            mine.epoch,
            mine.batch_global,
            mine.batch_replica,
            count,
            micro_batches,
            mine.starts_epoch,
        )
