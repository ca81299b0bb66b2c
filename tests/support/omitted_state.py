"""Scripts that fail to give some of their state to `track`."""

from __future__ import annotations

import torch
from torch.optim import lr_scheduler, swa_utils

from hpctrain.transport.threads import run_threads
from tests.support.resuming import run


def once(script, folder, *args, **options):
    return run_threads(1, lambda comm: run(script, comm, folder, *args, **options))[0]


def scaled_step(scaler, script):
    scaler.scale(script.loss(torch.ones(1, 4))).backward()
    scaler.step(script.optimizer)
    scaler.update()


def sequence(script):
    first, second = (lr_scheduler.StepLR(script.optimizer, 2) for _ in range(2))
    return lr_scheduler.SequentialLR(script.optimizer, [first, second], [3])


class Hidden:
    """Holds an object where the search of a script's variables does not look."""

    __slots__ = ("value",)

    def __init__(self, value):
        self.value = value


def step(obj, script):
    obj.step()


OMISSIONS = {
    "LambdaLR": ("scheduler", lambda s: lr_scheduler.LambdaLR(s.optimizer, lambda n: 0.9**n), step),
    "SequentialLR": ("scheduler", sequence, step),
    "ReduceLROnPlateau": (
        "scheduler",
        lambda s: lr_scheduler.ReduceLROnPlateau(s.optimizer),
        lambda obj, s: obj.step(1.0),
    ),
    "StepLR": (  # one that steps only at the end of a long epoch
        "scheduler",
        lambda s: lr_scheduler.StepLR(s.optimizer, 1),
        lambda obj, s: None,
    ),
    "GradScaler": ("scaler", lambda s: torch.amp.GradScaler("cpu"), scaled_step),
    "AveragedModel": (
        "average",
        lambda s: swa_utils.AveragedModel(s.model),
        lambda obj, s: obj.update_parameters(s.model),
    ),
    "Adagrad": ("optimizer", lambda s: torch.optim.Adagrad(s.model.parameters()), step),
}
