"""Where a run ends that has node-hours to spend, and how its step size falls until then.

    left  = budget - used - reserve, in node-seconds of all jobs of the run
    stay:   until left <= decay_fraction * budget
    fall:   in a straight line over the samples that `left` pays for at the measured speed, from
            where the step size is now to final_fraction; the run ends there
    again:  the line is aimed anew, from where it has come to, each time a tenth of `left` or of its
            samples has passed, and when another job goes on

So the first lines forget a wrong speed, the last one is a step long, and a run of a million steps
takes about a hundred decisions. No line depends on how often a job was stopped, what it lost, or on
how many nodes it went on: all of that is in `used`.

The reserve, `KEPT` of the budget and the time of an evaluation, is for the last save and the last
evaluation. A run that was killed near its end, with nothing left, takes up to `LEAST` of the budget
more to bring its step size down.

Needs no torch. All numbers are equal on all ranks, and so are the decisions.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass

from hpctrain.state import Counter

KEPT = 0.005
"""Part of the budget that is kept for the last save."""
LEAST = 0.01
"""Part of the budget that a whole fall takes at least; one that is half done takes half of it."""
_PART = 0.1
"""After this part of what is left the line is aimed anew."""


@dataclass(frozen=True)
class Course:
    """A line that the step size follows."""

    samples: int = 0
    """Where it begins, on the sample clock."""
    height: float = 1.0
    """What the step size is multiplied by there."""
    end: int | None = None
    """Samples at which it is down and the run ends; None: it stays where it is."""

    def at(self, samples: int, final: float) -> float:
        """What the step size is multiplied by at `samples`, on the way to `final`. Local, pure."""
        if self.end is None:
            return self.height
        left = min(max((self.end - samples) / (self.end - self.samples), 0.0), 1.0)
        return final + (self.height - final) * left


class Spending:
    """Decides on the lines of one run. Every method is local.

    Args:
        budget_s: Node-seconds.
        decay_fraction, final_fraction: As in [lr].
    """

    def __init__(self, budget_s: float, decay_fraction: float, final_fraction: float) -> None:
        self.budget_s, self.final = budget_s, final_fraction
        self.course = Course()
        self._decay_s = decay_fraction * budget_s
        self._sample_s = 0.0
        """Node-seconds of a sample, as they were measured last; 0: never."""
        self._evaluation_s = 0.0
        """Node-seconds of the last evaluation."""
        self._evaluated: int | None = None
        """Where one began whose time is not known yet."""
        self._mark: tuple[float, int] | None = None
        """Used, and samples, since when the speed is measured; None: before the first look."""
        self._used_s = 0.0

    def counters(self) -> dict[str, Counter]:
        """What a checkpoint keeps. Its names begin with "budget."."""
        kept = {"whole_s": self.budget_s, "sample_s": self._sample_s}
        kept |= {"evaluation_s": self._evaluation_s, **asdict(self.course)}
        return {f"budget.{name}": value for name, value in kept.items()}

    def load(self, counters: Mapping[str, Counter]) -> bool:
        """Take that back; nothing where there is none. Whether the end is as far away as it was."""
        if "budget.whole_s" not in counters:
            return False

        def number(name: str) -> float:
            return float(counters[f"budget.{name}"] or 0.0)

        self._sample_s, self._evaluation_s = number("sample_s"), number("evaluation_s")
        end = None if counters["budget.end"] is None else int(number("end"))
        self.course = Course(int(number("samples")), number("height"), end)
        return number("whole_s") >= self.budget_s

    def evaluates(self, samples: int) -> None:
        """An evaluation comes. The speed of steps is measured without it."""
        self._evaluated = samples

    def look(self, samples: int, batch: int, used_s: float) -> Course | None:
        """Before a step. The line from here on, where it is another one; None: it stays.

        Args:
            samples: Of the steps before, over all ranks.
            batch: Samples of the next one.
            used_s: Node-seconds that all jobs of the run have used.
        """
        starts = self._mark is None
        if not starts and used_s == self._used_s:
            return None  # nothing new was heard
        mark_s, mark = self._mark or (used_s, samples)
        if self._evaluated is not None and samples > self._evaluated:
            self._evaluation_s, self._evaluated = used_s - self._used_s, None
            mark_s += self._evaluation_s
        self._used_s = used_s
        left_s = self.budget_s * (1.0 - KEPT) - self._evaluation_s - used_s
        end, falls = self.course.end, self.course.end is not None
        passed = used_s - mark_s >= _PART * left_s
        passed |= end is not None and samples - mark >= _PART * (end - mark)
        if samples > mark and (passed or not self._sample_s):
            measured_s = max(used_s - mark_s, 0.0) / (samples - mark)
            # A file system that stood still must not end a run that has steps to go.
            self._sample_s = min(measured_s, 2.0 * self._sample_s or math.inf)
        self._mark = (used_s, samples) if passed else (mark_s, mark)
        if left_s > self._decay_s:
            if starts and falls:  # with a larger budget
                self.course = Course(samples)
                return self.course
            return None
        if not self._sample_s or (falls and not (passed or starts)):
            return None
        self.course = self._down(samples, batch, left_s, starts=starts)
        return self.course

    def _down(self, samples: int, batch: int, left_s: float, *, starts: bool) -> Course:
        height = self.course.at(samples, self.final)
        if starts:  # maybe with a larger budget
            height = max(height, min(left_s / self._decay_s, 1.0))
        left_s = max(left_s, LEAST * self.budget_s * (height - self.final))
        # The last step is the one that ends nearest to it.
        more = max(left_s / self._sample_s - batch / 2, 1.0)
        return Course(samples, height, samples + round(more))
