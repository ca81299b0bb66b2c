"""Finds the tokenizer, image processor or processor that belongs to a configured run's model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

from hpctrain.data.config import ImageFolder, Images, Text
from hpctrain.data.sources.image_folder import make_hf_image_processor
from hpctrain.data.sources.tokenizer import load_tokenizer, vocabulary_size
from hpctrain.errors import warn_user
from hpctrain.models.hugging_face import unwrap_peft

if TYPE_CHECKING:
    from hpctrain.data.config import Source
    from hpctrain.data.spec import DataSets

_LOCATION_ARGS = ("cache_dir", "revision", "subfolder", "token", "trust_remote_code")
"""The arguments of `from_pretrained` that select or unlock a model's files."""


def iter_preprocessors(
    module: Any, source: Source, data: DataSets, model_args: Mapping[str, Any]
) -> Iterator[Any]:
    """Yield the objects that prepare a Hugging Face model's inputs; they load only on demand.

    Args:
        module: The model.
        source: The [data] section.
        data: The datasets that were loaded from it.
        model_args: The table [model.args].
    """
    if data.tokenizer is not None:
        yield data.tokenizer
    elif isinstance(source, Text) and source.tokenizer:
        yield load_tokenizer(source.tokenizer)
    elif isinstance(source, ImageFolder):
        yield make_hf_image_processor(source)
    elif isinstance(source, Images):
        if source.mean:  # else the run has measured its own normalization
            yield _make_fixed_size_processor(source, data.spec.input_shape)
    elif not isinstance(source, Text) or source.has_token_ids:  # else bytes or characters
        model = unwrap_peft(module)
        location = {key: model_args[key] for key in _LOCATION_ARGS if key in model_args}
        if (processor := _find_pretrained_processor(model, location)) is not None:
            yield processor
        elif model.main_input_name == "input_ids":
            warn_user(
                "warning: no tokenizer that fits the model was found beside its pretrained "
                "weights, so the run folder has none. Give yours to transformers.pipeline, or add "
                "it with tokenizer.save_pretrained(FOLDER)"
            )


def _make_fixed_size_processor(source: Images, shape_CHW: tuple[int, ...]) -> Any:
    """Return an image processor for images that have trained at their own size, as CIFAR's do."""
    transformers = import_module("transformers")
    make = getattr(transformers, "ViTImageProcessorPil", None) or transformers.ViTImageProcessor
    _, height, width = shape_CHW
    size = {"height": height, "width": width}
    return make(size=size, image_mean=source.mean, image_std=source.std)


def _find_pretrained_processor(model: Any, location: dict[str, Any]) -> Any:
    """Return the processor, tokenizer or image processor beside a model's weights, if it fits."""
    # A model that was built from a downloaded config also has a `name_or_path`.
    if not any(hasattr(parameter, "_is_hf_initialized") for parameter in model.parameters()):
        return None
    transformers = import_module("transformers")
    # The cache comes first, because a node without internet waits long for the hub.
    for is_local in True, False:
        options = {"trust_remote_code": False, "local_files_only": is_local} | location
        # Each class of transformers raises its own type of error for files that are missing.
        with suppress(Exception):
            processor = transformers.AutoProcessor.from_pretrained(model.name_or_path, **options)
            tokenizer = getattr(processor, "tokenizer", processor)
            # The vocabulary of a speech model's tokenizer need not be that of any embeddings.
            if model.main_input_name != "input_ids":
                return processor
            # Where it finds no tokenizer, transformers makes one without a vocabulary.
            if len(tokenizer) > len(tokenizer.all_special_tokens):
                original = transformers.AutoConfig.from_pretrained(model.name_or_path, **options)
                return processor if _fits_embeddings(tokenizer, model, original) else None
    return None


def _fits_embeddings(tokenizer: Any, model: Any, original_config: Any) -> bool:
    """Return False if a pretrained model's own tokenizer cannot be the one that it trains with."""
    n_embeddings = model.config.get_text_config().vocab_size
    if n_embeddings != original_config.get_text_config().vocab_size:  # they were resized
        return bool(n_embeddings == vocabulary_size(tokenizer))
    # Published models have spare embeddings, and some lack those of the tokenizer's added tokens.
    return bool(tokenizer.vocab_size <= n_embeddings)
