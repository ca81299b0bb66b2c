"""Decides for each bucket and step how many elements top-k sends, or that the bucket is dense."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Protocol

import numpy as np

from hpctrain.compress.topk.error_feedback import ErrorFeedback
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.config import Auto, TopkSettings
from hpctrain.exchange.topk.dense_fallback import DenseAllreduceFallback
from hpctrain.exchange.topk.gradient_shards import BucketMode, GradientShards
from hpctrain.state import Counter
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.pinned_memory import download

_MAX_SAMPLES = 1 << 16
"""About how many elements of a large shard the density tuner looks at."""
_TIMED_STEPS = 5
"""Number of steps that measure the compute time, before tuning for seconds begins."""


class CountTuner(Protocol):
    """The tuner of [exchange.tune]."""

    def propose_topk_count(self, sample_magnitudes: np.ndarray, n: int) -> int:
        """Return how many of n elements to send, given a sample of their magnitudes. Local."""


TunerFactory = Callable[[TopkSettings, GradientShards, float], CountTuner]
"""Creates the tuner, given a step's seconds of computation. Collective if the cost is "seconds"."""


class SparseOrDenseSelector:
    """Decides at each step whether a gradient bucket is sent with top-k or all-reduced densely.

    It also sets k, the number of elements that top-k sends.

    The choices are identical on all ranks. Construction is collective.

    Args:
        config: The [exchange] section.
        shards: The gradient shards, whose k this object sets.
        build_tuner: Required with `config.tune`.
    """

    def __init__(
        self, config: TopkSettings, shards: GradientShards, build_tuner: TunerFactory | None
    ) -> None:
        self._shards = shards
        self._always_dense = [not bucket[0].layout.max_k for bucket in shards.by_bucket]
        self.is_dense = list(self._always_dense)
        """True for each bucket that is all-reduced densely in this step."""
        self.is_in_start = False
        self.counts = TopkCountScheduler(shards, build_tuner)
        self._fallback: DenseAllreduceFallback | None = None
        """With kind = "auto", finds the buckets for which a dense all-reduce is faster."""
        if isinstance(config, Auto) and not all(self._always_dense):
            self._fallback = DenseAllreduceFallback(
                config.hysteresis,
                config.retry_share,
                len(self._always_dense),
                shards.senders.world_comm,
            )
        self._warmup_steps = config.warmup_steps
        self._step = 0
        self._step_start = time.perf_counter()

    @property
    def is_timing_buckets(self) -> bool:
        """True if this step runs its buckets one by one, to compare top-k with dense sums."""
        return self._fallback is not None and self._fallback.is_timing

    @property
    def sums_use_gradient_memory(self) -> bool:
        """True if this step's dense all-reduce results lie in the shared gradient memory.

        The next backward pass overwrites that memory, so the node's ranks must synchronize first.
        """
        # Only a bucket that is usually sparse, but dense in this step, puts its sum there.
        return self.is_dense != self._always_dense

    def mode(self, bucket: int) -> BucketMode:
        """Return how this step sums a bucket. Small parameters are never rounded."""
        if not self.is_dense[bucket]:
            return "sparse"
        is_quantized = self.is_in_start and self._shards.config.quantizes_dense_steps
        return "quantized" if is_quantized and not self._always_dense[bucket] else "dense"

    def choose_k_and_modes(self, step: int, *, is_in_start: bool) -> None:
        """Decide for each bucket whether this step uses top-k, and with which k. Local."""
        self._step = step
        self.is_in_start = is_in_start
        if is_in_start or self.counts.set_counts_for_step(step):
            self.is_dense = [True] * len(self._always_dense)
        elif self._fallback:
            reasons = zip(self._always_dense, self._fallback.is_dense, strict=True)
            self.is_dense = [always or by_timing for always, by_timing in reasons]
        else:
            self.is_dense = list(self._always_dense)

    def densities(self, buckets: Sequence[GradientBucket]) -> dict[int, float]:
        """Return the fraction of its bucket that this step sends, by parameter index. Local."""
        densities: dict[int, float] = {}
        for bucket, shards in zip(buckets, self._shards.by_bucket, strict=True):
            density = 1.0
            if not self.is_dense[bucket.index]:
                density = sum(shard.k for shard in shards) / (bucket.stop - bucket.start)
            densities |= dict.fromkeys(bucket.parameters, density)
        return densities

    def retune_k_and_modes(
        self,
        proposed_k: np.ndarray,
        exposed_s: float,
        exchange_s: Mapping[int, float],
        apply_s: Sequence[float],
    ) -> None:
        """After a step, retune k and each bucket's choice of top-k or dense all-reduce. Collective.

        Args:
            proposed_k: (buckets, shards); the senders' mean proposals, identical on all ranks.
            exposed_s: Seconds that the step waited for the exchange.
            exchange_s: Communication seconds by bucket, if the step was timed.
            apply_s: Seconds spent on applying each bucket.
        """
        now = time.perf_counter()
        step_s = now - self._step_start
        self.counts.adopt_proposed_counts(proposed_k, compute_s=step_s - exposed_s)
        has_final_density = self._step >= self._warmup_steps and not self.is_in_start
        if self._fallback and has_final_density:
            bucket_s = [exchange_s.get(bucket, 0.0) for bucket in range(len(apply_s))]
            self._fallback.record_step_times(step_s, bucket_s, apply_s)
        self._step_start = now

    def timing_overhead_metrics(self) -> dict[str, float]:
        """Return the share of training time spent on comparing top-k with a dense all-reduce.

        Only repeated trials of the method that is not in use count. Local.
        """
        if self._fallback is None or not self._fallback.total_s:
            return {}
        return {"retry_share": self._fallback.retry_s / self._fallback.total_s}

    def k_and_modes_for_checkpoint(self) -> dict[str, Counter]:
        """Return the tuned k and the dense buckets, for a checkpoint. Local."""
        modes = self._fallback.choices_for_checkpoint() if self._fallback else {}
        return self.counts.counts_for_checkpoint() | modes

    def restore_k_and_modes(self, counters: Mapping[str, Counter]) -> None:
        """Restore the result of `k_and_modes_for_checkpoint`. Local."""
        self.counts.restore_tuned_counts(counters)
        if self._fallback:
            self._fallback.restore_choices(counters)


class TopkCountScheduler:
    """Sets k, the number of elements that top-k sends, for every shard of the gradient.

    It comes from the configured density, from its warm-up schedule, or from automatic tuning.

    Only all-reduced values are used, so the result is identical on all ranks.

    Args:
        shards: All gradient shards, with their settings.
        build_tuner: Required if the settings have `tune`.
    """

    def __init__(self, shards: GradientShards, build_tuner: TunerFactory | None) -> None:
        self._shards = shards
        self._build_tuner = build_tuner
        self._warmup = shards.warmup
        self._compute_s: list[float] = []
        self._tuner: CountTuner | None = None
        # A cost in seconds needs timed steps, so `adopt_proposed_counts` builds that tuner later.
        tune = shards.config.tune
        if tune is not None and tune.cost != "seconds":
            self._tuner = self._build_density_tuner(compute_s=0.0)
        self._is_tuned = False
        """True if the shards' k come from the tuner instead of a fixed density."""
        self._density: float | None = None
        """The density from which the current k were computed; None if they are tuned."""

    @property
    def _config(self) -> TopkSettings:
        return self._shards.config

    def set_counts_for_step(self, step: int) -> bool:
        """Set how many elements top-k sends from each gradient shard in this step. Local.

        Returns True if the entire step uses a dense all-reduce instead.
        """
        if step < self._config.warmup_steps:
            density = self._warmup.density_at_step(step)
            if density == 1.0:
                return True
        elif self._config.sends_all:
            return True
        elif self._is_tuned:
            return False  # `adopt_proposed_counts` has set k after the last step
        else:
            density = self._config.density
        if density != self._density:
            self._density = density
            for shards in self._shards.by_bucket:
                for shard in shards:
                    self._shards.set_count(shard, self._config.count(shard.layout.numel, density))
        return False

    def propose_topk_count(self, feedback: ErrorFeedback) -> Generator[AsyncOpHandle, None, int]:
        """Estimate the best number of top-k elements to send, from a sample of the gradient.

        It covers one shard, and is 0 if automatic tuning is off. Local.
        """
        if self._tuner is None:
            return 0
        stride = max(1, feedback.n // _MAX_SAMPLES)
        sample = feedback.sample_accumulator(slice(None, None, stride))
        magnitudes = yield from download(sample.abs())
        return self._tuner.propose_topk_count(magnitudes, feedback.n)

    def adopt_proposed_counts(self, proposed_k: np.ndarray, compute_s: float) -> None:
        """Set the next step's top-k sizes to the mean of the sizes that the nodes proposed.

        Collective in the one step that measures the network, otherwise local.

        Args:
            proposed_k: (buckets, shards).
            compute_s: Seconds of the step outside the exchange.
        """
        if self._config.tune is None:
            return
        if self._tuner is None:
            self._compute_s.append(compute_s)
            if len(self._compute_s) == _TIMED_STEPS:
                self._tuner = self._build_density_tuner(statistics.median(self._compute_s))
            return
        for shards, means in zip(self._shards.by_bucket, proposed_k, strict=True):
            for shard, mean in zip(shards, means, strict=True):
                if mean > 0:  # a shard that was sent densely has no proposal
                    k = max(1, round(mean))
                    self._shards.set_count(shard, min(shard.layout.max_k, k))
                    self._is_tuned = True
                    self._density = None

    def counts_for_checkpoint(self) -> dict[str, Counter]:
        """Return the tuned top-k size of each gradient shard, as a string for a checkpoint. Local.

        The result is empty if the sizes have not been tuned.
        """
        if not self._is_tuned:
            return {}
        rows = []
        for shards in self._shards.by_bucket:
            rows.append(",".join(str(shard.k) for shard in shards))
        return {"counts": ";".join(rows)}

    def restore_tuned_counts(self, counters: Mapping[str, Counter]) -> None:
        """Restore the tuned top-k size of each gradient shard from a checkpoint. Local.

        They are ignored unless the checkpoint has the same number of shards.
        """
        self._is_tuned = False
        self._density = None
        text = str(counters.get("counts", ""))
        if not text:
            return
        rows = [row.split(",") for row in text.split(";")]
        saved_shape = [len(row) for row in rows]
        current_shape = [len(shards) for shards in self._shards.by_bucket]
        if saved_shape != current_shape:
            return  # tuning starts again from the configured density

        for shards, row in zip(self._shards.by_bucket, rows, strict=True):
            for shard, count in zip(shards, row, strict=True):
                self._shards.set_count(shard, min(int(count), shard.layout.max_k))
        self._is_tuned = True

    def _build_density_tuner(self, compute_s: float) -> CountTuner:
        """Create the object that tunes the fraction of gradient elements that top-k sends.

        Collective if the configured cost is "seconds", because the network is then measured.
        """
        assert self._build_tuner is not None
        return self._build_tuner(self._config, self._shards, compute_s)
