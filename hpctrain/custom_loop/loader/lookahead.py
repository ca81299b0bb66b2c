"""Repeats after a resume the batches that a wrapper had fetched ahead of the training loop.

A wrapper of depth d holds d batches whenever it asks its loader for another. A checkpoint therefore
saves the position d batches earlier, and the random state in which each of these was fetched. The
resumed wrapper fills up with the same batches, and applies the same random transforms to them.
"""

from __future__ import annotations

import sys
import traceback
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from hpctrain.custom_loop.loader.delivery_probe import DeliveryProbe
from hpctrain.params.stateful_objects import get_object_state, restore_object_state
from hpctrain.state import Placed, State

if TYPE_CHECKING:
    from hpctrain.custom_loop.model.rng import LoopRngState

_MAX_MEASURED_BATCHES = 256
"""A loop that has not trained after this many batches of a pass is taken not to fetch ahead."""
_MAX_IDLE_STEPS = 8
"""A checkpoint stops waiting for a wrapper that has fetched nothing for this many further steps."""


class Lookahead:
    """Measures how far a loader is read ahead of the loop, and repeats those batches.

    Every method is local.
    """

    def __init__(self) -> None:
        self.rng: LoopRngState | None = None
        """The loop's RNG state; None turns the measurement off."""
        self.generators: dict[str, Any] = {}
        """The script's own random generators, from which a wrapper may draw."""
        self.warn: Callable[[str, str], None] = lambda category, text: None
        self._reader: tuple[object, ...] = ()
        """The lines of code through which the current pass is read."""
        self._direct_readers: set[tuple[object, ...]] = set()
        """The readers that were seen to fetch nothing ahead, and are not measured again."""
        self._probe = DeliveryProbe()
        self._is_measuring = False
        self._depth = 0
        self._fetched_in_pass = 0
        self._idle_steps = 0
        self._draining_steps = 0
        """The steps for which the wrapper may still hold batches of a pass that has ended."""
        self._states: deque[dict[str, Any]] = deque()
        """The random state before each of the latest fetches."""
        self._to_repeat: deque[dict[str, Any]] = deque()
        """The random state of each batch that a resumed wrapper has yet to fetch again."""
        self._loop_state: dict[str, Any] | None = None
        """The loop's random state, set aside while a repeated batch is being fetched."""

    @property
    def depth(self) -> int:
        """The number of batches that the wrapper holds whenever it asks for another."""
        if not self._is_measuring:
            return self._depth
        counts = self._probe.counts
        if not counts:
            return 0 if self._probe.has_trained else self._probe.num_fetched
        # A wrapper may also deliver several batches at once, as for gradient accumulation.
        per_delivery = counts[1] - counts[0] if len(counts) > 1 else 1
        return max(counts[0] - per_delivery, 0)

    @property
    def is_filling(self) -> bool:
        """True from the first fetch of a pass until a wrapper's first batch is trained on."""
        return self._is_measuring and not self._probe.has_trained and self.depth > 0

    def allows_checkpoint(self) -> bool:
        """Return True if all batches that the wrapper holds are known, and of the current pass."""
        if not self.depth or self._idle_steps > self.depth + _MAX_IDLE_STEPS:
            return True
        # It takes two deliveries to tell fetching ahead from delivering several batches at once.
        is_known = not self._is_measuring or len(self._probe.counts) > 1
        return is_known and not self._draining_steps and self._fetched_in_pass > self.depth

    def count_step(self) -> None:
        """Count a training step, which may consume a batch prefetched in the previous pass."""
        self._idle_steps += 1
        if self._draining_steps and self._probe.has_delivered:
            self._draining_steps -= 1
            if not self._draining_steps:
                self.close()

    def begin_pass(self) -> None:
        """Measure anew, unless an endless wrapper carries its batches over into this pass."""
        carries_over = self._draining_steps and not self._probe.has_delivered
        self._probe.pause()
        if not carries_over:
            self.close()
            stack = traceback.walk_stack(sys._getframe(1))
            self._reader = tuple((frame.f_code, line) for frame, line in stack)
            self._probe = DeliveryProbe()
            self._is_measuring = self.rng is not None and self._reader not in self._direct_readers
        self._fetched_in_pass = self._draining_steps = 0

    def pause(self) -> None:
        """Pause the probe, and end the measurement if the prefetch depth is now known."""
        if not self._is_measuring:
            return
        probe = self._probe
        probe.pause()
        if probe.has_trained and (not self.depth or len(probe.counts) > 1):
            self._depth = self.depth
            self._is_measuring = False
            if probe.counts and probe.counts[0] == 1:  # the first batch went straight to the loop
                self._direct_readers.add(self._reader)
        elif probe.num_fetched >= _MAX_MEASURED_BATCHES:
            self._depth = self.depth if probe.counts else 0
            self._is_measuring = False

    def before_fetch(self) -> bool:
        """Record or restore the random state for the next fetch.

        Returns True if the batch is being fetched again after a resume.
        """
        # A loop that reads its loader directly needs no random states.
        if not (self._is_measuring or self._depth or self._to_repeat or self._loop_state):
            return False
        self.restore_loop_rng()
        is_repeated = bool(self._to_repeat)
        if is_repeated:
            self._loop_state = self._get_random_state()
            self._set_random_state(self._to_repeat.popleft())
        self._states.append(self._get_random_state())
        max_states = self._depth + 2  # the held batches, the one in use, and this fetch
        while not self._is_measuring and len(self._states) > max_states:
            self._states.popleft()
        return is_repeated

    def after_fetch(self, batch: Any) -> None:
        """Note a batch that the loader is about to yield."""
        self._fetched_in_pass += 1
        self._idle_steps = 0
        if self._is_measuring:
            self._probe.record_fetch(batch, sys._getframe(1))
            self._watch()

    def end_pass(self) -> None:
        """Note that the loader is exhausted, although the wrapper may still hold batches."""
        if not self.depth:
            self.close()
            return
        # The last fetch returned no batch, so drop its random state.
        self._states.pop()
        self._draining_steps = self.depth + 1
        self._watch()

    def _watch(self) -> None:
        if not self._probe.watch():
            self.close()
            self.warn(
                "data",
                "is read under both a profiler and a debugger or tracer. If a wrapper fetches "
                "batches ahead, hpctrain cannot count them, and a resume loses them. Turn one off",
            )

    def close(self) -> None:
        """Reset the measurement, since the wrapper holds no batch that the loop will train on."""
        self._probe.pause()
        self._is_measuring = False
        self._depth = self._draining_steps = 0
        self._states.clear()

    def restore_loop_rng(self) -> None:
        """Give the loop its random state back, once a repeated batch has been transformed."""
        if self._loop_state is not None:
            self._set_random_state(self._loop_state)
            self._loop_state = None

    @property
    def num_held(self) -> int:
        """The number of fetched batches of the current pass that the loop has not received."""
        return 0 if self._draining_steps else min(self.depth, self._fetched_in_pass)

    def states_to_repeat(self, in_use: int) -> list[dict[str, Any]]:
        """Return the random states of the held batches, and of `in_use` more, for a checkpoint."""
        n_states = self.num_held + in_use
        held = list(self._states)[-n_states:] if self.num_held else []
        return [*held, *self._to_repeat]

    def repeat(self, states: list[dict[str, Any]]) -> None:
        """Fetch the next batches in the random states from `states_to_repeat`."""
        self._to_repeat = deque(states if self.rng else ())

    def _get_random_state(self) -> dict[str, Any]:
        assert self.rng is not None
        return {
            "global": {name: item.tensor for name, item in self.rng.state().tensors.items()},
            "own": {name: get_object_state(rng) for name, rng in self.generators.items()},
        }

    def _set_random_state(self, state: dict[str, Any]) -> None:
        assert self.rng is not None
        self.rng.restore(State({name: Placed(t) for name, t in state["global"].items()}), samples=0)
        for name in state["own"].keys() & self.generators.keys():
            restore_object_state(self.generators[name], state["own"][name])
