"""Detection of tensors that a loop carries from one step to the next, which checkpoints miss."""

from __future__ import annotations

import sys

import numpy as np
import pytest
import torch

from hpctrain.custom_loop.checks.prefetched_batch_warning import warn_on_prefetched_batches
from hpctrain.errors import warn_user


def steps(count):
    """Yield step numbers like `sync.steps` in a tracked loop."""
    return warn_on_prefetched_batches(
        iter(range(count)), sys._getframe(1), lambda _, text: warn_user(text)
    )


def draw():
    return torch.zeros(2), torch.ones(2)


def prefetch():
    """nanoGPT's loop."""
    x, y = draw()
    best, began, mean = torch.tensor(9.0), 0, -1.0
    for step in steps(2):
        if step % 2 == 0:
            losses = {"val": x.mean()}
            if losses["val"] < best:
                best = losses["val"]
        for _ in range(2):
            loss = (x - y).sum()
            x, y = draw()
        mean = 0.9 * mean + 0.1 * float(loss)
        began = began + 1


def prefetch_under_a_progress_bar():
    batch = {"inputs": draw()}
    for _, _ in zip(
        range(2),
        enumerate(steps(2)),
        strict=False,
    ):
        loss = sum(tensor.sum() for tensor in batch["inputs"])
        batch = {"inputs": draw(), "loss": loss}


def state_of_an_environment():
    observation = np.zeros(3)
    for _ in steps(3):
        with torch.no_grad():
            action = torch.from_numpy(observation).sum()
        observation = observation + float(action)


def hidden_state():
    hidden = None
    for step in steps(3):
        if step == 0:
            hidden = torch.zeros(4)
        hidden = hidden.tanh()


def no_prefetch():
    """All is fetched in the step that uses it."""
    x, rows = draw()
    for step in steps(3):
        if step:
            x, y = draw()
        else:
            x, (y, _) = torch.ones(2), draw()
        rows = [x * y for y in draw()]
        for x in rows:
            y = x
        rows = torch.stack([x, y])


def one_step():
    x = draw()
    for _ in steps(1):
        x = (x, draw())


@pytest.mark.parametrize(
    ("loop", "names"),
    [
        (prefetch, "x, y"),
        (prefetch_under_a_progress_bar, "batch"),
        (state_of_an_environment, "observation"),
        (hidden_state, "hidden"),
        (no_prefetch, None),
        (one_step, None),
    ],
)
def test_tensors_carried_across_steps_are_reported(loop, names, capfd):
    loop()
    stderr = capfd.readouterr().err
    assert f"the loop carries {names} over" in stderr if names else not stderr


@pytest.mark.parametrize("order", [torch.arange(3), np.arange(3), [0, 1, 2]])
def test_only_an_iterator_over_a_sequence_that_outlives_a_step_gets_a_warning(order, capfd):
    kept = iter(order)
    renewed = iter(order)
    generator = (index for index in order)  # as a tracked loader returns
    for _ in steps(3):
        renewed = iter(order)
        next(kept)
        next(renewed)
        next(generator)
    printed = capfd.readouterr().err
    assert "next(kept)" in printed
    assert printed.count("next(") == 1
