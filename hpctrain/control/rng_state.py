"""Seeds, checkpoints and restores the global random number generators of a rank."""

from __future__ import annotations

import numpy as np
import torch

from hpctrain.data.shared_rng import GLOBAL_RNGS
from hpctrain.state import Placed, State


class RngState:
    """The global RNG state of Python, NumPy and torch on this rank, used by dropout and user code.

    Sample order and augmentation do not depend on it: they follow from (seed, epoch, sample). The
    state is saved per rank. After a change of the world size it is seeded anew from (seed, rank,
    samples).
    """

    def __init__(self, seed: int, rank: int) -> None:
        self._seed = seed
        self._rank = rank
        self.gpu: torch.device | None = None
        """The GPU whose generator is saved; None for the current one."""

    def seed_for_model_init(self) -> None:
        """Seed all ranks identically, so that they initialize the same parameters."""
        self._seed_all_generators(self._seed)

    def seed_per_rank(self, samples: int) -> None:
        """Seed each rank differently, so that dropout masks are independent."""
        sequence = np.random.SeedSequence((self._seed, self._rank, samples))
        self._seed_all_generators(int(sequence.generate_state(1)[0]))

    def seed_for_validation(self) -> None:
        """Seed each rank differently, but alike for all validations of a run."""
        sequence = np.random.SeedSequence((self._seed, self._rank), spawn_key=(1,))
        self._seed_all_generators(int(sequence.generate_state(1)[0]))

    def state(self) -> State:
        """Return the Python, NumPy and torch RNG states as integer tensors, for a checkpoint."""
        tensors = GLOBAL_RNGS.state()
        if torch.cuda.is_initialized():  # reading it would initialize CUDA in a CPU run
            tensors["cuda"] = torch.cuda.get_rng_state(self.gpu or "cuda")
        placed = {name: Placed(t, "per_rank", "reset") for name, t in tensors.items()}
        return State(tensors=placed)

    def load_state(self, state: State) -> None:
        """Restore the Python, NumPy and torch random number generators from a checkpoint.

        The current seeds are kept if the world size has changed.
        """
        tensors = {name: placed.tensor for name, placed in state.tensors.items()}
        if "torch" not in tensors:
            return
        GLOBAL_RNGS.load_state(tensors)
        if "cuda" in tensors and torch.cuda.is_initialized():
            torch.cuda.set_rng_state(tensors["cuda"], self.gpu or "cuda")

    def reseed_rnn_dropout(self) -> None:
        """Under deterministic algorithms, let the next step's RNNs follow the GPU's generator.

        cuDNN draws their dropout from a hidden state, which torch seeds from the generator only
        after that was set, as it is at a resume. The seeding takes about a millisecond.
        """
        if torch.are_deterministic_algorithms_enabled() and torch.cuda.is_initialized():
            gpu = self.gpu or "cuda"
            torch.cuda.set_rng_state(torch.cuda.get_rng_state(gpu), gpu)

    @staticmethod
    def _seed_all_generators(seed: int) -> None:
        torch.manual_seed(seed)  # seeds the GPUs too
        GLOBAL_RNGS.seed(seed)
