"""AdaptDL's batch size rule as an hpctrain policy, the baseline of `batch_policies.py`.

AdaptDL's own `GoodputFunction` (`pip install adaptdl`, 0.2.11) finds the best batch size, from the
same line t(B) that `goodput` gets. The rest is reimplemented from the formulas of its
`GradientNoiseScale`, `AdaScale` and `AdaptiveDataLoader`, which require DistributedDataParallel:

    g, v    averages of |G|² and of a step's noise at the initial batch size, smoothed by 0.999 per
            initial batch of samples, from the ranks' gradients
    lr      times (v + g) / (v / S + g), S = batch size / initial batch size, at every step
    batch   reconsidered at the start of each epoch, and changed for a gain of more than 5 %

Source: Qiao et al. 2021, "Pollux", OSDI; github.com/petuum/adaptdl.
"""

from __future__ import annotations

from hpctrain.batch import Decision, PolicyInputs, StepTimes
from hpctrain.batch.config import AdaptiveTable
from hpctrain.state import State

_SMOOTHING = 0.999
_GAIN = 1.05


class AdaptDL:
    """Batch size policy that follows AdaptDL: goodput each epoch, AdaScale at every step.

    Args:
        config: The [batch] section, with `check_every = 1` and `measure = "on"`.
    """

    def __init__(self, config: AdaptiveTable) -> None:
        self._start, self._batch_max = config.batch_global, config.batch_max
        self.batch = self._start
        self._epochs = 0
        self._noise = DebiasedEma()
        self._signal = DebiasedEma()

    def decide(self, inputs: PolicyInputs) -> Decision:
        """Return the next step's batch size and learning rate factor. Local."""
        if inputs.latest is not None:
            s2, mu2 = inputs.latest.moments()
            decay = _SMOOTHING ** (inputs.latest.samples / self._start)
            self._noise.add(s2 / self._start, decay)
            self._signal.add(mu2, decay)
        before, reason = self.batch, ""
        begins, self._epochs = int(inputs.epoch) > self._epochs, int(inputs.epoch)
        if begins and inputs.times is not None:
            self.batch = self._best_batch_size(inputs.ranks, inputs.times)
            reason = f"{before} -> {self.batch}: a new pass" if self.batch != before else ""
        return Decision(self.batch, gain=self._lr_factor(), reason=reason)

    def state(self) -> State:
        """Return an empty state: this benchmark's runs are never resumed."""
        return State()

    def load_state(self, state: State) -> None:
        """Do nothing: there is no state to restore."""

    def _lr_factor(self) -> float:
        noise, signal = max(self._noise.value, 1e-6), max(self._signal.value, 0.0)
        return (noise + signal) / (noise * self._start / self.batch + signal)

    def _best_batch_size(self, ranks: int, times: StepTimes) -> int:
        from adaptdl.goodput import GoodputFunction, GradParams, PerfParams

        # Step time: alpha_n + beta_c times the samples of a rank; the rest is negligible.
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
        goodput, share, passes = function.optimize(
            ranks,
            ranks,
            max_batch_size=self._batch_max,
            atomic_bsz_range=(1, self._batch_max // ranks),
            accumulation=True,
        )
        if goodput / function(ranks, ranks, self.batch // ranks, 0) <= _GAIN:
            return self.batch
        return int(ranks * share * (passes + 1))


class DebiasedEma:
    """An exponential moving average with bias correction for its first values."""

    def __init__(self) -> None:
        self._sum, self._weight = 0.0, 0.0

    def add(self, value: float, decay: float) -> None:
        """Add a value; `decay` is the weight that the previous average keeps."""
        self._sum = decay * self._sum + (1.0 - decay) * value
        self._weight = decay * self._weight + (1.0 - decay)

    @property
    def value(self) -> float:
        """The bias-corrected average; 0 before the first value."""
        return self._sum / self._weight if self._weight else 0.0
