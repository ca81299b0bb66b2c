"""Built-in models, their losses, and the loading of a user's model.

`config.py` has one configuration class per `model.kind`, for which `builders/models.py` creates the
module. A model is built for the data that it will see (`Spec`) and rejects data that it does not
fit. Its initial values depend only on torch's global seed, which the caller sets first. They are
drawn in float32 and converted afterwards in a float64 run, so both start from the same point.
"""

from __future__ import annotations

from hpctrain.models.config import Cnn, CustomModel, Gpt, Logistic, Mlp, ModelConfig, Resnet20, Unet

__all__ = ["Cnn", "CustomModel", "Gpt", "Logistic", "Mlp", "ModelConfig", "Resnet20", "Unet"]
