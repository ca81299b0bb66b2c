"""RNG handling in a custom training loop: per-rank noise, but identical permutations on all ranks.

Scripts usually set one seed on all ranks. That gives identical models, but afterwards also
identical dropout masks, noise and diffusion steps, whose mean over ranks is as noisy as a single
rank's. So the ranks are reseeded individually once the model exists. This includes ranks that hold
shards of one model, because each has its own samples. Rank 0 keeps its RNG state and draws what a
single process would.

Two things use a shared RNG and stay identical on all ranks: permutations (`data/shared_rng.py`),
and what an optimizer draws in its step, such as added noise or stochastic rounding. When the
training ends, all ranks take rank 0's RNG state, so that the script's next model, for another fold
for example, is identical again.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

import numpy as np
import torch
from torch import nn

from hpctrain.control.rng_state import RngState
from hpctrain.custom_loop.core.collectives import broadcast_object, equal_on_all_ranks, hash_tensors
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage, UpdateHooks
from hpctrain.data.shared_rng import ACTIVE_RNG, GLOBAL_RNGS, RankSyncedRng, patch_rng_functions
from hpctrain.errors import UsageError
from hpctrain.state import Placed, State
from hpctrain.torch_compat import count_step_hooks
from hpctrain.transport.communicator import Communicator


def seed_per_rank(comm: Communicator) -> Callable[[bool], None]:
    """Give each rank its own random seed, so that dropout masks and noise differ. Collective.

    Only ranks whose RNG state equals a lower rank's are reseeded. The call also turns on the shared
    RNG, a separate generator that keeps permutations identical on all ranks. Ranks that the script
    has seeded differently keep their seeds.

    Returns:
        A function that turns the shared RNG off. With True it is collective, and all ranks continue
        from rank 0's RNG state.
    """
    if comm.size == 1 or ACTIVE_RNG.shared is not None:  # or already done for another model
        return lambda collective: None
    local_state = GLOBAL_RNGS.state()
    # Python's and NumPy's RNGs may be unseeded and differ, so the shared RNG starts from rank 0's.
    shared_state = broadcast_object(comm, local_state, "the random state")
    for name, set_seed in (
        ("torch", torch.manual_seed),
        ("python", GLOBAL_RNGS.python.seed),
        ("numpy", lambda seed: GLOBAL_RNGS.numpy.seed(seed % 2**32)),
    ):
        hashes = comm.allgather_bytes(hash_tensors([local_state[name]]))
        if hashes[comm.rank] in hashes[: comm.rank]:
            # Derive the seed from this library's state only: the others may be unseeded.
            bits = int.from_bytes(hashes[comm.rank], "little")
            (rank_seed,) = np.random.SeedSequence((bits, comm.rank)).generate_state(1, np.uint64)
            set_seed(int(rank_seed))
    unpatch = patch_rng_functions()
    ACTIVE_RNG.shared = RankSyncedRng(shared_state)

    def restore_rng(collective: bool) -> None:
        ACTIVE_RNG.shared = None
        unpatch()
        if collective:
            # The seed is unused, because this object only copies RNG states.
            rng = RngState(seed=0, rank=comm.rank)
            tensors = {name: placed.tensor for name, placed in rng.state().tensors.items()}
            received = broadcast_object(comm, tensors, "the random state")
            rng.load_state(State({name: Placed(t) for name, t in received.items()}))

    return restore_rng


@torch.no_grad()
def broadcast_new_parameters(comm: Communicator, parameters: list[nn.Parameter]) -> None:
    """Broadcast rank 0's values of parameters that were created during training. Collective.

    Nothing changes if they are already equal on all ranks. Otherwise their gradients are dropped,
    because they were computed for other values.

    Raises:
        UsageError: The number, shapes or dtypes of the parameters differ between ranks.
    """
    shapes = [(str(p.dtype), tuple(p.shape)) for p in parameters]
    if not equal_on_all_ranks(comm, str(shapes).encode()):
        raise UsageError(
            "the ranks have added different layers to the model (this rank has added "
            f"{len(parameters)} parameter(s)); all must add the same at the same step"
        )
    if equal_on_all_ranks(comm, hash_tensors(parameters)):
        return
    for parameter in parameters:
        parameter.copy_(broadcast_object(comm, parameter.detach(), "a new parameter"))
        parameter.grad = None


class SameRngInOptimizerStep:
    """Makes `optimizer.step()` draw the same random numbers on all ranks.

    The step uses an RNG state that all ranks share, and its closure uses the rank's own. A
    stochastic optimizer then makes the same update on all ranks.

    Args:
        hooks: The optimizer hooks of a model whose parameters are replicated on all ranks.
    """

    def __init__(self, hooks: UpdateHooks) -> None:
        self._local_rng = ExitStack()
        """Restores this rank's RNG state when closed."""
        self._is_shared = False
        starts = Event.STEP_CALLED, Event.BEFORE_UPDATE
        ends = Event.BEFORE_CLOSURE, Event.AFTER_UPDATE, Event.UPDATE_SKIPPED
        hooks.subscribe(Stage.OVERRIDE, dict.fromkeys(starts, self._use_shared_rng))
        hooks.subscribe(Stage.RESTORE, dict.fromkeys(ends, self._use_local_rng))

    def _use_shared_rng(self, step: OptimizerStep) -> None:
        """Save torch's global RNG state, and replace it with one that is equal on all ranks."""
        shared = ACTIVE_RNG.shared
        if shared is None or self._is_shared or not step.is_given:
            return
        self._is_shared = True
        gpus = []
        # Setting a GPU's generator makes cuDNN seed its dropout again, which is slow. torch's own
        # optimizers draw nothing, unless the script has added a hook to the two of hpctrain.
        is_from_torch = type(step.optimizer).__module__.startswith("torch.optim.")
        may_draw = not is_from_torch or count_step_hooks(step.optimizer) > 2
        if may_draw and torch.cuda.is_initialized():
            # A script need not make its model's GPU the current one.
            used = (p.device.index for p in optimizer_params(step.optimizer) if p.is_cuda)
            gpus = [next(used, torch.cuda.current_device())]
        self._local_rng.enter_context(torch.random.fork_rng(gpus))
        for index in gpus:
            generator = shared.generator_for_device(torch.device("cuda", index))
            torch.cuda.set_rng_state(generator.get_state(), index)
        torch.default_generator.set_state(shared.torch.get_state())

    def _use_local_rng(self, step: OptimizerStep) -> None:
        """Switch from the RNG state that is equal on all ranks back to this rank's own.

        The shared CPU state is stored first, so that its next use continues the sequence.
        """
        if not (self._is_shared and step.is_given):
            return
        self._is_shared = False
        if ACTIVE_RNG.shared is not None:
            ACTIVE_RNG.shared.torch.set_state(torch.default_generator.get_state())
        self._local_rng.close()


class LoopRngState(RngState):
    """Saves and restores the random number generators of a training loop in checkpoints.

    These are this rank's own generators, and the shared RNG that is identical on all ranks.
    """

    def __init__(self, seed: int, comm: Communicator) -> None:
        super().__init__(seed, comm.rank)
        self._single_rank = comm.size == 1

    def state(self) -> State:
        """Return the state of this rank's RNGs and of the RNG that is equal on all ranks.

        The latter can be restored at any world size. Local.
        """
        state = super().state()
        shared = GLOBAL_RNGS if self._single_rank else ACTIVE_RNG.shared
        if shared:
            state.tensors |= {f"equal.{name}": Placed(t) for name, t in shared.state().items()}
        return state

    def restore(self, state: State, samples: int) -> None:
        """Restore the RNG state of a checkpoint that was taken after `samples` samples. Local.

        If the world size has changed, this rank's generators are reseeded from `samples` instead.
        `RandomReplay` then resynchronizes the generators that had been equal on all ranks.
        """
        shared = {name: placed.tensor for name, placed in state.below("equal").tensors.items()}
        # A rank's own states are loaded only at the world size that saved them.
        same_size = "torch" in state.tensors
        # Turn the shared RNG off, or the seeding below would reseed it too.
        shared_rng = ACTIVE_RNG.shared
        ACTIVE_RNG.shared = None
        if same_size:
            self.load_state(state)
        else:
            self.seed_per_rank(samples)
        if shared and shared_rng is not None:
            shared_rng.load_state(shared)
        elif shared and not same_size:
            GLOBAL_RNGS.load_state(shared)
        # Leave the shared RNG off if a checkpoint of this world size was saved without it.
        if shared or not same_size:
            ACTIVE_RNG.shared = shared_rng
