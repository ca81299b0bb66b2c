"""Builds states, and writes them as checkpoints."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch

from hpctrain.runs.checkpoint.checkpointer import Checkpointer
from hpctrain.runs.config import CheckpointConfig
from hpctrain.state import Placed, State, shard_bounds

SHARDED = 11


class Ranks:
    """Simulates ranks as threads that offer only a blocking max all-reduce."""

    def __init__(self, size: int) -> None:
        self.size = size
        self._barrier = threading.Barrier(size, timeout=30)
        self._slots = [np.zeros(0)] * size

    def reduce_max(self, rank: int) -> Callable[[np.ndarray], None]:
        def reduce(vector: np.ndarray) -> None:
            self._slots[rank] = vector.copy()
            self._barrier.wait()
            vector[:] = np.max(self._slots, axis=0)
            self._barrier.wait()

        return reduce

    def run(self, function: Callable[[int], object]) -> list:
        results: list = [None] * self.size

        def call(rank: int) -> None:
            try:
                results[rank] = function(rank)
            except BaseException as error:
                results[rank] = error

        threads = [threading.Thread(target=call, args=(rank,)) for rank in range(self.size)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
            assert not thread.is_alive()
        return results


def full_vector(step: int) -> torch.Tensor:
    return torch.arange(SHARDED, dtype=torch.float32) + 100 * step


def make_states(rank: int, size: int, step: int) -> dict[str, State]:
    start, end = shard_bounds(SHARDED, rank, size)
    weight = torch.arange(6, dtype=torch.float64).reshape(2, 3) + step
    residual = torch.full((4,), float(rank + 1) + step, dtype=torch.float32)
    model = State({"weight": Placed(weight)}, {"step": step, "lr": 0.1 / 3})
    exchange = State(
        {
            "residual": Placed(residual, "per_rank", "sum"),
            "velocity": Placed(residual * 2, "per_rank", "mean"),
            "random": Placed(torch.tensor([rank, step], dtype=torch.uint8), "per_rank", "reset"),
            "moment": Placed(full_vector(step)[start:end], "shard"),
        }
    )
    return {"model": model, "exchange": exchange}


def write(folder: Path, size: int, steps: list[int], **options) -> list:
    """All ranks save each of `steps`, waiting for each; the last outcome per rank."""
    config = CheckpointConfig(**options)
    ranks = Ranks(size)

    def rank_main(rank: int):
        saver = Checkpointer(folder, config, rank=rank, size=size, attempt=1)
        for step in steps:
            saver.save(step, make_states(rank, size, step))
            outcome = saver.wait_for_save(ranks.reduce_max(rank))
        return outcome

    return ranks.run(rank_main)


def single_rank_saver(folder: Path, **options) -> Checkpointer:
    return Checkpointer(folder, CheckpointConfig(**options), rank=0, size=1, attempt=1)


def reduce_single_rank(vector: np.ndarray) -> None:
    """Do nothing, which is the max all-reduce of a single rank."""
