"""Finds the momentum of torch's Adam and AdamW, which top-k changes during their step."""

from __future__ import annotations

import inspect
from typing import NamedTuple

import torch
from torch import Tensor


class FirstMoment(NamedTuple):
    """Adam's running mean of one parameter's gradient."""

    values: Tensor | None
    """The live `exp_avg`, in the parameter's shape; None before the optimizer's first step."""
    beta: float
    maximize: bool = False


def find_first_moments(optimizer: torch.optim.Optimizer) -> dict[Tensor, FirstMoment]:
    """Return each parameter's first moment; {} unless `step` is that of Adam or AdamW."""
    # A subclass with a step of its own may clip the gradient first, or use the moment differently.
    known = [inspect.unwrap(cls.step) for cls in (torch.optim.Adam, torch.optim.AdamW)]
    # A wrapper class may lack `step`, and forward the call through `__getattr__`.
    step = getattr(type(optimizer), "step", None)
    if step is None or inspect.unwrap(step) not in known:
        return {}
    moments = {}
    for group in optimizer.param_groups:
        beta = float(group["betas"][0])
        for parameter in group["params"]:
            values = optimizer.state.get(parameter, {}).get("exp_avg")
            moments[parameter] = FirstMoment(values, beta, group["maximize"])
    return moments
