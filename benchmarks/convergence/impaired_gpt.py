"""A GPT whose last rank is slow or trains on worse data, for the study `groups` of gpt_variants.py.

It is used as `model.kind`, under Open MPI.
"""

from __future__ import annotations

import os
import time

import torch
from torch import Tensor, nn

from hpctrain.builders.models import build_module
from hpctrain.data.spec import Spec
from hpctrain.models import Gpt


def model(spec: Spec, delay_s: float = 0.0, corrupted: float = 0.0) -> nn.Module:
    """Build a GPT of 2 layers of width 64, and impair its training steps on the last rank.

    Args:
        spec: Describes the data.
        delay_s: Seconds that the last rank waits in every forward pass.
        corrupted: Fraction of the last rank's input characters that are replaced by random ones.
    """
    gpt = build_module(Gpt(n_layer=2, d_model=64), spec)
    generator = torch.Generator().manual_seed(0)

    def impair(module: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        if not module.training:
            return inputs
        time.sleep(delay_s)
        (tokens_BT,) = inputs
        noise_BT = torch.randint(spec.n_outputs, tokens_BT.shape, generator=generator)
        is_replaced_BT = torch.rand(tokens_BT.shape, generator=generator) < corrupted
        return (torch.where(is_replaced_BT, noise_BT, tokens_BT),)

    if int(os.environ["OMPI_COMM_WORLD_RANK"]) == int(os.environ["OMPI_COMM_WORLD_SIZE"]) - 1:
        gpt.register_forward_pre_hook(impair)
    return gpt
