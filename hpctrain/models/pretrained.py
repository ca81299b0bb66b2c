"""Loads a pretrained model, as from Hugging Face: `kind = "module:Class.from_pretrained"`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from hpctrain.config_base import import_user_function
from hpctrain.data.sources.tokenizer import OFFLINE_ADVICE
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError, DataError

if TYPE_CHECKING:
    from hpctrain.models.config import CustomModel


def load_pretrained_model(config: CustomModel) -> Any:
    """Call the configured `from_pretrained` method with `[model.args]` and return the model. Local.

    Raises:
        ConfigError: The method is missing or rejects the arguments.
        DataError: The model's files are not on this node and cannot be downloaded.
    """
    load = import_user_function("model", config.kind, **config.args)
    try:
        return load(**config.args)
    except OSError as error:
        raise DataError(
            f'model.kind = "{config.kind}" cannot load the model: {error}\n{OFFLINE_ADVICE}'
        ) from error
    except (TypeError, ValueError) as error:
        raise ConfigError(f'model.kind = "{config.kind}" refuses [model.args]: {error}') from error


def prepare_pretrained_model(module: nn.Module, spec: Spec) -> None:
    """Make a loaded model ready for training, and check a language model against the data. Local.

    Raises:
        ConfigError: the data have more tokens or longer windows than the model takes, or it does
            not predict next tokens.
    """
    if hasattr(module, "get_input_embeddings") and not hasattr(module, "per_sample_loss"):
        if spec.task == "language":
            _check_lm_matches_data(module, spec)
        if getattr(module.config, "use_cache", False):
            module.register_forward_pre_hook(_disable_kv_cache, with_kwargs=True)
    module.train()  # from_pretrained switches dropout off


def _check_lm_matches_data(model: Any, spec: Spec) -> None:
    """Check the model's vocabulary size, context length and causality against the data."""
    n_embeddings = model.get_input_embeddings().weight.shape[0]
    if spec.n_outputs > n_embeddings:
        raise ConfigError(
            f"the data have {spec.n_outputs:,} different tokens and the model has only "
            f"{n_embeddings:,}; use the model's own tokenizer"
        )
    longest = getattr(model.config, "max_position_embeddings", None)
    if longest and spec.input_shape and 0 < longest < spec.input_shape[0]:
        raise ConfigError(
            f"a window has {spec.input_shape[0]:,} tokens and the model takes at most "
            f"{longest:,}; set data.context = {longest} or less"
        )
    # Data for a masked model, or with a label for each token, may be read in both directions.
    next_token = spec.ignore_index is None and 2 * spec.n_outputs > n_embeddings
    if next_token and not _is_causal_language_model(model, n_embeddings):
        raise ConfigError(
            f"{type(model).__name__} is no causal language model: it has no logits for the next "
            "token, or sees the tokens that it is to predict. Load a model such as GPT-2 with "
            'model.kind = "transformers:AutoModelForCausalLM.from_pretrained"'
        )


def _is_causal_language_model(model: Any, n_embeddings: int) -> bool:
    """Return True if a language model is causal, so that it cannot see future tokens.

    It tests that the first logits do not depend on the second token; no config tells reliably.
    """
    if model.config.is_encoder_decoder or not model.can_generate():
        return False
    token = n_embeddings // 2
    inputs = torch.tensor([[token, token], [token, token - 1]], device=model.device)
    if model.dtype != torch.float64:
        model.float()  # as training will; half precision is too coarse for this test
    with torch.no_grad():
        first, second = model.eval()(inputs).logits[:, 0]
    return bool((first - second).abs().max() <= 1e-4 * first.abs().max())


def _disable_kv_cache(_: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, Any]:
    """Switch off the key-value cache, which a recomputed layer would append to twice."""
    return args, {"use_cache": False} | kwargs
