"""The backward passes of a loop of one's own, each ended together with the other ranks.

When autograd has added the last gradient of a pass, and before `backward()` returns, all ranks meet
and average what the pass added, for every attached model. So the order in which models are reached,
and which of them a rank's loss reaches, may differ between ranks. A rank without a loss takes part
with nothing: in `step()`, or when it has left its loop.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from functools import partial
from itertools import islice
from threading import get_ident
from typing import Any

import numpy as np
import torch
from torch import nn

from hpctrain import torch_compat
from hpctrain.custom_loop.collectives import fingerprint
from hpctrain.custom_loop.grad_sync.double_backward import differentiable, with_graph
from hpctrain.custom_loop.grad_sync.loss_checks import remark_on_loss
from hpctrain.custom_loop.grad_sync.reducer import AttachedModel
from hpctrain.custom_loop.rng import seed_apart
from hpctrain.custom_loop.watchdog import NEXT_BATCH
from hpctrain.data.shared_rng import HERE
from hpctrain.errors import UsageError, say
from hpctrain.transport.communicator import Communicator


class At(enum.IntEnum):
    """Where a rank comes from when ranks meet."""

    words: str
    """For people."""

    def __new__(cls, words: str) -> At:
        """The place's number is its position here."""
        place = int.__new__(cls, len(cls.__members__))
        place._value_, place.words = int(place), words
        return place

    BACKWARD = "backward()"
    STEP = "sync.step()"
    LEAVING = "sync.join()"
    VALUE = "sync.mean(), sum(), gather() or broadcast()"
    CHECK = "optimizer.step()"
    NEXT = NEXT_BATCH
    GATHERED = "the gradient of sync.gather()"
    DERIVING = "a derivative of the gradients"


_WEIGHTED, _SAMPLES, _SEEN, _SEEN_SQ, _DRAWN = range(len(At), len(At) + 5)
_MODELS = _DRAWN + 6
_LOOKS = 3
"""In so many first passes the ranks' gradients are compared."""


class Passes:
    """All attached models of these ranks, in the order of `attach`. Collective to make.

    Args:
        comm: The ranks that hold the same parameters.
        beat: Reports a step number and a phase to the watchdog.
        everybody: All ranks of the loop: more of them where several hold a model together.
        sums: Whether the ranks' gradients are added up, not averaged.
    """

    def __init__(
        self,
        comm: Communicator,
        beat: Callable[[int, str], None],
        everybody: Communicator,
        *,
        sums: bool = False,
    ) -> None:
        self._comm, self.sums = comm.duplicate(), sums
        self._whole = everybody.size / comm.size
        """By how much a sum is multiplied: torch leaves the mean over ranks that hold a model."""
        self._thread = get_ident()
        self._end_draws = seed_apart(everybody)
        # Of this thread, and GPUs have threads of their own.
        self._equal = HERE.equal if comm is everybody else None
        self._beat = beat
        self.models: list[AttachedModel] = []
        self.rounds = 0
        """How often gradients were averaged."""
        self.unfinished = False
        """Whether a backward pass has begun and not ended."""
        self.factor = 1.0
        """How much this rank's loss counts in the mean over ranks, where it is not weighted."""
        self.weight = 1.0
        """How much this rank's loss counted in the last pass."""
        self.in_step_only = False
        """Whether this rank's batch is a sample of others, which only keeps it in step."""
        self.accumulating = False
        """Whether passes only add at present."""
        self.divided = False
        """Whether a shared loader divides the data."""
        self.looks_at_loss = not sums and comm.size > 1 and comm.rank == 0
        """Whether to say it where N ranks have another loss than one process."""
        self._samples: int | None = None
        self._graph: dict[nn.Parameter, torch.Tensor] = {}
        """This rank's gradients that are not averaged yet, where they are to have a graph."""
        self._seen = 0
        """Of this pass's first gradient, 0 where it is 0."""
        self._alike = 0

    def on_gradient(self, gradient: torch.Tensor) -> float:
        """Hook: a pass has reached an attached parameter. By how much its gradient counts."""
        if not self.unfinished and not self.accumulating:
            self.unfinished = True
            looks = self.rounds < _LOOKS and not self.divided and not gradient.is_sparse
            if looks and gradient.any():
                self._seen = int.from_bytes(fingerprint([gradient])[:3], "little")
            self._beat(self.rounds, "backward()")
            asks = self.looks_at_loss and self.rounds < _LOOKS
            if asks and (remark := remark_on_loss(self._thread, self._comm.size)):
                self.looks_at_loss = False
                say(remark)
            at_end_of_pass(self._end)
        if torch.is_grad_enabled():  # in a pass with create_graph=True only
            with_graph(self._graph, gradient * self.pending)
        return self.pending

    @property
    def pending(self) -> float:
        """By how much this rank's gradients are multiplied as they come; weighted losses are."""
        if self.sums:
            return self._whole if self.factor else 0.0
        return self.factor if self._samples is None else 1.0

    def counts_here(self) -> tuple[int, int]:
        """Local. What this rank's pass adds to the ranks and the samples that a mean is over."""
        return int(not self.sums), self._samples or 0

    def weigh(self, samples: int) -> None:
        """Local. The next gradients are sums over so many samples more.

        Raises:
            UsageError: the loss is a sum already.
        """
        if self.sums:
            raise UsageError(
                'sync.backward(loss, samples=n) is for means, and hpctrain.attach(..., loss="sum") '
                "adds gradients up as they are: call loss.backward()"
            )
        self._samples = samples + (self._samples or 0)

    def accumulate(self, begins: bool) -> None:
        """Local. Passes only add from now on, or the next one ends together again."""
        self.accumulating = begins
        for model in self.models:
            model.disarm() if begins else model.arm()

    @torch.no_grad()
    def meet(self, at: At) -> list[int]:
        """Collective. Average all gradients that some rank has and the others do not.

        Returns:
            How many ranks came from each place.

        Raises:
            UsageError: on all ranks, where they came from places that do not fit.
        """
        self._beat(self.rounds, at.words)
        said = np.zeros(_MODELS, dtype=np.int64)
        said[at] = 1
        said[_SEEN], said[_SEEN_SQ] = self._seen, self._seen**2
        if at is At.BACKWARD and self._samples is not None:
            said[_WEIGHTED], said[_SAMPLES] = 1, self._samples
        if self._equal is not None:
            said[_DRAWN:_MODELS] = self._equal.told()
        said = np.concatenate([said, *(model.told() for model in self.models)])
        self._comm.allreduce(said)
        self._require_fit(at, said)
        same = self._equal is None or self._equal.heard(
            said[_DRAWN:_MODELS].tolist(), self._comm.size
        )
        if not same and not self.divided:
            raise UsageError(
                "the ranks have shuffled the data differently, and would take some samples twice: "
                "before that a rank was seeded differently, or had shuffled something alone. Let "
                "all do the same, or give that a generator of its own: DataLoader(generator=...)"
            )
        places: list[int] = said[: len(At)].tolist()
        here = self.counts_here() if at is At.BACKWARD else (0, 0)
        if at is At.BACKWARD:
            self.weight = self.pending if self._samples is None else float(self._samples)
            self._samples = None
        if places[At.BACKWARD]:
            counted = 1 if self.sums else places[At.BACKWARD], int(said[_SAMPLES])
            self._average(counted, here, said[_MODELS:].tolist())
            self.rounds += 1
            self._compare(int(said[_SEEN]), int(said[_SEEN_SQ]))
        self._beat(self.rounds, "the loop")
        return places

    def finish_step(self) -> None:
        """Collective. Take part with nothing in the passes that other ranks still make."""
        if any(model.open for model in self.models):
            self.meet(At.BACKWARD)  # what was accumulated and not averaged
        while self.meet(At.STEP)[At.BACKWARD]:
            pass

    def leave(self) -> int:
        """Collective. Take part with nothing until all ranks have left; how often that was."""
        missed = 0
        while self.meet(At.LEAVING)[At.LEAVING] < self._comm.size:
            missed += 1
        return missed

    def close(self, *, together: bool) -> None:
        """Forget these ranks; collective with `together`."""
        RUNNING[:] = [pair for pair in RUNNING if pair[1] is not self]
        self._end_draws(together)

    def _end(self) -> None:
        self.unfinished = False
        self.meet(At.BACKWARD)

    def _average(self, counted: tuple[int, int], here: tuple[int, int], told: list[int]) -> None:
        """Collective. Every model that a pass reached on any rank, by what all told of it."""
        adds, reached, rest = any(model.adds for model in self.models), [], iter(told)
        for model in self.models:
            is_open, *ranks = islice(rest, 1 + len(model.parameters))
            if is_open:
                model.average(counted, here, ranks)
                reached += [p for p in model.flat.parameters if p.grad is not None]
        graph, self._graph = self._graph, {}
        if graph:
            divisor = max(1, counted[1] or counted[0])
            differentiable(graph, reached, divisor, self._comm, partial(self._derive, adds))

    def _derive(self, adds: bool) -> None:
        """Collective. Before a derivative of gradients."""
        if adds:
            raise UsageError(
                "these gradients are the sum of several backward passes, and the derivative of the "
                "last one only is known: put the others inside `with sync.accumulate():`"
            )
        self.meet(At.DERIVING)

    def _compare(self, seen: int, squares: int) -> None:
        """Say it where all ranks' first gradients were the same: they read the same batches."""
        size, self._seen = self._comm.size, 0
        self._alike += size > 1 and seen > 0 and size * squares == seen**2  # all are equal
        if self._alike == _LOOKS == self.rounds and self._comm.rank == 0:
            say(
                f"all ranks had the same gradients in the first {_LOOKS} passes. Do they read the "
                "same batches? loader = hpctrain.share(loader) gives each rank its part"
            )

    def _require_fit(self, at: At, said: np.ndarray) -> None:
        size, left = self._comm.size, int(said[At.LEAVING])
        alike = At.VALUE, At.NEXT, At.GATHERED, At.DERIVING
        together = any(0 < said[place] < size for place in alike)
        if together or 0 < said[At.CHECK] < size - left:
            places = [list(At)[text[0]].words for text in self._comm.allgather_bytes(bytes([at]))]
            where = ", ".join(f"rank {rank} in {place}" for rank, place in enumerate(places))
            if said[At.GATHERED] or said[At.DERIVING]:
                raise UsageError(
                    f"the ranks are at different places: {where}. What depends on sync.gather(x), "
                    "or on gradients of backward(create_graph=True), all ranks differentiate"
                )
            raise UsageError(
                f"the ranks are at different places: {where}. All need as many batches, which "
                "hpctrain.share(loader) gives them, and must decide alike when to skip one or to "
                "stop: by sync.mean(x) or sync.broadcast(x). In an evaluation they may have "
                "different numbers of batches: call sync.mean(x) or sync.sum(x) after it"
            )
        if 0 < said[_WEIGHTED] < said[At.BACKWARD]:
            raise UsageError(
                "some ranks called sync.backward(loss, samples=n) and others loss.backward() in "
                "the same pass; use one of them on all ranks"
            )


RUNNING: list[tuple[Communicator, Passes]] = []
"""Of this process: models attached over the same ranks end their passes together."""


def passes_over(comm: Communicator) -> Passes | None:
    """Local. Where models are attached over these ranks."""
    return next((passes for known, passes in RUNNING if known is comm), None)


def at_end_of_pass(call: Any) -> None:
    """Call once the outermost backward pass under way has added all gradients. In a hook only."""

    def end() -> None:
        node = torch_compat.current_autograd_node()
        if node is None:
            # Behind those that others have queued: fully_shard finishes its gradients in one.
            torch_compat.queue_backward_callback(call)
            return
        # The pass inside a reentrant checkpoint has ended, and the one around it goes on.

        def again(*_: object) -> None:
            handle.remove()
            at_end_of_pass(call)

        handle = node.register_hook(again)

    torch_compat.queue_backward_callback(end)
