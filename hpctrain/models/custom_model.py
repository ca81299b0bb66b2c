"""Builds a user-defined model from `kind = "package.module:function"`."""

from __future__ import annotations

import inspect
from importlib import import_module
from typing import TYPE_CHECKING, Any, get_origin

from torch import nn
from torch.nn.parameter import is_lazy

from hpctrain.config_base import import_user_function, import_user_object
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models.eval_calls import record_eval_calls
from hpctrain.models.hugging_face import avoid_hub_kernels, find_hf_models, switch_off_kv_cache
from hpctrain.models.pretrained import check_language_models, load_pretrained_model
from hpctrain.models.pretrained_loading import explain_loading_errors
from hpctrain.models.training_modes import switch_hf_models_to_training

if TYPE_CHECKING:
    from hpctrain.models.config import CustomModel

_SETTING_TYPES = (bool, int, float, str, list, tuple)
"""A parameter of such a type is meant for a value of `model.args`, and not for `spec`."""


def make_custom_model(config: CustomModel, spec: Spec, *, is_new_run: bool = True) -> nn.Module:
    """Create a model by calling the user's own function, and validate the result.

    The function receives `spec`, the description of the dataset's shapes and task. If `is_new_run`
    is False, a model that a function has built is spared the checks for language models, and keeps
    its train/eval modes, which the caller restores.

    Raises:
        ConfigError: The function cannot be imported or rejects the arguments, or its result is not
            a module, has uninitialized lazy layers or does not fit the data.
    """
    is_from_config = config.kind.startswith("transformers:") and config.kind.endswith("from_config")
    if config.uses_from_pretrained:
        module = load_pretrained_model(config, spec, is_new_run=is_new_run)
    elif is_from_config:
        module = _build_from_config(config, spec, is_new_run=is_new_run)
    else:
        # Record `eval()` calls during the import too, since importing may build a part of the
        # model.
        with record_eval_calls(), explain_loading_errors(config.kind):
            target = import_user_object(f'model.kind = "{config.kind}"', config.kind)
            positional = [spec] if _takes_spec(target, config.args) else []
            build = import_user_function("model", config.kind, *positional, **config.args)
            module = build(*positional, **config.args)
    if not isinstance(module, nn.Module):
        raise ConfigError(
            f'model.kind = "{config.kind}" returned {type(module).__name__}; '
            "it must return a torch.nn.Module."
        )
    if any(map(is_lazy, module.parameters())):
        raise ConfigError(
            f'model.kind = "{config.kind}" returned a module with lazy layers, whose sizes are '
            "not known yet; let the function call it once, on torch.zeros(2, *spec.input_shape)"
        )
    if "use_kernels" not in config.args:
        avoid_hub_kernels(module)
    if is_new_run and find_hf_models(module):
        # The checks run the model, which they cannot do on the meta tensors of `hpctrain plan`.
        is_built = is_from_config and not next(module.parameters()).is_meta
        check_language_models(module, spec, is_loaded=config.uses_from_pretrained or is_built)
        switch_hf_models_to_training(module)
    elif config.uses_from_pretrained:
        check_language_models(module, spec, is_loaded=True)
        module.train()
    switch_off_kv_cache(module)
    return module


def _build_from_config(config: CustomModel, spec: Spec, *, is_new_run: bool) -> Any:
    """Build a model of transformers with random weights; `args` are the keys of its config.json."""
    build = import_user_object(f'model.kind = "{config.kind}"', config.kind)
    make_config = import_module("transformers").AutoConfig.for_model
    inferred = {"vocab_size": spec.n_outputs} if spec.task == "language" else {}
    try:
        settings = make_config(**inferred | config.args)
    except Exception as error:  # transformers validates with error classes of its own
        raise ConfigError(
            f'[model.args] must be the keys of a config.json, such as model_type = "llama": {error}'
        ) from error
    # transformers stores a mistyped key, and then builds the model with the default size.
    unknown = vars(settings).keys() - vars(make_config(settings.model_type)).keys()
    if is_new_run and (names := ", ".join(sorted(unknown & config.args.keys()))):
        raise ConfigError(f"model.args: {type(settings).__name__} has no {names}; use its own keys")
    return build(settings)


def _takes_spec(build: Any, args: dict[str, Any]) -> bool:
    """Return True if a function or class may expect `spec` as its first argument."""
    try:
        first = next(iter(inspect.signature(build).parameters.values()), None)
    except (TypeError, ValueError):  # `build` is not callable, or is written in C.
        return True
    if first is None or first.kind in (first.KEYWORD_ONLY, first.VAR_KEYWORD):
        return False
    if first.name == "spec" or first.kind == first.POSITIONAL_ONLY:
        return True
    if first.kind == first.VAR_POSITIONAL:
        # `*args` takes `spec`, unless it would land in a parameter that `model.args` sets.
        return not inspect.isclass(build) or _find_forwarded_parameter(build) not in args
    annotated_type = get_origin(first.annotation) or first.annotation
    is_setting = type(first.default) in _SETTING_TYPES or annotated_type in _SETTING_TYPES
    return first.name not in args and not is_setting


def _find_forwarded_parameter(model_class: Any) -> str:
    """Return the first parameter of the `__init__` to which a class passes its `*args`, or ""."""
    for base in model_class.__mro__:
        names = inspect.getfullargspec(inspect.unwrap(base.__init__)).args[1:]  # without self
        if names:
            return names[0]
    return ""
