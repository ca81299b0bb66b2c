"""Identifies the pretrained weights that a LoRA run leaves out of its checkpoints."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

BASE_KEY = "base"
"""Name of the checkpoint counter that holds the digest of the frozen base."""


@dataclass
class FrozenBase:
    """Describes the pretrained model inside a LoRA model, whose attribute `frozen_base` it is."""

    source: str
    """The settings of [model] that say where the pretrained model came from."""
    new_parameters: list[str]
    """The parameters that the source did not supply, by the pretrained model's names."""
    names: dict[str, str]
    """Maps each `state_dict()` key that belongs to the pretrained model to its name in there."""
    omitted: list[str]
    """Those of the keys that the source has supplied and that are not trained."""
    digest: str = ""
    """The result of `hash_tensors` for the omitted keys."""
    is_from_copy: bool = False
    """True if the weights were read from the run's own copy."""
    widened: tuple[str, ...] = ()
    """The keys whose bfloat16 tensors this process holds in float32."""

    def hash_tensors(self, state: Mapping[str, Tensor]) -> str:
        """Return the SHA-256 of the names, types, shapes and values of the omitted tensors."""
        digest = hashlib.sha256()
        tensors = {self.names[key]: state[key] for key in self.omitted}  # a tied tensor once
        for name, tensor in sorted(tensors.items()):
            digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}".encode())
            digest.update(tensor.detach().cpu().flatten().view(torch.uint8).numpy().data)
        return digest.hexdigest()


def find_frozen_base(module: nn.Module) -> FrozenBase | None:
    """Return the description of a model's base if [lora] has built the model, or else None."""
    base = vars(module).get("frozen_base")
    return base if isinstance(base, FrozenBase) else None
