"""AdaptDL's choice of the batch as a policy of hpctrain, for `benchmarks.convergence.batch_policies`.

The best batch is found by AdaptDL's own `GoodputFunction` (`pip install adaptdl`, 0.2.11), which is
told the line t(B) as `goodput` is. Around it, by the formulas of its `GradientNoiseScale`,
`AdaScale` and `AdaptiveDataLoader`, because those work on torch's DistributedDataParallel only:

    g, v    averages of |G|² and of the noise of a step at the start batch, smoothed by 0.999 per
            start batch of samples, from the gradients of the ranks
    lr      times (v + g) / (v / S + g), S = batch over start batch, at every step
    batch   looked at when a pass over the data begins, changed for a gain of more than 5 %

Source: Qiao et al. 2021, "Pollux", OSDI; github.com/petuum/adaptdl.
"""

from __future__ import annotations

from hpctrain.batch import Decision, Seen, StepTimes
from hpctrain.batch.config import AdaptiveTable
from hpctrain.state import State

_SMOOTHING = 0.999
_GAIN = 1.05


class AdaptDL:
    """Runs the rule at the top of this file.

    Args:
        table: `check_every = 1` and `measure = "on"`, so that it sees every step.
    """

    def __init__(self, table: AdaptiveTable) -> None:
        self._start, self._most = table.batch_global, table.batch_max
        self.batch = self._start
        self._passes = 0
        self._noise = Average()
        self._signal = Average()

    def decide(self, seen: Seen) -> Decision:
        """What the next step takes, and the step size for it. Local."""
        if seen.latest is not None:
            s2, mu2 = seen.latest.moments()
            kept = _SMOOTHING ** (seen.latest.samples / self._start)
            self._noise.add(s2 / self._start, kept)
            self._signal.add(mu2, kept)
        before, reason = self.batch, ""
        begins, self._passes = int(seen.epoch) > self._passes, int(seen.epoch)
        if begins and seen.times is not None:
            self.batch = self._best(seen.ranks, seen.times)
            reason = f"{before} -> {self.batch}: a new pass" if self.batch != before else ""
        return Decision(self.batch, gain=self._lr_factor(), reason=reason)

    def state(self) -> State:
        """Not kept: trainings of this benchmark are not resumed."""
        return State()

    def load_state(self, state: State) -> None:
        """Nothing to take back."""

    def _lr_factor(self) -> float:
        noise, signal = max(self._noise.value, 1e-6), max(self._signal.value, 0.0)
        return (noise + signal) / (noise * self._start / self.batch + signal)

    def _best(self, ranks: int, times: StepTimes) -> int:
        from adaptdl.goodput import GoodputFunction, GradParams, PerfParams

        # Seconds of a step: alpha_n + beta_c times the samples of a rank; the rest is negligible.
        perf = PerfParams(
            alpha_c=1e-12,
            beta_c=times.per_sample_s * ranks,
            alpha_n=times.fixed_s,
            beta_n=1e-12,
            alpha_r=1e-12,
            beta_r=1e-12,
            gamma=1.0,
        )
        grad = GradParams(max(self._signal.value, 0.0), max(self._noise.value, 1e-6))
        function = GoodputFunction(perf, grad, self._start)
        found, share, passes = function.optimize(
            ranks,
            ranks,
            max_batch_size=self._most,
            atomic_bsz_range=(1, self._most // ranks),
            accumulation=True,
        )
        if found / function(ranks, ranks, self.batch // ranks, 0) <= _GAIN:
            return self.batch
        return int(ranks * share * (passes + 1))


class Average:
    """An exponential average without the bias of its start."""

    def __init__(self) -> None:
        self._sum, self._weight = 0.0, 0.0

    def add(self, value: float, kept: float) -> None:
        """Take a value in; `kept` is the share of what was known."""
        self._sum = kept * self._sum + (1.0 - kept) * value
        self._weight = kept * self._weight + (1.0 - kept)

    @property
    def value(self) -> float:
        """0 before there is one."""
        return self._sum / self._weight if self._weight else 0.0
