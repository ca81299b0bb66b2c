"""Lets the code that a resumed script repeats draw the same random numbers, at any world size.

    for epoch in track.epochs(n):       # a mark: the generators' states are recorded here
        order = torch.randperm(600)     # a resumed epoch draws the same order again
        for step in track.steps(30):    # and then continues with the checkpoint's states

A mark is a place at which hpctrain returns control to the script: the end of `track`, the start of
an epoch, and the end of a loop or of a pass over a loader. Checkpoints hold the latest marks.

At another world size, all ranks get rank 0's states. A generator that differed between the ranks is
then seeded by rank. If the checkpoint cannot tell, as when a single rank wrote it, the seeding of
the relaunched script decides.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from typing import Any

import torch

from hpctrain.custom_loop.resume import generators
from hpctrain.custom_loop.resume.generators import LIBRARIES, SHARED
from hpctrain.custom_loop.resume.untracked_loaders import READ, UntrackedLoaders
from hpctrain.migrations.scripts import add_checkpoint_mark
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator

START = "start"
_CHECKPOINT = "checkpoint"
_LOOP_END = "after_loop."
_MAX_LOOP_ENDS = 4
"""A script may run thousands of loops, and each mark takes up to 20 kB per rank."""

_Snapshot = dict[str, bytes]
"""The state of each generator, by its name. `UntrackedLoaders` adds its own entries."""


class RandomReplay:
    """Records the random generators at each mark, and sets them there after a resume.

    Args:
        comm: The communicator of the training ranks.
        objects: The objects that the script has given to `track`.
        gpu: The model's GPU.
    """

    def __init__(
        self, comm: Communicator, objects: Mapping[str, Any], gpu: torch.device | None
    ) -> None:
        self._comm = comm
        self._objects = objects
        self._gpu = gpu
        self.untracked_loaders = UntrackedLoaders(self._find_generators)
        self._marks: dict[str, _Snapshot] = {}
        self._uses_marks = True
        self._is_replaying = False
        self._resumed_step = 0
        self._of_rank_0: dict[str, _Snapshot] = {}
        """The marks of a checkpoint of another world size."""
        self._equal_when_saved: set[str] | None = None
        """The states that were equal on all saving ranks, as "MARK:GENERATOR"; None if unknown."""
        self._is_resized = False
        self._equal_in_script: set[str] = set()
        """The generators that the relaunched script has seeded alike on all ranks."""

    def visit(self, mark: str) -> None:
        """Record the generators' states at a mark, or restore them during a replay. Local."""
        if self._is_replaying:
            self._replay(mark)
        elif self._uses_marks:
            self._marks[mark] = self._take_snapshot()
        self.untracked_loaders.follow_mark(self._marks.get(mark, {}))

    def visit_loop_end(self, loop: int) -> None:
        """Visit the mark after a loop, and discard those of loops that are long past. Local."""
        self.visit(f"{_LOOP_END}{loop}")
        if self._is_replaying:
            return
        recent = {f"{_LOOP_END}{loop - back}" for back in range(_MAX_LOOP_ENDS)}
        for mark in self._marks.keys() - recent:
            if mark.startswith(_LOOP_END):
                self.discard(mark)

    def discard(self, mark: str) -> None:
        """Leave a mark out of later checkpoints. Local."""
        self._marks.pop(mark, None)

    def disable_marks(self) -> None:
        """Record nothing, because a framework resumes without repeating its code. Local."""
        self._uses_marks = False
        self._marks.clear()

    def state(self) -> State:
        """Return the marks and the present states, and which are equal on all ranks. Collective."""
        marks = self._marks | {_CHECKPOINT: self._take_snapshot()}
        states: dict[str, bytes] = {}
        for mark, snapshot in sorted(marks.items()):
            states |= {f"{mark}:{name}": state for name, state in snapshot.items()}
        part = State({key: Placed(generators.as_tensor(state)) for key, state in states.items()})
        if self._comm.size > 1:
            part.counters["equal"] = json.dumps(sorted(self._find_equal(states)))
        return part

    def begin_replay(self, saved: State, saved_size: int, step: int) -> None:
        """Take the result of `state` from a checkpoint; it is empty if that has none. Local."""
        self._is_replaying = True
        self._resumed_step = step
        self.untracked_loaders.resumed_step = step
        self._is_resized = saved_size != self._comm.size
        marks = self._of_rank_0 if self._is_resized else self._marks
        for key, placed in saved.tensors.items():
            mark, _, name = key.partition(":")
            marks.setdefault(mark, {})[name] = placed.tensor.numpy().tobytes()
        if "equal" in saved.counters:
            self._equal_when_saved = set(json.loads(str(saved.counters["equal"])))

    def end_replay(self) -> None:
        """Record marks again, because the script has reached the checkpoint's place. Local."""
        self._is_replaying = False
        self.untracked_loaders.resumed_step = None

    def observe_seeding(self) -> None:
        """Note which generators the script has seeded alike, if the replay needs that. Collective.

        A script may also seed after `track`, so this precedes each restore and each loop.
        """
        if self._is_replaying and self._is_resized and self._equal_when_saved is None:
            self._equal_in_script = self._find_equal(self._take_snapshot())

    def adapt_to_world_size(self) -> None:
        """Set the generators after a checkpoint of another world size was restored. Collective."""
        if not self._is_resized:
            return
        add_checkpoint_mark(self._of_rank_0, self._take_snapshot, self._comm.broadcast_json)
        self._replay(_CHECKPOINT)

    def _replay(self, mark: str) -> None:
        """Set the generators to a mark's states, if the checkpoint has that mark."""
        if mark not in self._of_rank_0:
            self._load_snapshot(self._marks.get(mark, {}))
            return
        snapshot = dict(self._of_rank_0[mark])
        for library in LIBRARIES:
            # A single rank has no shared generators, and shuffles with its global ones.
            shared = snapshot.setdefault(SHARED + library, snapshot[library])
            if self._comm.size == 1:
                snapshot[library] = shared
        self._load_snapshot(snapshot)
        rank = self._comm.rank
        for name, generator in self._find_generators().items():
            if rank > 0 and name in snapshot and not self._stays_equal(mark, name):
                generators.branch_off(generator, f"rank {rank} at step {self._resumed_step}")
        reads = {key: state for key, state in snapshot.items() if key.startswith(READ)}
        self._marks[mark] = reads | self._take_snapshot()

    def _stays_equal(self, mark: str, name: str) -> bool:
        if name.startswith(SHARED):
            return True
        if self._equal_when_saved is None:
            return name in self._equal_in_script
        return f"{mark}:{name}" in self._equal_when_saved

    def _find_equal(self, states: Mapping[str, bytes]) -> set[str]:
        """Return the names of the states that are equal on all ranks. Collective."""
        own = {name: zlib.crc32(state) for name, state in states.items()}
        by_rank = self._comm.allgather_json(own)
        return {name for name in own if all(other.get(name) == own[name] for other in by_rank)}

    def _find_generators(self) -> dict[str, Any]:
        return generators.find_generators(self._objects, self._gpu)

    def _take_snapshot(self) -> _Snapshot:
        return {name: generators.get_state(rng) for name, rng in self._find_generators().items()}

    def _load_snapshot(self, snapshot: _Snapshot) -> None:
        for name, generator in self._find_generators().items():
            if name in snapshot:
                generators.set_state(generator, snapshot[name])
