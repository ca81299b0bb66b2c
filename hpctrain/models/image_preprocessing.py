"""Finds the normalization and the image size that a pretrained image model expects."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path
from typing import Any

from torch import nn

from hpctrain.data.config import ImageFolder, Images, Source
from hpctrain.data.sources.tokenizer import OFFLINE_ADVICE
from hpctrain.data.spec import Spec
from hpctrain.errors import DataError, warn_user
from hpctrain.models.hugging_face import find_hf_models, unwrap_peft
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.shared_errors import run_on_rank_zero

_HUB_ARGUMENTS = ("cache_dir", "local_files_only", "revision", "subfolder", "token")
_PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")


def find_image_preprocessing(
    module: nn.Module, args: dict[str, Any], data: Source, spec: Spec, comm: Communicator
) -> dict[str, Any]:
    """Return the keys of [data] that a pretrained image model sets for a new run. Collective.

    These are `mean`, `std` and `side`, unless the user has set them. `args` is [model.args].

    Raises:
        DataError: The normalization is needed, and the model's image processor is damaged or
            missing from the cache.
    """
    models = [
        model
        for model in map(unwrap_peft, find_hf_models(module))
        if model.main_input_name == "pixel_values" and _has_loaded_weights(model)
    ]
    if not isinstance(data, Images) or len(models) != 1:
        return {}
    model = models[0]
    keys = [] if data.mean else ["mean", "std"]
    config = getattr(model.config, "vision_config", model.config)
    # A user's own module may have been built for the default size.
    is_sized = model is unwrap_peft(module) and hasattr(config, "image_size")
    if is_sized and isinstance(data, ImageFolder) and "side" not in data.model_fields_set:
        keys.append("side")
    if not keys:
        return {}
    found = run_on_rank_zero(comm, lambda: _inspect(model, args, spec.input_shape[0], keys))
    return {key: found[key] for key in keys if key in found}


def _has_loaded_weights(model: Any) -> bool:
    loaded = any(hasattr(parameter, "_is_hf_initialized") for parameter in model.parameters())
    return loaded and bool(model.name_or_path)


def _inspect(model: Any, args: dict[str, Any], channels: int, keys: list[str]) -> dict[str, Any]:
    """Return the keys of [data] that follow from a model's image processor."""
    name = model.name_or_path
    options = {key: args[key] for key in _HUB_ARGUMENTS if key in args}
    load = sys.modules["transformers"].AutoImageProcessor.from_pretrained
    try:
        processor = load(name, trust_remote_code=args.get("trust_remote_code", False), **options)
        found = _measure(processor, channels)
    except Exception as error:  # each processor has its own errors
        # A wrong size does no silent harm: a model that needs its own refuses the first batch.
        if "mean" in keys and not _is_known_to_lack_processor(name, options):
            raise DataError(
                f'the image processor of "{name}" cannot be used: {error}\n{OFFLINE_ADVICE}. Or '
                "set data.mean and data.std to what the model expects"
            ) from error
        found = {}
    if "mean" in keys and "mean" not in found:
        warn_user(
            f'warning: "{name}" has no image processor for these images, so its normalization is '
            "unknown. If you know it, set data.mean and data.std"
        )
    if isinstance(args.get("image_size"), int):
        found["side"] = args["image_size"]
    return found


def _measure(processor: Any, channels: int) -> dict[str, Any]:
    """Return the `mean`, `std` and `side` that have the effect of an image processor.

    They are measured on a black and a white image, because processors also rescale and shift the
    pixels, by keys that differ between the architectures.
    """
    means = getattr(processor, "image_mean", None)
    if channels not in (1, 3) or (isinstance(means, list | tuple) and len(means) != channels):
        return {}
    new_image = import_module("PIL.Image").new
    mode = "RGB" if channels == 3 else "L"
    images = [new_image(mode, (256, 256), color) for color in ("black", "white")]
    pixels_BCHW = processor(images, return_tensors="pt")["pixel_values"].double()
    if pixels_BCHW.ndim != 4 or pixels_BCHW.shape[1] != channels:
        return {}
    height, width = pixels_BCHW.shape[2:]
    black_C, white_C = pixels_BCHW[:, :, height // 2, width // 2]
    std_C = 1 / (white_C - black_C)
    # Rounding removes the errors of float32, and adding 0 turns -0.0 into 0.0.
    found: dict[str, Any] = {
        "mean": [round(value, 6) + 0 for value in (-black_C * std_C).tolist()],
        "std": [float(f"{value:.6g}") for value in std_C.tolist()],
    }
    if height == width and getattr(processor, "do_resize", True):
        found["side"] = height
    return found


def _is_known_to_lack_processor(name: str, options: dict[str, Any]) -> bool:
    """Return True if a model has no image processor, as opposed to one that is not in the cache."""
    subfolder = Path(options.get("subfolder", ""))
    if Path(name).is_dir():
        return not any((name / subfolder / file).exists() for file in _PROCESSOR_FILES)
    # The cache remembers a file that the hub does not have.
    hub = import_module("huggingface_hub")
    file = str(subfolder / _PROCESSOR_FILES[0])
    cached = hub.try_to_load_from_cache(
        name, file, options.get("cache_dir"), options.get("revision")
    )
    return cached is hub._CACHED_NO_EXIST  # noqa: SLF001 - documented, in spite of its name
