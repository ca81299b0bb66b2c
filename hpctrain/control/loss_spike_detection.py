"""Finds steps whose loss is far above that of the steps before, and says which ranks had them.

The rule is OLMo-core's, 6 deviations above the mean of the last 128 steps, with three changes for
small batches, whose losses have a long tail:

- The deviations are those of the logarithm, if no loss is negative. They are taken from the
  differences between successive steps, so that a falling loss does not count as noise.
- The loss must rise three times as far above the mean as at any ordinary step so far.
- It must rise by a quarter of the mean, which matters where there is next to no noise.

Every rank judges its own losses, and rank 0 combines the findings. Nothing here communicates.
"""

from __future__ import annotations

import math
import operator
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from hpctrain.transport.topology import Topology, format_ranks

HISTORY_STEPS = 128
MIN_HISTORY_STEPS = 32
SPIKE_DEVIATIONS = 6.0
HIGH_DEVIATIONS = 3.0
RISE_FACTOR = 3.0
MIN_RELATIVE_RISE = 0.25
SETTLE_STEPS = 32
"""Steps for which rank 0 waits for other ranks' findings; replicas may be this far apart."""
_REFRESH_STEPS = 8
"""The mean and the deviation are computed anew after this many steps."""
_TINY_LOSS = 1e-12
_MAX_NAMED_RANKS = 16


class HighLoss(NamedTuple):
    """A rank's loss that is at least `HIGH_DEVIATIONS` above its mean."""

    step: float
    loss: float
    mean: float
    is_spike: float
    """1 for a spike; 0 for a merely high loss.

    A merely high loss is reported only if another rank spikes and most ranks have a high loss.
    """


class LossSpikeDetector:
    """Compares each loss of one rank with its earlier ones.

    Attributes:
        largest_rise: The largest amount by which a loss has exceeded the mean, excluding spikes.
    """

    def __init__(self) -> None:
        self.largest_rise = 0.0
        self._losses: deque[float] = deque(maxlen=HISTORY_STEPS)
        self._logarithms: deque[float] = deque(maxlen=HISTORY_STEPS)
        self._samples: deque[float] = deque(maxlen=HISTORY_STEPS)
        self._n_losses = 0
        self._uses_logarithm = True
        self._mean = 0.0
        self._center = 0.0
        """The mean of the logarithms if `_uses_logarithm`, and else that of the losses."""
        self._deviation = 0.0
        self._usual_samples = 0.0

    def check_loss(self, step: int, loss: float, samples: float) -> HighLoss | None:
        """Add a step's mean loss over `samples` samples, and return it if it is unusually high.

        Inf and NaN are ignored, since other guards report them.
        """
        if samples <= 0 or not math.isfinite(loss):
            return None
        high = self._judge(step, loss, samples) if self._n_losses >= MIN_HISTORY_STEPS else None
        self._losses.append(loss)
        self._logarithms.append(math.log(max(loss, _TINY_LOSS)))
        self._samples.append(samples)
        self._n_losses += 1
        if self._n_losses % _REFRESH_STEPS == 0:
            self._refresh_statistics()
        return high

    def _judge(self, step: int, loss: float, samples: float) -> HighLoss | None:
        # A smaller batch than usual, such as an epoch's last one, may deviate further. The noise of
        # a mean grows as 1 / sqrt(samples), and the effect of one outlier on it as 1 / samples.
        batch_fraction = min(samples / self._usual_samples, 1.0)
        value = math.log(max(loss, _TINY_LOSS)) if self._uses_logarithm else loss
        excess = (value - self._center) * math.sqrt(batch_fraction)
        rise = (loss - self._mean) * batch_fraction
        # A high loss needs half the deviations of a spike, and half its relative rise.
        min_high_rise = MIN_RELATIVE_RISE / 2 * abs(self._mean)
        min_spike_rise = max(RISE_FACTOR * self.largest_rise, MIN_RELATIVE_RISE * abs(self._mean))
        is_high = excess > HIGH_DEVIATIONS * self._deviation and rise > min_high_rise
        is_spike = excess > SPIKE_DEVIATIONS * self._deviation and rise > min_spike_rise
        if not is_spike:
            self.largest_rise = max(self.largest_rise, rise)
        return HighLoss(step, loss, self._mean, is_spike) if is_high else None

    def _refresh_statistics(self) -> None:
        losses = self._losses
        count = len(losses)
        self._uses_logarithm = min(losses) >= 0
        values = self._logarithms if self._uses_logarithm else losses
        self._mean = sum(losses) / count
        self._center = sum(values) / count
        self._usual_samples = sum(self._samples) / count
        # Two independent normal values differ by 2 / sqrt(pi) deviations on average.
        self._deviation = sum(map(abs, _rises(values))) / (count - 1) * math.sqrt(math.pi) / 2
        if self._n_losses == MIN_HISTORY_STEPS:
            # No loss has been judged yet, so start from half the largest rise between two steps.
            self.largest_rise = max(0.0, *_rises(losses)) / 2


def _rises(values: deque[float]) -> Iterator[float]:
    """Yield the amount by which each value exceeds the one before it."""
    return map(operator.sub, islice(values, 1, None), values)


class LossSpikeReporter:
    """Combines the ranks' high losses of a step into one warning, and limits their rate.

    After a warning the spikes of `HISTORY_STEPS` steps are only counted, and this pause doubles
    with every further warning.

    Attributes:
        largest_rise: The maximum of all ranks' `LossSpikeDetector.largest_rise`, set by the caller.
            Unless most ranks have a high loss, a spike must exceed its rank's mean by `RISE_FACTOR`
            times this value, so that false alarms do not increase with the number of ranks.
    """

    def __init__(self, topology: Topology) -> None:
        self.largest_rise = 0.0
        self._topology = topology
        self._pending: dict[int, tuple[int, dict[int, HighLoss]]] = {}
        """For each step, when its first finding arrived, and the findings by rank."""
        self._n_steps = self._n_unreported = 0
        self._quiet_until_step = 0
        self._pause_steps = HISTORY_STEPS

    def record_high_loss(self, rank: int, high: HighLoss) -> None:
        """Store a rank's finding until the other ranks' findings have had time to arrive."""
        _, by_rank = self._pending.setdefault(int(high.step), (self._n_steps, {}))
        by_rank[rank] = high

    def collect_warnings(self, *, final: bool = False) -> list[str]:
        """Return the warnings that are due; call it once per step. With `final`, return all."""
        self._n_steps += 1
        warnings = []
        for step, (arrived, by_rank) in sorted(self._pending.items()):
            if not final and self._n_steps < arrived + SETTLE_STEPS:
                break
            del self._pending[step]
            if not (ranks := self._affected_ranks(by_rank)):
                continue
            if step < self._quiet_until_step:
                self._n_unreported += 1
                continue
            warnings.append(self._describe(step, ranks, by_rank))
            self._quiet_until_step = step + self._pause_steps
            self._n_unreported = 0
            self._pause_steps *= 2
        return warnings

    def _affected_ranks(self, by_rank: dict[int, HighLoss]) -> list[int]:
        """Return the ranks that had a spike at one step; none if their losses were only noise."""
        spikes = {rank: high for rank, high in by_rank.items() if high.is_spike}
        is_high_on_most_ranks = 2 * len(by_rank) > self._topology.size
        if spikes and is_high_on_most_ranks:
            return sorted(by_rank)
        least_rise = RISE_FACTOR * self.largest_rise
        return sorted(rank for rank, high in spikes.items() if high.loss - high.mean > least_rise)

    def _describe(self, step: int, ranks: list[int], by_rank: dict[int, HighLoss]) -> str:
        size = self._topology.size
        worst = max((by_rank[r] for r in ranks), key=lambda h: h.loss)
        advice = (
            "Check this step's samples; if it recurs, lower the learning rate or clip gradients"
        )
        if len(ranks) == size:
            where = "all ranks" if size > 1 else "rank 0"
        elif len(ranks) > _MAX_NAMED_RANKS:
            where = f"{len(ranks)} of {size} ranks"
        else:
            hosts = dict.fromkeys(self._topology.hosts[rank] for rank in ranks)
            where = f"{format_ranks(ranks)} ({', '.join(hosts)})"
            advice = "Check this step's samples there; if it recurs only there, check the hardware"
        earlier = ""
        if self._n_unreported:
            earlier = f" ({self._n_unreported} more since the last warning)"
        return (
            f"loss spike at step {step} on {where}: {worst.loss:.4g}, after a mean of "
            f"{worst.mean:.4g}{earlier}. {advice}"
        )
