"""Wraps a loaded Hugging Face model with peft's LoRA adapters, as the [lora] section describes."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Collection, Iterable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.errors import ConfigError
from hpctrain.models.config import CustomModel, ModelConfig
from hpctrain.models.hugging_face import unwrap_peft
from hpctrain.models.lora_config import Lora
from hpctrain.params.frozen_base import find_frozen_base

_TASK_TYPES = {
    "SequenceClassification": ("SEQ_CLS", "SEQUENCE_CLASSIFICATION"),
    "TokenClassification": ("TOKEN_CLS", "TOKEN_CLASSIFICATION"),
    "QuestionAnswering": ("QUESTION_ANS", "QUESTION_ANSWERING"),
    "Seq2SeqLM": ("SEQ_2_SEQ_LM", "SEQ_TO_SEQ_CAUSAL_LM"),
    "CausalLM": ("CAUSAL_LM", "CAUSAL_LM"),
}
"""For each AutoModelFor class, peft's task type and the name of transformers' list of models."""
_BASE_ALTERING_INITS = ("pissa", "olora", "corda", "loftq", "lora_ga", "astra")
"""These values of `init_lora_weights` subtract the initial adapter from the base's weights."""


def add_lora(
    model: Any, config: Lora, kind: str, new_parameters: Collection[str], *, is_altered: bool
) -> Any:
    """Freeze a model, and return it inside a `PeftModel` with new adapters.

    Args:
        model: A model of transformers, which is changed in place.
        config: The [lora] section.
        kind: The value of `model.kind`.
        new_parameters: The parameters that have no pretrained values, whose layers are trained.
        is_altered: True if an initialization such as PiSSA has been applied to the weights before.

    Raises:
        ConfigError: peft refuses the settings.
    """
    peft = import_module("peft")
    arguments = {"task_type": _find_task_type(model, kind)} | config.peft_arguments()
    arguments["modules_to_save"] = _list_trained_layers(model, config, new_parameters)
    if not config.target_parameters:
        known = peft.LoraModel.target_module_mapping
        arguments.setdefault("target_modules", known.get(model.config.model_type, "all-linear"))
    alters_base = str(config.init_lora_weights).lower().startswith(_BASE_ALTERING_INITS)
    if alters_base and is_altered:
        arguments["init_lora_weights"] = True
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft corrects it for each layer
            wrapped = peft.get_peft_model(model, peft.LoraConfig(**arguments))
    except (TypeError, ValueError) as error:
        raise ConfigError(f"peft refuses [lora] for {type(model).__name__}: {error}") from error
    if alters_base:  # the adapter will name the altered base, which a load must not alter again
        wrapped.active_peft_config.init_lora_weights = True
    return wrapped


def train_in_float32(wrapped: Any) -> None:
    """Convert the trained layers of a bfloat16 model to float32, and cast the values between.

    peft does that for its adapters, but not for heads and other layers that are trained in full.
    The logits become float32, so that the loss is not rounded to bfloat16. The casts follow the
    base's dtype, so they end if the whole model is converted with `float()`.
    """
    model = wrapped.get_base_model()
    halves = [layer for layer in model.modules() if any(map(_is_bfloat16, _own_parameters(layer)))]
    trained = [layer for layer in halves if any(p.requires_grad for p in _own_parameters(layer))]
    for layer in trained:
        for tensor in filter(
            _is_bfloat16, (*_own_parameters(layer), *layer.buffers(recurse=False))
        ):
            tensor.data = tensor.data.float()
    frozen = next(filter(_is_bfloat16, model.parameters()), None)
    if frozen is None:
        return
    to_base = partial(_cast_floats, frozen)
    to_float32 = partial(_cast_floats, torch.empty(0, dtype=torch.float32))
    body = set(model.base_model.modules())
    for layer in trained:
        layer.register_forward_pre_hook(to_float32)
        if layer in body:
            layer.register_forward_hook(to_base)
    for layer in set(halves) - set(trained) - body:  # it may follow a trained layer of the head
        layer.register_forward_pre_hook(to_base)
    if (token_head := model.get_output_embeddings()) is not None:
        token_head.register_forward_hook(to_float32)
    wrapped.register_forward_pre_hook(partial(_cast_model_inputs, frozen), with_kwargs=True)


def is_bfloat16_slow() -> bool:
    """Return True if this CPU has no bfloat16 instructions that torch can use."""
    cpu = Path("/proc/cpuinfo")
    # oneDNN also supports bfloat16 by emulation, which is slower than float32.
    return not (torch_compat.has_onednn_bfloat16() and cpu.exists() and "bf16" in cpu.read_text())


def widen_base(module: nn.Module) -> None:
    """Convert the bfloat16 base of a [lora] model to float32, which keeps its values and digest."""
    if base := find_frozen_base(module):
        state = module.state_dict()
        base.widened = tuple(key for key in base.names if _is_bfloat16(state[key]))
        if base.widened:
            module.float()


def merge_adapter(module: Any) -> Any:
    """Merge peft's adapter into the weights, in place and in their dtype; return the plain model.

    peft's `merge_and_unload` would change tied layers too, and exists only on its own wrapper.

    Raises:
        ConfigError: The adapter is no mere change of the weights.
    """
    model = unwrap_peft(module)
    settings = next(iter(module.peft_config.values()))
    seen = set()
    for layer in model.modules():
        for name, parameter in list(layer.named_parameters(recurse=False)):
            if parameter in seen:  # it is tied, and an adapter may change only one of its layers
                setattr(layer, name, copy.copy(parameter))
                getattr(layer, name).data = parameter.data.clone()
            seen.add(parameter)
    try:
        if settings.is_prompt_learning or getattr(settings, "layer_replication", None):
            raise ValueError("it adds a prompt or layers")
        if getattr(model, "is_quantized", False):
            raise ValueError("its base is quantized")
        _merge_layers(model)
    except (RuntimeError, ValueError) as error:
        raise ConfigError(f"the adapter cannot be merged into the weights: {error}") from error
    del model.peft_config
    if model._hf_peft_config_loaded:  # transformers would save the weights under peft's names
        model._hf_peft_config_loaded = False
        model._weight_conversions = None
    for name, source in getattr(model, "all_tied_weights_keys", {}).items():
        layer, _, attribute = name.rpartition(".")
        if torch.equal(model.get_parameter(name), model.get_parameter(source)):
            setattr(model.get_submodule(layer), attribute, model.get_parameter(source))
        elif not model.config.is_encoder_decoder:  # T5 would take False for another architecture
            model.config.tie_word_embeddings = False
    return model


def _merge_layers(parent: nn.Module) -> None:
    layer: Any
    for name, layer in parent.named_children():
        if hasattr(layer, "unload_and_optionally_merge_module"):
            setattr(parent, name, layer.unload_and_optionally_merge_module(True, False, None))
        elif hasattr(layer, "base_layer"):
            layer.merge()
            setattr(parent, name, layer.get_base_layer())
        else:
            _merge_layers(layer)


def merge_loaded_adapter(config: ModelConfig, model: Any, stored: Iterable[str] = ()) -> None:
    """Merge the adapter that `from_pretrained` has loaded frozen, so that all weights can train.

    `stored` names the tensors that will be loaded. If some are of the adapter, which peft calls
    "default", it stays.
    """
    is_loaded = isinstance(config, CustomModel) and config.uses_from_pretrained
    has_adapter = is_loaded and vars(model).get("_hf_peft_config_loaded")
    if has_adapter and not any("default" in name.split(".") for name in stored):
        merge_adapter(model).train()
        with torch.device("meta"):  # some architectures freeze a table of positions
            plain = type(model)(model.config)
        for name, parameter in plain.named_parameters():
            model.get_parameter(name).requires_grad_(parameter.requires_grad)


def _own_parameters(layer: nn.Module) -> list[nn.Parameter]:
    return list(layer.parameters(recurse=False))


def _is_bfloat16(tensor: Tensor) -> bool:
    return tensor.dtype == torch.bfloat16


def _cast_floats(like: Tensor, _layer: nn.Module, *values: Any) -> Any:
    """Cast a hook's last argument: the inputs before a layer runs, or its outputs afterward."""
    return torch_compat.tree_map_only(
        Tensor,
        lambda tensor: tensor.to(like.dtype) if tensor.is_floating_point() else tensor,
        values[-1],
    )


def _cast_model_inputs(
    like: Tensor, model: nn.Module, args: Any, kwargs: dict[str, Any]
) -> tuple[Any, Any]:
    """Cast inputs such as images; the labels of a regression keep their precision."""
    cast = partial(_cast_floats, like, model)
    return cast(args), {
        k: v if "label" in k or not torch.is_tensor(v) else cast(v) for k, v in kwargs.items()
    }


def _find_task_type(model: Any, kind: str) -> str | None:
    """Return peft's name for a model's task, or None if it has none, as for images."""
    auto = import_module("transformers.models.auto.modeling_auto")
    for task, (task_type, mapping) in _TASK_TYPES.items():
        classes = getattr(auto, f"MODEL_FOR_{mapping}_MAPPING_NAMES").values()
        # A model with code of its own is in no list.
        if f"AutoModelFor{task}." in kind or type(model).__name__ in classes:
            return task_type
    return None


def _list_trained_layers(model: Any, config: Lora, new_parameters: Collection[str]) -> list[str]:
    """Return `modules_to_save`: the configured layers, a classifier's head, and new layers.

    Raises:
        ConfigError: The model lacks a configured layer, which peft would ignore.
    """
    layers = dict(model.named_modules(remove_duplicate=False))
    trained = list(config.modules_to_save or ())
    for name in trained:
        if not any(f".{layer}".endswith(f".{name}") for layer in layers):
            known = ", ".join(dict.fromkeys(layer.rpartition(".")[2] for layer in layers if layer))
            raise ConfigError(
                f'lora.modules_to_save has "{name}", but {type(model).__name__} has no such '
                f"layer; choose from {known}"
            )
    trained += [name for name in ("classifier", "score") if name in layers and name not in trained]
    for parameter in new_parameters:
        name = parameter.rpartition(".")[0]
        is_covered = any(f".{outer}." in f".{name}." for outer in trained)
        # A parameter beside pretrained layers, such as a mask token, cannot be trained alone.
        is_leaf = not list(layers[name].children())
        if is_leaf and not is_covered and model.get_parameter(parameter).requires_grad:
            trained.append(name)
    return trained
