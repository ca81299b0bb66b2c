"""Scores that Leader SGD compares to elect a leader; the smallest score wins.

    train_loss: the mean of the replica's last `window` training losses
    probe:      the mean loss on a fixed batch, shared by all replicas, that none trains on

The paper uses the training loss, which is fair if every worker samples from the full dataset. With
fixed shards it favors the worker with the easiest samples, which then leads nearly always. The
probe loss has no such bias. It costs one forward pass over `probe_samples` per election, split
among the ranks of a replica.

Source of train_loss: Teng et al. 2019, arXiv 1905.10395, and the authors' code. They fill the
window with zeros at the start of training; we average only the losses recorded so far.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Protocol

import numpy as np
import torch

from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator


class LeaderElectionScore(Protocol):
    """Interface of the loss that ranks this replica in a leader election; smaller is better."""

    def record_loss(self, loss_sum: float, samples: int) -> None:
        """Record this rank's summed loss and sample count for one training step. Local."""
        ...

    def compute_score(self) -> float:
        """Return the loss by which this replica competes to be leader, or inf if not finite.

        The result is identical on the replica's ranks. Collective over the replica.
        """
        ...

    def state(self) -> State:
        """Return the training losses recorded for leader election, if any, to checkpoint. Local."""

    def load_state(self, state: State) -> None:
        """Restore the training losses recorded for leader election from a checkpoint. Local."""


class TrainLossElectionScore:
    """Leader election score: the replica's mean training loss over a sliding window of steps.

    Args:
        inside: The communicator of the replica's ranks.
        window: Number of steps that the mean covers.
    """

    def __init__(self, inside: Communicator, window: int) -> None:
        self._replica_comm = inside
        self._window = window
        self._losses: deque[tuple[float, int]] = deque(maxlen=window)

    def record_loss(self, loss_sum: float, samples: int) -> None:
        """Append this step's summed loss and sample count to the sliding window. Local."""
        self._losses.append((loss_sum, samples))

    def compute_score(self) -> float:
        """Return the mean training loss over the window; inf before the first step.

        Collective over the replica.
        """
        # The reshape gives even an empty window its two columns: loss sum and samples.
        rows = np.array(self._losses, np.float64).reshape(-1, 2)
        return _allreduce_mean_loss(self._replica_comm, rows.sum(axis=0))

    def state(self) -> State:
        """Return this rank's (window, 2) loss sums and sample counts for the checkpoint. Local.

        The window starts empty after a resume with another world size.
        """
        rows = torch.zeros(self._window, 2, dtype=torch.float64, device="cpu")
        for row, entry in zip(rows, self._losses, strict=False):
            row[:] = torch.tensor(entry, dtype=torch.float64, device="cpu")
        tensors = {"window": Placed(rows, "per_rank", "reset")}
        return State(tensors, {"seen": len(self._losses)})

    def load_state(self, state: State) -> None:
        """Restore the sliding window of losses, if the checkpoint has one for this rank. Local."""
        self._losses.clear()
        if "window" in state.tensors:
            n_filled = int(state.counters["seen"] or 0)  # the other rows are padding
            rows = state.tensors["window"].tensor[:n_filled].tolist()
            self._losses.extend((loss, int(samples)) for loss, samples in rows)


class HeldOutLossElectionScore:
    """Leader election score: the replica's loss on a held-out batch that all replicas share.

    Args:
        inside: The communicator of the replica's ranks.
        forward: Evaluates this rank's part of the probe batch; returns (loss sum, samples). Local.
    """

    def __init__(self, inside: Communicator, forward: Callable[[], tuple[float, int]]) -> None:
        self._replica_comm = inside
        self._forward = forward

    def record_loss(self, loss_sum: float, samples: int) -> None:
        """Do nothing: this score uses the loss on a held-out batch, not the training loss.

        Local.
        """

    def compute_score(self) -> float:
        """Return the model's mean loss on the held-out batch. Collective over the replica."""
        sums = np.array(self._forward(), np.float64)
        return _allreduce_mean_loss(self._replica_comm, sums)

    def state(self) -> State:
        """Return an empty checkpoint state: the held-out loss is recomputed every time. Local."""
        return State()

    def load_state(self, state: State) -> None:
        """Do nothing: the held-out loss is recomputed every time, so nothing is restored. Local."""


def _allreduce_mean_loss(replica_comm: Communicator, sums: np.ndarray) -> float:
    """All-reduce (loss sum, samples) over the replica; return the mean, or inf if not finite."""
    if replica_comm.size > 1:
        replica_comm.allreduce(sums)
    loss_sum, samples = sums.tolist()
    if not samples:
        return math.inf
    mean: float = loss_sum / samples
    if not math.isfinite(mean):
        return math.inf  # a NaN would spoil the election's minimum, whereas inf just loses
    return mean
