"""Finds the first difference between a straight run and a chain of jobs that were stopped."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from hpctrain.doctor.finding import Finding, some
from hpctrain.verify.lost_state import Lost, differing, listed, one_per_owner, remedies
from hpctrain.verify.resume_job import Job, Update
from hpctrain.verify.state_snapshot import Value, distance

_CHECK = "resume"
_EXACT = 1e-6
"""The relative difference that counts where the runs have had the same bits so far."""
_JUMP = 100.0
"""Rounding errors grow slowly: a difference counts if it is so many times the largest so far."""
_STATEFUL = ("object", "generator", "hook")
_UNKNOWN = {
    "batches": "give track the loader that the loop reads, and let the order and the random "
    "numbers of the data follow from a seed and the epoch",
    "": "give track all that the loop changes: objects with a state_dict() by name, and other "
    "values in a dictionary",
}


def not_rehearsed(jobs: Sequence[Job], why: str = "") -> Finding:
    """Report a job that has failed or has made too few updates. Local."""
    error, values = _error(jobs)
    why = why or error or "it makes fewer than two updates in a loop that track follows"
    return Finding(_CHECK, "warning", f"not rehearsed: {why}", values=values)


def _error(jobs: Sequence[Job]) -> tuple[str, dict[str, str]]:
    """The error that came first, and the script's last output."""
    failed = sorted((one for one in jobs if one.error), key=lambda one: one.raised or [(1e300, "")])
    if not failed:
        return "", {}
    return failed[0].error, {"said": failed[0].raised[0][1]} if failed[0].raised else {}


def compare_jobs(straight: Sequence[Job], jobs: Sequence[Sequence[Job]]) -> list[Finding]:
    """Compare each rank's updates; a fault or a warning, if there is one, comes last. Local.

    Args:
        straight: The ranks of the run without a stop.
        jobs: The ranks of each job in the chain.
    """
    ranks = [
        _Rank(number, one, [job[number] for job in jobs], rounds=len(straight) > 2)
        for number, one in enumerate(straight)
    ]
    differences = [own for rank in ranks if (own := rank.first_difference())]
    if differences:
        return [min(differences, key=lambda one: one.values["update"])]
    error, values = _error(jobs[-1])
    done, first = sum(len(job[0].made) for job in jobs[:-1]), ranks[0]
    if len(jobs) == 1:
        if error or jobs[0][0].at_stop is None:
            return [not_rehearsed(jobs[0], error or "it goes on after SIGUSR1, and saves nothing")]
        return []
    made, wanted = done + len(jobs[-1][0].made), min(len(one.made) for one in straight)
    if error or (jobs[-1][0].at_stop is None and made < wanted):
        what = error or f"it ends after update {made}, and without the stop it goes on"
        text = f"resumed after update {done}, {what}"
        return [first.fault("", text, made + 1, values)]
    lost = one_per_owner(one for rank in ranks for one in rank.lost if one.straight.kind != "data")
    found = [_agreement(ranks)]
    if lost:
        text = f"lost at the stop, without an effect on the compared updates: {listed(lost)}"
        fix = f"if more than logging depends on it: {remedies(lost)}"
        found.append(Finding("variables", "note", text, fix, {"lost": [one.name for one in lost]}))
    return found


def _agreement(ranks: Sequence[_Rank]) -> Finding:
    """Say what was compared, and what was not."""
    first, compared = ranks[0], min(rank.compared for rank in ranks)
    updates = first.straight.made
    stops = [stop for stop in first.stops if stop < compared]
    if not stops:
        return not_rehearsed([], "two runs drift apart by rounding before the stop")
    where = " and ".join(
        f"{stop}" + (f" (epoch {math.ceil(epoch)})" if (epoch := updates[stop - 1].epoch) else "")
        for stop in stops
    )
    state = updates[compared - 1].state.values()
    objects = [*dict.fromkeys(leaf.owner for leaf in state if leaf.kind in _STATEFUL)]
    what = ["batches"] * any(one.inputs for one in updates) + ["learning rates", "weights"]
    text = (
        f"stopped after update {where}: {some([*what, *objects], 9)} are as without a stop up to "
        f"update {compared}" + ", but for rounding" * any(rank.drift for rank in ranks)
    )
    text += "; long epochs were shortened" * first.straight.shortened
    values = {"stops": stops, "updates": compared, "objects": objects}
    if 0 < updates[compared - 1].epoch <= 1:
        return Finding(_CHECK, "note", f"{text}. A second epoch was not compared", values=values)
    return Finding(_CHECK, "ok", text, values=values)


@dataclass
class _Rank:
    """The comparison on one rank."""

    number: int
    straight: Job
    jobs: Sequence[Job]
    rounds: bool
    """Whether a resume changes the order of sums, as DDP's new buckets do on more than 2 ranks."""
    drift: float = 0.0
    """The largest difference that was taken for rounding."""
    compared: int = 0
    stops: list[int] = field(default_factory=list)
    lost: list[Lost] = field(default_factory=list)
    ignored: set[str] = field(default_factory=set)
    """Values that differ without a stop, such as times, or that an earlier stop has lost."""

    @property
    def _floor(self) -> float:
        return 2e-2 if self.straight.half_precision else 1e-4

    @property
    def _tolerance(self) -> float:
        return self._floor if self.rounds or self.drift else _EXACT

    def first_difference(self) -> Finding | None:
        """Go through the jobs' updates in their order."""
        for place, job in enumerate(self.jobs):
            pairs = [*zip(self.straight.made[self.compared :], job.made, strict=False)]
            if place:
                self._resume(self.jobs[place - 1], job)
            for number, (there, here) in enumerate(pairs):
                found = next(self._differences(there, here), None)
                if found and not place:
                    return self._not_repeatable(found[1])
                found = found or (self._state(pairs, number) if place else None)
                if found:
                    return self.fault(*found, self.compared + 1, {"line": here.line})
                if self.drift > self._floor:
                    return None
                self.compared += 1
            for there, here in pairs[-3:]:
                noisy = differing(there.state, here.state, 10 * self._floor * bool(self.drift))
                self.ignored |= {one.path for one in noisy}
        return None

    def _resume(self, stopped: Job, job: Job) -> None:
        """Find what the stop has lost: the candidates for the cause of a difference."""
        self.stops.append(self.compared)
        before, created = stopped.at_stop or {}, self.jobs[0].at_start
        changed = {one.path for one in differing(before, created)}
        lost = [
            one._replace(is_constant=one.path not in changed and one.path in created)
            for one in differing(before, job.at_start)
        ]
        if job.made and self.compared < len(self.straight.made):
            then = differing(self.straight.made[self.compared].state, job.made[0].state)
            paths = {one.path for one in then}
            # What the loop assigns before it reads it is not lost. A loop index appears only now.
            lost = [one for one in lost if one.path in paths or one.path not in job.made[0].state]
            lost += [
                one._replace(is_index=True)
                for one in then
                if one.path not in job.at_start and type(one.resumed.value.exact) is int
                and one.path in before and one.path == one.straight.owner
            ]  # fmt: skip
        self.lost += [one for one in lost if one.path not in self.ignored]

    def _differences(self, there: Update, here: Update) -> Iterator[tuple[str, str]]:
        """In the order in which an update is made: what differs, and a sentence with its values."""
        # An input may be computed from the weights, and then it has their rounding.
        limit = self._tolerance + _JUMP * self.drift
        if len(here.inputs) != len(there.inputs):
            counts = len(here.inputs), len(there.inputs)
            yield "batches", _both("the number of the model's inputs for this update", *counts)
        for mine, other in zip(here.inputs, there.inputs, strict=False):
            if distance(mine, other) > limit:
                yield "batches", _both("the batch that the model gets", mine.text, other.text)
        for mine, other in zip(here.rates, there.rates, strict=False):
            if distance(mine, other) > (limit if self.drift else 1e-9):
                yield "learning rate", _both("the learning rate", mine.text, other.text)
        if len(here.weights) != len(there.weights):
            counts = len(here.weights), len(there.weights)
            yield "weights", _both("the number of the optimizer's parameters", *counts)
        losses = [("the loss", *pair) for pair in zip(here.losses, there.losses, strict=False)]
        weights = [(n, a, b) for (n, a), (_, b) in zip(here.weights, there.weights, strict=False)]
        for what, values in (("loss", losses), ("weights", weights)):
            if text := self._apart(values, limit):
                yield what, text
        if self.stops and len(here.files) > len(there.files):
            saved = (some(one.files) or "nothing" for one in (here, there))
            yield "files", _both("what the script saves before this update", *saved)

    def _apart(self, values: Sequence[tuple[str, Value, Value]], limit: float) -> str:
        gaps = [distance(mine, other) for _, mine, other in values] or [0.0]
        # Adam turns the rounding of a gradient that should be 0 into whole steps of a few tensors.
        gap = statistics.median_low(gaps) if self.rounds or self.drift else max(gaps)
        if gap <= limit:
            self.drift = max(self.drift, gap)
            return ""
        name, mine, other = values[gaps.index(max(gaps))]
        return _both(name, mine.text, other.text) + f" (relative difference {max(gaps):.2g})"

    def _state(self, pairs: Sequence[tuple[Update, Update]], number: int) -> tuple[str, str] | None:
        """An object with a state that differs, or a tensor of the script's own that stays apart."""
        there, here = pairs[number]
        lost = {one.path for one in self.lost}
        shapes = {value.exact for _, value in there.weights}
        for one in differing(there.state, here.state, _EXACT):
            leaf = one.straight
            may_round = (self.rounds or self.drift) and leaf.value.numbers is not None
            if one.path in self.ignored or (may_round and one.path not in lost):
                continue
            if leaf.kind in _STATEFUL:
                self.lost.append(one)
                return "state", str(one)
            if number == 0 and leaf.is_array and one.path in lost and leaf.kind != "data":
                # An average of the weights is a result. Sums for an epoch's log heal with the next.
                later = pairs[min(2, len(pairs) - 1) if leaf.value.exact in shapes else -1]
                stays = {found.path for found in differing(later[0].state, later[1].state, _EXACT)}
                is_constant = any(
                    found.is_constant for found in self.lost if found.path == one.path
                )
                if one.path in stays and not is_constant:
                    self.lost.append(one)
                    return "state", str(one)
        return None

    def _not_repeatable(self, text: str) -> Finding:
        text = text.replace("after the resume", "in one").replace(
            "without the stop", "in the other"
        )
        return Finding(
            _CHECK,
            "warning",
            f"not rehearsed: two starts differ before any stop. At update {self.compared + 1}, "
            f"{text}",
            "seed every generator that the script creates, and let no clock or file of an earlier "
            "start decide what is trained",
            {"update": self.compared + 1},
        )

    def fault(self, what: str, text: str, update: int, values: dict[str, str]) -> Finding:
        """Report a difference, with the lost state that can explain it."""
        lost = one_per_owner(self.lost)
        if what:
            rank = f" on rank {self.number}" * bool(self.number)
            place = f"{values['line']}, update {update}{rank}"
            text = f"{place}, after a stop at update {self.stops[-1]}: {text}"
        named = self.lost[-1].straight.owner if what == "state" else ""
        lost.sort(key=lambda one: one.straight.owner != named)
        if others := [one for one in lost if one.straight.owner != named]:
            text += f". Lost at the stop: {listed(others)}"
        fixes = [remedies(lost)] * bool(lost)
        if not lost or (what == "batches" and all(one.straight.kind == "variable" for one in lost)):
            fixes.append(_UNKNOWN.get(what, _UNKNOWN[""]))
        found = {"cause": what, "update": update, "rank": self.number}
        names = {"lost": [one.name for one in lost]}
        return Finding(_CHECK, "fault", text, "; ".join(fixes), found | names | values)


def _both(what: str, resumed: object, straight: object) -> str:
    return f"{what} is {resumed} after the resume, and {straight} without the stop"
