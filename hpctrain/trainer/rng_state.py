"""The random generators that models and user data may draw from, as checkpoint state."""

from __future__ import annotations

import numpy as np
import torch

from hpctrain.data.shared_rng import GLOBAL
from hpctrain.state import Placed, State


class RandomState:
    """Generators of Python, NumPy and torch on this rank: dropout, and whatever user code draws.

    Sample order and augmentation do not depend on them: they follow from (seed, epoch, sample).
    Placement per rank; at another number of ranks they start afresh from (seed, rank, samples).
    """

    def __init__(self, seed: int, rank: int) -> None:
        self._seed, self._rank = seed, rank
        self.gpu: torch.device | None = None
        """The GPU whose generator is saved; None for the current one."""

    def seed_model(self) -> None:
        """Equal seeds on all ranks, for equal initial parameters. Local."""
        self._seed_all(self._seed)

    def seed_rank(self, samples: int) -> None:
        """Different seeds on each rank, for independent dropout masks. Local."""
        sequence = np.random.SeedSequence((self._seed, self._rank, samples))
        self._seed_all(int(sequence.generate_state(1)[0]))

    def state(self) -> State:
        """Local. All generators as integer tensors."""
        tensors = GLOBAL.state()
        if torch.cuda.is_initialized():  # to ask for it in a run on CPUs would start it
            tensors["cuda"] = torch.cuda.get_rng_state(self.gpu or "cuda")
        placed = {name: Placed(t, "per_rank", "reset") for name, t in tensors.items()}
        return State(tensors=placed)

    def load_state(self, state: State) -> None:
        """Local. Leaves the present seeds where the state was reset by another number of ranks."""
        tensors = {name: placed.tensor for name, placed in state.tensors.items()}
        if "torch" not in tensors:
            return
        GLOBAL.load(tensors)
        if "cuda" in tensors and torch.cuda.is_initialized():
            torch.cuda.set_rng_state(tensors["cuda"], self.gpu or "cuda")

    @staticmethod
    def _seed_all(seed: int) -> None:
        torch.manual_seed(seed)  # of GPUs too
        GLOBAL.seed(seed)
