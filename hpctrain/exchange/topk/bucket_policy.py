"""Decides for each bucket and step how many elements top-k sends, or that the bucket is dense.

It also measures the network's latency and bandwidth for density tuning.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Generator, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.compress.error_feedback_gpu import AnyFeedback
from hpctrain.compress.sparse_codec import Coding
from hpctrain.exchange.topk.compression_groups import KINDS, Parties, Shards, warmup_of
from hpctrain.exchange.topk.dense_fallback import Switch
from hpctrain.exchange.topk.density_cost import Compressor, SecondCost
from hpctrain.exchange.topk.density_schedule import TunedDensity
from hpctrain.state import Counter
from hpctrain.transport.communicator import Communicator, Handle

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings

_REPEATS = 5
_LARGE = 1 << 17


def second_cost(
    comm: Communicator, kind: str, coding: Coding, compute_s: float = 0.0
) -> SecondCost:
    """Measure the network, and model a step's seconds by its payload. Collective.

    The result is identical on all ranks.

    Args:
        comm: One rank per compression group; it runs a few all-gathers of 128 KiB per rank.
        kind: The sparse collective, which determines how often each payload bit is sent.
        coding: The wire format of the elements.
        compute_s: Step time that communication does not overlap; the maximum over ranks is used.
    """
    if comm.size == 1:
        return SecondCost(0.0, 0.0, compute_s)
    small, large = (_median_s(comm, nbytes) for nbytes in (8, _LARGE))
    timings = np.array([small, max(large - small, 0.0), compute_s])
    comm.allreduce(timings, "max")
    latency_s, large_s, compute_s = timings.tolist()
    per_byte_s = large_s / (_LARGE * (comm.size - 1))
    fan_out = KINDS[kind].sent_bytes(comm.size, coding, 1000) / (1000 * coding.entry_bytes())
    return SecondCost(latency_s, per_byte_s * fan_out / 8, compute_s)


def _median_s(comm: Communicator, nbytes: int) -> float:
    """Return the median seconds of an all-gather of `nbytes` per rank. Collective."""
    send, recv = np.zeros(nbytes, np.uint8), np.zeros(nbytes * comm.size, np.uint8)
    seconds = []
    for _ in range(_REPEATS):
        comm.barrier()
        began = time.perf_counter()
        comm.iallgather(send, recv).wait()
        seconds.append(time.perf_counter() - began)
    return statistics.median(seconds)


_SAMPLE = 1 << 16
_TIMED_STEPS = 5


class BucketChoice:
    """Chooses k, and sparse or dense communication, for each bucket at each step.

    The choices are identical on all ranks. Construction is collective.

    Args:
        config: The [exchange] section.
        shards: The gradient shards, whose k this object sets.
        groups: The compression groups.
        comm: All ranks; no other object may use this communicator.
    """

    def __init__(
        self, config: TopkSettings, shards: Shards, groups: Parties, comm: Communicator
    ) -> None:
        self._always = [shards_[0].sparse is None for shards_ in shards.by_bucket]
        self.whole = list(self._always)
        """For each bucket, True if it is all-reduced densely in this step."""
        self._counts = Counts(config, shards, groups)
        self._switch: Switch | None = None
        if not all(self._always):
            self._switch = config.make_switch(len(self._always), comm)
        self._step, self._warmup_steps = 0, config.warmup_steps
        self._began = time.perf_counter()

    @property
    def measures(self) -> bool:
        """True if this step's buckets run sequentially, so that each can be timed."""
        return self._switch is not None and self._switch.measures

    @property
    def sums_in_gradients(self) -> bool:
        """True if this step leaves dense sums in the memory that the next backward overwrites."""
        return self.whole != self._always

    def begin(self, step: int) -> None:
        """Set each bucket's k and its sparse or dense mode for this step. Local."""
        self._step = step
        warming = self._counts.begin(step)
        modes = self._switch.whole if self._switch else [False] * len(self._always)
        self.whole = [warming or any(flags) for flags in zip(self._always, modes, strict=True)]

    def wanted(self, feedback: AnyFeedback) -> Generator[Handle, None, int]:
        """Return the k that this group proposes for a shard, yielding GPU handles. Local."""
        return self._counts.wanted(feedback)

    def learn(
        self,
        proposed_k: np.ndarray,
        exposed_s: float,
        exchange_s: Mapping[int, float],
        apply_s: Sequence[float],
    ) -> None:
        """Update k and the sparse or dense modes from the step that just ended. Collective.

        Args:
            proposed_k: (buckets, shards); the groups' mean proposals, identical on all ranks.
            exposed_s: Seconds that the step waited for the exchange.
            exchange_s: Communication seconds by bucket, if the step was timed.
            apply_s: Seconds spent on applying each bucket.
        """
        now = time.perf_counter()
        step_s = now - self._began
        self._counts.learn(proposed_k, step_s - exposed_s)
        if self._switch and self._step >= self._warmup_steps:  # time only the final density
            bucket_s = [exchange_s.get(bucket, 0.0) for bucket in range(len(apply_s))]
            self._switch.learn(step_s, bucket_s, apply_s)
        self._began = now

    def tally(self) -> dict[str, float]:
        """Return the fraction of the training time spent on re-timing the other mode. Local."""
        if self._switch is None or not self._switch.total_s:
            return {}
        return {"retry_share": self._switch.retry_s / self._switch.total_s}

    def counters(self) -> dict[str, Counter]:
        """Return the tuned k and the sparse or dense modes for a checkpoint. Local."""
        return self._counts.counters() | (self._switch.counters() if self._switch else {})

    def undo(self, counters: Mapping[str, Counter]) -> None:
        """Restore the tuned k from a snapshot, but keep the measured timings. Local."""
        self._counts.load_counters(counters)

    def load_counters(self, counters: Mapping[str, Counter]) -> None:
        """Restore the tuned k and the sparse or dense modes from a checkpoint. Local."""
        self._counts.load_counters(counters)
        if self._switch:
            self._switch.load_counters(counters)


class Counts:
    """Sets every shard's k from the density, its warm-up, or the tuner's proposals.

    Only all-reduced values are used, so the result is identical on all ranks.

    Args:
        config: The [exchange] section.
        shards: All gradient shards.
        groups: The compression groups.
    """

    def __init__(self, config: TopkSettings, shards: Shards, groups: Parties) -> None:
        self._config, self._shards, self._parties = config, shards, groups
        self._warmup = warmup_of(config, shards.kind, groups.count)
        self._compute_s: list[float] = []
        self._tuned: TunedDensity | None = None
        if config.tune is not None and config.tune.cost != "seconds":
            self._tuned = self._make_tuned(0.0)
        self._follows = False
        """True if the shards' k come from the tuner instead of a fixed density."""
        self._density: float | None = None
        """The density from which the current k were computed; None if they are tuned."""

    def begin(self, step: int) -> bool:
        """Set each shard's k for this step; return True if the entire step is dense. Local."""
        if step < self._config.warmup_steps:
            density = self._warmup.density_at(step)
            if density == 1.0:
                return True
        elif self._config.sends_all:
            return True
        elif self._follows:
            return False
        else:
            density = self._config.density
        if density != self._density:
            self._density = density
            for shards in self._shards.by_bucket:
                for shard in shards:
                    shard.set_count(self._config.count(shard.plan.n, density))
        return False

    def wanted(self, feedback: AnyFeedback) -> Generator[Handle, None, int]:
        """Return the tuner's k for a shard from a sample of it; 0 without tuning. Local."""
        if self._tuned is None:
            return 0
        region = slice(None, None, max(1, feedback.n // _SAMPLE))
        yield from feedback.ask_sample(region)
        return self._tuned.propose(np.abs(feedback.sample(region)), feedback.n)

    def learn(self, proposed_k: np.ndarray, compute_s: float) -> None:
        """Use the groups' mean proposals as the k of the next step.

        Collective in the one step that measures the network, otherwise local.

        Args:
            proposed_k: (buckets, shards).
            compute_s: Seconds of the step outside the exchange.
        """
        if self._config.tune is None:
            return
        if self._tuned is None:
            self._compute_s.append(compute_s)
            if len(self._compute_s) == _TIMED_STEPS:
                self._tuned = self._make_tuned(statistics.median(self._compute_s))
            return
        for shards, means in zip(self._shards.by_bucket, proposed_k, strict=True):
            for shard, mean in zip(shards, means, strict=True):
                if mean > 0:
                    shard.set_count(min(shard.plan.count, max(1, round(mean))))
                    self._follows, self._density = True, None

    def counters(self) -> dict[str, Counter]:
        """Return the shards' tuned k as a string for a checkpoint; empty if not tuned. Local."""
        if not self._follows:
            return {}
        rows = (",".join(str(s.count) for s in shards) for shards in self._shards.by_bucket)
        return {"counts": ";".join(rows)}

    def load_counters(self, counters: Mapping[str, Counter]) -> None:
        """Restore the tuned k from a checkpoint, if it has them for as many shards. Local."""
        self._follows, self._density = False, None
        text = str(counters.get("counts", ""))
        rows = [row.split(",") for row in text.split(";")]
        by_bucket = self._shards.by_bucket
        if [len(row) for row in rows] == [len(shards) for shards in by_bucket] and text:
            for shards, row in zip(by_bucket, rows, strict=True):
                for shard, count in zip(shards, row, strict=True):
                    shard.set_count(min(int(count), shard.plan.count))
            self._follows = True

    def _make_tuned(self, compute_s: float) -> TunedDensity:
        """Create the density tuner. Collective if the cost is "seconds", which is measured."""
        config, tune = self._config, self._config.tune
        assert tune is not None
        seconds = SecondCost(0.0, 0.0)
        if tune.cost == "seconds":
            comm = self._parties.phases[0]
            seconds = second_cost(comm, self._shards.kind, config.coding, compute_s)
        compressor: Compressor = "sign" if config.values == "sign" else "top"
        index_bits = 8 * config.coding.index_bytes
        value_bits = 32 if compressor == "sign" else config.coding.value_bits
        cost = tune.cost_of(seconds)
        return TunedDensity(cost, tune.lowest, tune.highest, compressor, index_bits, value_bits)
