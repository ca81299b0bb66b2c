"""What each bucket does at a step: how many entries it sends, or that all of it is summed.

Measures what a message costs here: latency, and seconds per byte sent.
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
    """Collective. Seconds of a step by the bits of its payload, equal on all ranks.

    Args:
        comm: The parties; some all-gathers of 128 KiB per party go over it.
        kind: The sparse exchange, which decides how often a bit of payload is sent.
        coding: How entries travel.
        compute_s: Time of a step that communication does not hide; the largest of all ranks counts.
    """
    if comm.size == 1:
        return SecondCost(0.0, 0.0, compute_s)
    small, large = (_median_s(comm, nbytes) for nbytes in (8, _LARGE))
    found = np.array([small, max(large - small, 0.0), compute_s])
    comm.allreduce(found, "max")
    latency_s, large_s, compute_s = found.tolist()
    per_byte_s = large_s / (_LARGE * (comm.size - 1))
    sent_per_payload_byte = KINDS[kind].sent_bytes(comm.size, coding, 1000) / (
        1000 * coding.entry_bytes()
    )
    return SecondCost(latency_s, per_byte_s * sent_per_payload_byte / 8, compute_s)


def _median_s(comm: Communicator, nbytes: int) -> float:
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
    """The choices of a run. Collective to make; equal on all ranks at every step.

    Args:
        config: The [exchange] table.
        shards: Their counts are set here.
        parties: Who compresses.
        comm: All ranks, for this object alone.
    """

    def __init__(
        self, config: TopkSettings, shards: Shards, parties: Parties, comm: Communicator
    ) -> None:
        self._always = [shards_[0].sparse is None for shards_ in shards.by_bucket]
        self.whole = list(self._always)
        """Which buckets are summed whole at this step."""
        self._counts = Counts(config, shards, parties)
        self._switch: Switch | None = None
        if not all(self._always):
            self._switch = config.make_switch(len(self._always), comm)
        self._step, self._warmup_steps = 0, config.warmup_steps
        self._began = time.perf_counter()

    @property
    def measures(self) -> bool:
        """Whether this step's buckets go one after another, to be timed."""
        return self._switch is not None and self._switch.measures

    @property
    def sums_in_gradients(self) -> bool:
        """Whether this step's sums lie where the next backward writes."""
        return self.whole != self._always

    def begin(self, step: int) -> None:
        """Decide a step. Local."""
        self._step = step
        warming = self._counts.begin(step)
        modes = self._switch.whole if self._switch else [False] * len(self._always)
        self.whole = [
            always or warming or chosen for always, chosen in zip(self._always, modes, strict=True)
        ]

    def wanted(self, feedback: AnyFeedback) -> Generator[Handle, None, int]:
        """How many entries this party would like to send of a shard. Local."""
        return self._counts.wanted(feedback)

    def learn(
        self,
        wanted: np.ndarray,
        exposed_s: float,
        exchange_s: Mapping[int, float],
        apply_s: Sequence[float],
    ) -> None:
        """Collective. Learn from the step that ended.

        Args:
            wanted: (buckets, places), agreed.
            exposed_s: What the step waited for the exchange.
            exchange_s: Seconds by bucket, where `measures`.
            apply_s: Seconds per bucket.
        """
        now = time.perf_counter()
        step_s = now - self._began
        self._counts.learn(wanted, step_s - exposed_s)
        if self._switch and self._step >= self._warmup_steps:  # it times the density that stays
            of_bucket = [exchange_s.get(bucket, 0.0) for bucket in range(len(apply_s))]
            self._switch.learn(step_s, of_bucket, apply_s)
        self._began = now

    def tally(self) -> dict[str, float]:
        """Share of the steps' time that retries took. Local."""
        if self._switch is None or not self._switch.total_s:
            return {}
        return {"retry_share": self._switch.retry_s / self._switch.total_s}

    def counters(self) -> dict[str, Counter]:
        """What a checkpoint keeps. Local."""
        return self._counts.counters() | (self._switch.counters() if self._switch else {})

    def undo(self, counters: Mapping[str, Counter]) -> None:
        """Go back to the counts that were taken from gradients; measured times stay. Local."""
        self._counts.load_counters(counters)

    def load_counters(self, counters: Mapping[str, Counter]) -> None:
        """Take stored choices. Local."""
        self._counts.load_counters(counters)
        if self._switch:
            self._switch.load_counters(counters)


class Counts:
    """Sets the counts of all shards, equal on all ranks, since agreed numbers decide.

    Args:
        config: The [exchange] table.
        shards: All shards.
        parties: Who compresses.
    """

    def __init__(self, config: TopkSettings, shards: Shards, parties: Parties) -> None:
        self._config, self._shards, self._parties = config, shards, parties
        self._warmup = warmup_of(config, shards.kind, parties.count)
        self._sends_all = config.sends_all
        self._compute_s: list[float] = []
        self._tuned: TunedDensity | None = None
        if config.tune is not None and config.tune.cost != "seconds":
            self._tuned = self._make_tuned(0.0)
        self._follows = False
        """Whether the counts are those that the gradients asked for."""
        self._density: float | None = None
        """Of which the counts are, where they are of one."""

    def begin(self, step: int) -> bool:
        """Set the counts of a step. Whether everything is summed at this step. Local."""
        if step < self._config.warmup_steps:
            density = self._warmup.density_at(step)
            if density == 1.0:
                return True
        elif self._sends_all:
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
        """How many entries this party would like to send of a shard. Local."""
        if self._tuned is None:
            return 0
        where = slice(None, None, max(1, feedback.n // _SAMPLE))
        yield from feedback.ask_sample(where)
        return self._tuned.propose(np.abs(feedback.sample(where)), feedback.n)

    def learn(self, wanted: np.ndarray, compute_s: float) -> None:
        """Take over what the parties wanted on average, for the next step. Local, or collective.

        Args:
            wanted: (buckets, places).
            compute_s: Seconds of the step outside the exchange.
        """
        if self._config.tune is None:
            return
        if self._tuned is None:
            self._compute_s.append(compute_s)
            if len(self._compute_s) == _TIMED_STEPS:
                self._tuned = self._make_tuned(statistics.median(self._compute_s))
            return
        for shards, means in zip(self._shards.by_bucket, wanted, strict=True):
            for shard, mean in zip(shards, means, strict=True):
                if mean > 0:
                    shard.set_count(min(shard.plan.count, max(1, round(mean))))
                    self._follows, self._density = True, None

    def counters(self) -> dict[str, Counter]:
        """Counts that follow the gradient, as text. Local."""
        if not self._follows:
            return {}
        rows = (",".join(str(s.count) for s in shards) for shards in self._shards.by_bucket)
        return {"counts": ";".join(rows)}

    def load_counters(self, counters: Mapping[str, Counter]) -> None:
        """Take stored counts, if there are any and of as many shards. Local."""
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
        """Collective where seconds count: they are measured."""
        config, tune = self._config, self._config.tune
        assert tune is not None
        seconds = SecondCost(0.0, 0.0)
        if tune.cost == "seconds":
            across = self._parties.phases[0]
            seconds = second_cost(across, self._shards.kind, config.coding, compute_s)
        compressor: Compressor = "sign" if config.values == "sign" else "top"
        return TunedDensity(
            tune.cost_of(seconds),
            tune.lowest,
            tune.highest,
            compressor,
            index_bits=8 * config.coding.index_bytes,
            value_bits=32 if compressor == "sign" else config.coding.value_bits,
        )
