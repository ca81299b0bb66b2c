"""Builds the model of a run that has a [lora] section, from its source or from the run's copy."""

from __future__ import annotations

import json
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain.builders.models import build_module
from hpctrain.config.run_config import Run
from hpctrain.data.spec import Spec
from hpctrain.errors import BackendError, ConfigError
from hpctrain.models import CustomModel
from hpctrain.models.hugging_face import is_hf_model, list_new_parameters, switch_off_kv_cache
from hpctrain.models.lora import add_lora, merge_loaded_adapter, train_in_float32
from hpctrain.models.lora_config import Lora
from hpctrain.models.text_models import find_untrained_tokens
from hpctrain.models.training_modes import switch_hf_models_to_training
from hpctrain.models.warm_start import load_initial_weights, read_weights_file
from hpctrain.params.frozen_base import FrozenBase
from hpctrain.runs.base_copy import read_base_description
from hpctrain.runs.run_folder import BASE_DIR
from hpctrain.runs.saved_model import SavedModel

_PATH = "pretrained_model_name_or_path"
_SOURCE_ARGUMENTS = (_PATH, "revision", "subfolder", "variant", "gguf_file", "use_safetensors")
"""The arguments of `from_pretrained` that choose the files."""


def build_lora_model(
    run: Run, spec: Spec, run_folder: Path | None = None, answer_tokens: Sequence[int] = ()
) -> tuple[nn.Module, str]:
    """Load the pretrained model, and wrap it with adapters, in the dtypes of training. Local.

    Args:
        run: The configuration, which has a [lora] section.
        spec: The shapes and the task of the data.
        run_folder: The folder of the run whose trained weights the caller will load. Its copy of
            the base is used, unless the copy is gone or [model] names another source.
        answer_tokens: Tokens that the model must be able to learn, such as the end of an answer.

    Returns:
        The model, and a summary of what `model.start` has supplied, or "".

    Raises:
        BackendError: peft is not installed.
        ConfigError: The model is not one of transformers, or peft refuses the settings.
    """
    config = run.model
    assert run.lora
    assert isinstance(config, CustomModel)
    if not find_spec("peft"):
        raise BackendError("[lora] needs the package peft: pip install peft")
    source = json.dumps({key: config.args.get(key) for key in _SOURCE_ARGUMENTS})
    copy = read_base_description(run_folder) if run_folder else None
    if copy and copy.source != source:
        copy = None
    if run_folder and copy:
        args = {key: value for key, value in config.args.items() if key not in _SOURCE_ARGUMENTS}
        args[_PATH] = str((run_folder / BASE_DIR).resolve())
        for key in "dtype", "torch_dtype":
            if args.get(key) == "float16":  # it would round the copy, which PiSSA has changed
                del args[key]
        config = config.model_copy(update={"args": args})
    model: Any = build_module(config, spec, is_new_run=run_folder is None)
    merge_loaded_adapter(config, model)
    if not is_hf_model(model) or hasattr(model, "peft_config"):
        raise ConfigError(
            f"[lora] needs a model of transformers that has no adapter yet, and [model] gives "
            f"a {type(model).__name__} that is none. To train an earlier adapter further, name "
            "its base in [model.args], and its run's model.safetensors in model.start"
        )
    new_parameters = copy.new_parameters if copy else list_new_parameters(model)
    # Without loss scaling, small gradients would underflow in a float16 base.
    if model.dtype == torch.float16 or run.train.dtype == "float64":
        model.to(getattr(torch, run.train.dtype))
    is_bfloat16 = model.dtype == torch.bfloat16

    # Weights without adapters must be loaded before PiSSA splits them.
    start = Path(config.start).expanduser()
    initial = read_weights_file(start) if config.start and not copy else None
    starts_adapter = any("base_model.model." in name for name in initial or ())
    summary = ""
    if initial is not None and not starts_adapter:
        summary = load_initial_weights(model, start, initial)
    pretrained = model.state_dict(keep_vars=True)
    lora = _with_untrained_tokens(run.lora, model, answer_tokens, new_parameters)
    module: nn.Module = add_lora(model, lora, config.kind, new_parameters, is_altered=bool(copy))
    if is_bfloat16:
        train_in_float32(module)
    if starts_adapter:
        if start.suffix == ".safetensors":
            initial = SavedModel.read(start)  # a best model gets the base of its own run
        summary = load_initial_weights(module, start, initial)

    base = _describe_base(module, pretrained, source, new_parameters)
    base.is_from_copy = copy is not None
    vars(module)["frozen_base"] = base
    switch_hf_models_to_training(module.eval())  # frozen batch normalization stays in eval mode
    switch_off_kv_cache(module)  # peft bypasses the hooks of the model inside
    return module, summary


def _with_untrained_tokens(
    config: Lora, model: Any, tokens: Sequence[int], new_parameters: list[str]
) -> Lora:
    """Let peft train the output rows of untrained tokens, unless [lora] deals with their layers."""
    head = model.get_output_embeddings() if tokens else None
    if head is None or "trainable_token_indices" in config.peft_arguments():
        return config
    # The embeddings come first, and peft passes their trained rows on to a tied output layer.
    parameters = model.named_parameters(remove_duplicate=False)
    layers = [name.removesuffix(".weight") for name, tensor in parameters if tensor is head.weight]
    named = f"{config.modules_to_save} {config.target_modules} {new_parameters}"
    if any(layer.rpartition(".")[2] in named for layer in layers):
        return config
    if untrained := find_untrained_tokens(head, tokens):
        return config.model_copy(update={"trainable_token_indices": {layers[0]: untrained}})
    return config


def _describe_base(
    module: nn.Module, pretrained: dict[str, Tensor], source: str, new_parameters: list[str]
) -> FrozenBase:
    """Find the tensors of the pretrained model's `state_dict()` in the model that peft has made."""
    # Reversed, so that the first name of a tied tensor wins.
    name_by_id = {id(tensor): name for name, tensor in reversed(pretrained.items())}
    state = module.state_dict(keep_vars=True)
    names = {key: name_by_id[id(value)] for key, value in state.items() if id(value) in name_by_id}
    omitted = [
        key
        for key, name in names.items()
        if isinstance(state[key], nn.Parameter)
        and not state[key].requires_grad
        and name not in new_parameters
    ]
    return FrozenBase(source, new_parameters, names, omitted)
