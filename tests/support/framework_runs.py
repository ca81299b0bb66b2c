"""The data, the model and the stop of the tests of Lightning and Transformers."""

from __future__ import annotations

import random

import torch
from torch import nn
from torch.utils.data import Dataset

from hpctrain.custom_loop.handles.base_loop_handle import get_training_services
from hpctrain.errors import EXIT_STOPPED
from hpctrain.transport.threads import RankError, run_threads


class Noisy(Dataset):
    """With random transforms, which this process draws."""

    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        x = torch.linspace(-1, 1, 6) * (index + 1) / self.count
        return x + 0.1 * torch.randn(6) * random.random()


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 1))


def stop(comm) -> None:
    get_training_services(
        comm
    ).resume_manager._run_manager.stop._stop_file_seen = True  # it is looked for every 2 s


def run(fit, *args, **extra):
    """On one rank; None where it was stopped."""
    try:
        return run_threads(1, lambda comm: fit(comm, *args, **extra))[0]
    except RankError as error:
        if isinstance(error.__cause__, SystemExit) and error.__cause__.code == EXIT_STOPPED:
            return None
        raise


def assert_same_model(loaded: nn.Module, expected: nn.Module, tokens: torch.Tensor) -> None:
    """Assert that two Hugging Face models have the same weights, bit for bit, and compute alike.

    Their logits may differ in the last bits. `from_pretrained` leaves the weights unaligned in the
    mapped file, and the rounding of a matrix product depends on the addresses of its operands.
    """
    torch.testing.assert_close(loaded.state_dict(), expected.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(loaded(tokens).logits, expected(tokens).logits)
