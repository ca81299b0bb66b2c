"""What the ranks of a loop of one's own draw: each its own noise, and all the same permutations.

Scripts seed themselves at the top, the same on all ranks. That makes equal models, and afterwards
equal dropout masks, noise and diffusion steps, whose mean over the ranks is as noisy as those of
one. So the ranks are seeded apart when the model is there. Also those that hold parts of one model:
each has samples of its own. Rank 0 keeps its generators, and draws what one process would.

What has to be equal stays so: permutations (`equal_draws`), and what an optimizer draws in its
step, as one that adds noise or rounds by chance. At the end all ranks go on as rank 0, so that what
a script makes next, as for another fold, is equal again.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Any

import numpy as np
import torch
from torch import nn

from hpctrain.custom_loop.collectives import all_equal, fingerprint, from_root
from hpctrain.data.shared_rng import GLOBAL, HERE, EqualGenerators, install
from hpctrain.errors import UsageError
from hpctrain.state import Placed, State
from hpctrain.trainer.rng_state import RandomState
from hpctrain.transport.communicator import Communicator


def seed_apart(comm: Communicator) -> Callable[[bool], None]:
    """Collective. From now on ranks that would draw the same draw different numbers.

    Who has seeded the ranks differently keeps these seeds.

    Returns:
        The end: collective with True, after which all ranks draw what rank 0 draws.
    """
    if comm.size == 1 or HERE.equal is not None:  # of another model of this loop
        return lambda together: None
    install()
    mine = GLOBAL.state()
    # Those of Python and NumPy may be seeded by chance: what all draw alike is rank 0's.
    all_draw = from_root(comm, mine, "the random state")
    for name, seeds in (
        ("torch", torch.manual_seed),
        ("python", GLOBAL.python.seed),
        ("numpy", lambda seed: GLOBAL.numpy.seed(seed % 2**32)),
    ):
        drawn = comm.allgather_bytes(fingerprint([mine[name]]))
        if drawn[comm.rank] in drawn[: comm.rank]:
            # Of this state alone: a script may seed one library, and leave another to chance.
            bits = int.from_bytes(drawn[comm.rank], "little")
            seeds(int(np.random.SeedSequence((bits, comm.rank)).generate_state(1, np.uint64)[0]))
    HERE.equal = EqualGenerators(all_draw)

    def end(together: bool) -> None:
        HERE.equal = None
        if together:
            random = RandomState(0, comm.rank)
            tensors = {name: placed.tensor for name, placed in random.state().tensors.items()}
            found = from_root(comm, tensors, "the random state")
            random.load_state(State({name: Placed(t) for name, t in found.items()}))

    return end


@torch.no_grad()
def take_new(comm: Communicator, parameters: list[nn.Parameter]) -> None:
    """Collective. Parameters that were made on the way become rank 0's, where they differ.

    Their present gradient is then that of other values, and they go without it.

    Raises:
        UsageError: they are not the same parameters on all ranks.
    """
    shapes = [(str(p.dtype), tuple(p.shape)) for p in parameters]
    if not all_equal(comm, str(shapes).encode()):
        raise UsageError(
            f"the ranks have added other layers to the model (this one {len(parameters)} "
            "parameter(s) at once); all must add the same at the same step"
        )
    if all_equal(comm, fingerprint(parameters)):
        return
    for parameter in parameters:
        parameter.copy_(from_root(comm, parameter.detach(), "a new parameter"))
        parameter.grad = None


class EqualSteps:
    """Lets an optimizer's step draw the same on all ranks, but its closure each rank its own.

    Args:
        optimizer: Of the ranks' equal parameters.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._own = ExitStack()
        """Brings the rank's own generators back, while those of all stand in their place."""
        self._step: FrameType | None = None
        """The step for which they do: one may call that of the class it derives from."""
        self._hooks = [
            optimizer.register_step_pre_hook(self._before),
            optimizer.register_step_post_hook(self._after),
        ]

    def remove(self) -> None:
        """The optimizer draws as everything else."""
        for hook in self._hooks:
            hook.remove()
        self._own.close()

    def _before(self, optimizer: Any, args: Any, kwargs: Any) -> Any:
        outer: FrameType | None = sys._getframe(1)
        while outer is not None and outer is not self._step:
            outer = outer.f_back
        if outer is not None:
            return None
        self._own.close()  # the last step has failed, if there is anything to bring back
        self._step = sys._getframe(1)
        self._equal_draws()
        if (closure := kwargs.get("closure")) is None:
            return None

        def own_closure() -> Any:
            self._own_draws()
            try:
                return closure()
            finally:
                self._equal_draws()

        return args, kwargs | {"closure": own_closure}

    def _after(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        if sys._getframe(1) is self._step:
            self._own_draws()
            self._step = None

    def _equal_draws(self) -> None:
        if (equal := HERE.equal) is None:
            return
        gpus = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
        self._own.enter_context(torch.random.fork_rng(gpus))
        if gpus:
            torch.cuda.set_rng_state(equal.on(torch.device("cuda")).get_state())
        torch.default_generator.set_state(equal.torch.get_state())

    def _own_draws(self) -> None:
        if HERE.equal is not None:
            HERE.equal.torch.set_state(torch.default_generator.get_state())
        self._own.close()


class LoopRandomState(RandomState):
    """The random state of a tracked loop: the rank's own, and what all ranks draw alike."""

    def __init__(self, seed: int, comm: Communicator) -> None:
        super().__init__(seed, comm.rank)
        self._alone = comm.size == 1

    def state(self) -> State:
        """Local. What is drawn alike goes on at any number of ranks."""
        state = super().state()
        if equal := GLOBAL if self._alone else HERE.equal:
            state.tensors |= {f"equal.{name}": Placed(t) for name, t in equal.state().items()}
        return state

    def continue_from(self, state: State, samples: int) -> None:
        """Local. Draw on where the state was taken, after so many samples."""
        equal = {name: placed.tensor for name, placed in state.below("equal").tensors.items()}
        same_size = "torch" in state.tensors
        drawn_alike, HERE.equal = HERE.equal, None  # which seeds by hand would seed too
        if same_size:
            self.load_state(state)
        else:
            self.seed_rank(samples)
        if equal and drawn_alike is not None:
            drawn_alike.load(equal)
        elif equal and not same_size:
            GLOBAL.load(equal)
        if equal or not same_size:  # else it began when all ranks drew the same, and ends so
            HERE.equal = drawn_alike
