"""Models by name: one file per `kind`, each a config table whose `build(spec)` gives a module.

A model is built for the data it will see (`Spec`), and refuses data it does not fit. Its initial
values depend on torch's global seed only: the caller seeds torch, then calls `build`. They are
drawn in float32; a float64 run converts them afterwards, so both start from the same point.
"""

from __future__ import annotations

from hpctrain.models.config import Cnn, CustomModel, Gpt, Logistic, Mlp, ModelConfig, Resnet20

__all__ = ["Cnn", "CustomModel", "Gpt", "Logistic", "Mlp", "ModelConfig", "Resnet20"]
