"""One interface to every kind of random generator that a script may shuffle with."""

import random

import numpy as np
import torch

GLOBAL = {"torch": torch.default_generator, "python": random, "numpy": np.random}
OWN = {
    "torch_generator": lambda seed: torch.Generator().manual_seed(seed),
    "python_generator": random.Random,
    "numpy_generator": np.random.default_rng,
    "in_a_dictionary": np.random.RandomState,
}
SOURCES = [*GLOBAL, *OWN]


class RandomSource:
    """A seeded generator, and in `tracked` the arguments that `track` needs for it."""

    def __init__(self, name, seed):
        self.tracked = {}
        if name == "torch":
            self.rng = torch.manual_seed(seed)
        elif name in GLOBAL:
            self.rng = GLOBAL[name]
            self.rng.seed(seed)
        else:
            self.rng = OWN[name](seed)
            self.tracked[name] = {"rng": self.rng} if name == "in_a_dictionary" else self.rng

    def permutation(self, n):
        if isinstance(self.rng, torch.Generator):
            return torch.randperm(n, generator=self.rng).tolist()
        order = list(range(n))
        self.rng.shuffle(order)
        return order

    def uniform(self):
        if isinstance(self.rng, torch.Generator):
            return torch.rand((), generator=self.rng).item()
        return self.rng.random()
