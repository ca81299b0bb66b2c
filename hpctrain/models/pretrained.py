"""Loads a pretrained model, as from Hugging Face, and checks it against the data."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from hpctrain.config_base import import_user_function
from hpctrain.data.config import Source, Text
from hpctrain.data.sources.tokenizer import OFFLINE_ADVICE
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError, DataError, warn_user
from hpctrain.models.hugging_face import find_hf_models, is_hf_model, package_of, unwrap_peft
from hpctrain.transport.launcher_env import detect_launcher_from_env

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


def switch_off_kv_cache(module: Any) -> None:
    """Run a Hugging Face model without its key-value cache, unless a call asks for it. Local."""
    if not is_hf_model(module) or hasattr(module, "per_sample_loss"):
        return
    # A user's subclass may take nothing but the inputs.
    arguments = inspect.signature(unwrap_peft(module).forward).parameters
    if getattr(module.config, "use_cache", False) and arguments.keys() & {"use_cache", "kwargs"}:
        module.register_forward_pre_hook(_disable_kv_cache, with_kwargs=True)


def check_tokenizer_is_named(module: nn.Module, data: Source, spec: Spec) -> None:
    """Check that no pretrained model in a module takes bytes or characters for its tokens. Local.

    Raises:
        ConfigError: One surely does, and its vocabulary does not have their size.
    """
    if not isinstance(data, Text) or data.tokenizer or data.has_token_ids:
        return
    for model in _find_pretrained_text_models(module):
        if _count_embeddings(model) != spec.n_outputs:
            _report_mismatch(module, model, data.describe_missing_tokenizer(model.name_or_path))


def check_language_models(module: nn.Module, spec: Spec, *, is_loaded: bool) -> None:
    """Check the pretrained language models in a module against the data. Local.

    `is_loaded` says that `from_pretrained` returned the module, whatever marks its weights have.

    Raises:
        ConfigError: the data have more tokens or longer windows than a model takes, or it does
            not predict next tokens. A model inside the user's own module only gets a warning.
    """
    if spec.task == "language" and not hasattr(module, "per_sample_loss"):
        is_text_model = is_loaded and hasattr(module, "get_input_embeddings")
        models = [unwrap_peft(module)] if is_text_model else _find_pretrained_text_models(module)
        for model in models:
            _check_lm_matches_data(module, model, spec)


def _find_pretrained_text_models(module: nn.Module) -> list[Any]:
    """Return the Hugging Face models in a module that read tokens and have loaded weights."""
    # transformers marks the parameters that it loads. `name_or_path` does not tell, because a
    # model that is built from a downloaded config has one too.
    return [
        model
        for model in map(unwrap_peft, find_hf_models(module))
        if model.main_input_name == "input_ids"
        and any(hasattr(parameter, "_is_hf_initialized") for parameter in model.parameters())
        and _has_known_embeddings(model)
    ]


def _has_known_embeddings(model: Any) -> bool:
    try:
        return hasattr(model.get_input_embeddings(), "weight")
    except NotImplementedError:  # a user's own architecture need not name them
        return False


def _count_embeddings(model: Any) -> int:
    return len(model.get_input_embeddings().weight)


def _report_mismatch(module: nn.Module, model: Any, problem: str) -> None:
    """Refuse a model that gets the module's inputs as they are, and warn of any other."""
    # A user's own code may embed the tokens itself, or cut a window into chunks.
    first = module[0] if type(module) is nn.Sequential else module
    if model is unwrap_peft(first) and not hasattr(module, "per_sample_loss"):
        raise ConfigError(problem)
    if detect_launcher_from_env().rank == 0:
        warn_user(
            f"warning: {problem}. Ignore this if your module converts the inputs for "
            f"{type(model).__name__}"
        )


def _check_lm_matches_data(module: nn.Module, model: Any, spec: Spec) -> None:
    """Check the vocabulary size, the context length and, if it gives the logits, the causality."""
    n_embeddings = _count_embeddings(model)
    if spec.n_outputs > n_embeddings:
        problem = (
            f"the data have {spec.n_outputs:,} different tokens and the model has only "
            f"{n_embeddings:,}; use the model's own tokenizer"
        )
        _report_mismatch(module, model, problem)
    longest = getattr(model.config, "max_position_embeddings", None)
    if longest and spec.input_shape and 0 < longest < spec.input_shape[0]:
        problem = (
            f"a window has {spec.input_shape[0]:,} tokens and the model takes at most "
            f"{longest:,}; set data.context = {longest} or less"
        )
        _report_mismatch(module, model, problem)
    gives_logits = model is unwrap_peft(module)
    # Data for a masked model, or with a label for each token, may be read in both directions.
    next_token = spec.ignore_index is None and 2 * spec.n_outputs > n_embeddings
    if gives_logits and next_token and not _may_be_causal_language_model(model, n_embeddings):
        raise ConfigError(
            f"{type(model).__name__} is no causal language model: it has no logits for the next "
            "token, or sees the tokens that it is to predict. Load a model such as GPT-2 with "
            'model.kind = "transformers:AutoModelForCausalLM.from_pretrained"'
        )


def _may_be_causal_language_model(model: Any, n_embeddings: int) -> bool:
    """Return False if a model has no logits for the next token, or sees future tokens.

    It tests that the first logits do not depend on the second token; no config tells reliably.
    """
    # A user's own architecture may predict tokens without having a `generate` method.
    lacks_head = package_of(model) == "transformers" and not model.can_generate()
    if model.config.is_encoder_decoder or lacks_head:
        return False
    token = n_embeddings // 2
    inputs = torch.tensor([[token, token], [token, token - 1]], device=model.device)
    if model.dtype != torch.float64:
        model.float()  # as training will; half precision is too coarse for this test
    modes = {part: part.training for part in model.modules()}
    try:
        with torch.no_grad():
            outputs = model.eval()(inputs)
    except Exception as error:
        # Kernels such as FlashAttention need the GPU and autocast, which the model gets only later.
        # Any other error recurs in the first batch.
        if detect_launcher_from_env().rank == 0:
            warn_user(
                f"warning: {type(model).__name__} was not tested for causality, because it failed "
                f"on {model.device} ({type(error).__name__}: {error}). Make sure that it cannot "
                "see the tokens that it is to predict"
            )
        return True
    finally:
        for part, mode in modes.items():
            part.training = mode
    logits = getattr(outputs, "logits", outputs)
    if not isinstance(logits, torch.Tensor):
        return False
    first, second = logits[:, 0]
    return bool((first - second).abs().max() <= 1e-4 * first.abs().max())


def _disable_kv_cache(_: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, Any]:
    """Switch off the key-value cache, which a recomputed layer would append to twice."""
    return args, {"use_cache": False} | kwargs
