"""Loads a pretrained model, as from Hugging Face, and checks it against the data."""

from __future__ import annotations

import re
import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from hpctrain.config_base import import_user_function
from hpctrain.data.config import Source, Text
from hpctrain.data.spec import Spec
from hpctrain.errors import BackendError, ConfigError, warn_user
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.models.hugging_face import find_hf_models, package_of, unwrap_peft
from hpctrain.models.pretrained_loading import call_from_pretrained

if TYPE_CHECKING:
    from hpctrain.models.config import CustomModel

_MAX_BYTE_VOCABULARY = 512
"""The largest vocabulary of a byte-level model, including special tokens and padding."""


def load_pretrained_model(config: CustomModel, spec: Spec, *, is_new_run: bool = True) -> Any:
    """Call the configured `from_pretrained` method with `[model.args]` and return the model.

    For a text table, the classes or targets that `spec` describes set the size of the head.

    Raises:
        ConfigError: The method is missing or rejects the arguments, or the weights do not fit
            or are quantized.
        DataError: The model's files are damaged, or not on this node and cannot be downloaded.
        BackendError: A library is not installed.
    """
    if config.kind.startswith("transformers:") and not find_spec("transformers"):
        raise BackendError(
            f'model.kind = "{config.kind}" needs transformers: pip install transformers'
        )
    load = import_user_function("model", config.kind, **config.args)
    args = config.args
    has_table_targets = spec.by_name and spec.task in ("classification", "regression")
    if has_table_targets and "id2label" not in args:
        # This also sets num_labels. The names of a pretrained head give way to the data's.
        names = {index: f"LABEL_{index}" for index in range(spec.n_outputs)}
        args = {"id2label": names, "label2id": {name: n for n, name in names.items()}} | args
        if (given := args.pop("num_labels", spec.n_outputs)) != spec.n_outputs:
            raise ConfigError(
                f"the data need {spec.n_outputs} output(s), not num_labels = {given}; remove it "
                "from [model.args]. data.classes can list classes that the file lacks"
            )
    options = {"is_new_run": is_new_run, "replaces_head": has_table_targets}
    model = call_from_pretrained(load, config.kind, args, **options)
    if is_new_run and getattr(model, "is_quantized", False):
        raise ConfigError(
            "the pretrained model is quantized, and a run could neither resume nor load it. Remove "
            "quantization_config from [model.args], or name a model whose files are not quantized"
        )
    is_rounded = vars(model).get("_hf_peft_config_loaded") and model.dtype.itemsize < 4
    if is_rounded and args.keys().isdisjoint(("dtype", "torch_dtype")):
        # The adapter will be merged, and half precision would round its small updates away.
        return call_from_pretrained(load, config.kind, args | {"dtype": "float32"}, **options)
    return model


def check_tokenizer_is_named(module: nn.Module, data: Source, spec: Spec) -> None:
    """Check that no pretrained word or subword model is fed byte or character tokens.

    Raises:
        ConfigError: Such a model receives the byte or character tokens unchanged.
    """
    if not isinstance(data, Text) or data.tokenizer or data.has_token_ids:
        return
    for model in _find_pretrained_text_models(module):
        n_embeddings = _count_embeddings(model)
        if n_embeddings == spec.n_outputs:
            continue
        # A byte- or character-level model may have somewhat more embeddings than the data have
        # tokens, but not many times more.
        is_similar = spec.n_outputs < n_embeddings <= max(_MAX_BYTE_VOCABULARY, 2 * spec.n_outputs)
        if is_similar and not _has_subword_tokenizer(model):
            _warn(
                f"{type(model).__name__} has {n_embeddings:,} embeddings, and data.tokens = "
                f'"{data.tokens}" gives {spec.n_outputs:,} tokens. If the model numbers them '
                "differently, name its tokenizer in data.tokenizer"
            )
        else:
            _report_mismatch(module, model, data.describe_missing_tokenizer(model.name_or_path))


def check_language_models(module: nn.Module, spec: Spec, *, is_loaded: bool) -> None:
    """Check the pretrained language models in a module against the data.

    `is_loaded` is True if `from_pretrained` returned the module. The module then counts as
    pretrained even if transformers has not marked its weights as loaded.

    Raises:
        ConfigError: the data have more tokens or longer windows than a model takes, or a loaded
            one does not predict next tokens. One inside the user's own module only gets a warning.
    """
    if spec.task == "language" and not spec.by_name and not hasattr(module, "per_sample_loss"):
        is_text_model = is_loaded and hasattr(module, "get_input_embeddings")
        models = [unwrap_peft(module)] if is_text_model else _find_pretrained_text_models(module)
        for model in models:
            _check_vocabulary(module, model, spec)
            _check_window(module, model, spec)
        if is_text_model and (problem := _describe_missing_causality(models[0], spec)):
            raise ConfigError(problem)


def check_causality(module: nn.Module, data: Source, spec: Spec) -> None:
    """Check that the pretrained language model of a user's function predicts next tokens.

    Raises:
        ConfigError: It does not, and the data are text. Other data may have other targets.
    """
    if spec.task != "language" or spec.by_name or hasattr(module, "per_sample_loss"):
        return
    model = unwrap_peft(module)
    if model not in _find_pretrained_text_models(module):
        return
    if problem := _describe_missing_causality(model, spec):
        if isinstance(data, Text):
            raise ConfigError(problem)
        _warn(f"{problem}. Ignore this if your targets are not the next tokens")


def _warn(text: str) -> None:
    if detect_launcher_from_env().rank == 0:
        warn_user(f"warning: {text}")


def _has_subword_tokenizer(model: Any) -> bool:
    """Return True if the tokenizer beside a model's weights has tokens of several characters."""
    load = sys.modules["transformers"].AutoTokenizer.from_pretrained
    try:
        tokenizer = load(model.name_or_path, local_files_only=True, trust_remote_code=False)
        ordinary = tokenizer.get_vocab().keys() - tokenizer.get_added_vocab().keys()
    except Exception:
        # A byte-level model may have no tokenizer, and each tokenizer class raises its own error
        # type.
        return False
    # Single bytes and special tokens have names such as <0x0A> and [PAD].
    return any(len(token) > 1 and token[0] not in "<[" for token in ordinary)


def _find_pretrained_text_models(module: nn.Module) -> list[Any]:
    """Return the Hugging Face models in a module that read tokens and have loaded weights."""
    # transformers sets `_is_hf_initialized` on the parameters that it loads. `name_or_path` is no
    # evidence of loaded weights, because a model built from a downloaded config also has it.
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
    except NotImplementedError:  # A user's architecture need not implement `get_input_embeddings`.
        return False


def _count_embeddings(model: Any) -> int:
    return len(model.get_input_embeddings().weight)


def _report_mismatch(module: nn.Module, model: Any, problem: str) -> None:
    """Raise ConfigError if `model` receives the inputs of `module` unchanged, or else warn."""
    # A user's own code may embed the tokens itself, or cut a window into chunks.
    first = module[0] if type(module) is nn.Sequential else module
    if model is unwrap_peft(first) and not hasattr(module, "per_sample_loss"):
        raise ConfigError(problem)
    _warn(f"{problem}. Ignore this if your module converts the inputs for {type(model).__name__}")


def _check_vocabulary(module: nn.Module, model: Any, spec: Spec) -> None:
    n_embeddings = _count_embeddings(model)
    if spec.n_outputs > n_embeddings:
        problem = (
            f"the data have {spec.n_outputs:,} different tokens and the model has only "
            f"{n_embeddings:,}; use the model's own tokenizer"
        )
        _report_mismatch(module, model, problem)


def _check_window(module: nn.Module, model: Any, spec: Spec) -> None:
    """Check the data's sequence length against the model's `max_position_embeddings`.

    Longer sequences are a mismatch if the model has a fixed table of position embeddings, and
    otherwise cause at most a warning.
    """
    longest = getattr(model.config, "max_position_embeddings", None)
    if not (longest and spec.input_shape and 0 < longest < spec.input_shape[0]):
        return
    window = spec.input_shape[0]
    remedy = f"set data.context = {longest} or less"
    # A user's own `forward` may cut the window into chunks.
    has_library_forward = type(model).forward.__module__.startswith("transformers")
    rope = getattr(model.config, "rope_scaling", None) or {}
    if has_library_forward and _has_position_table(model, longest):
        problem = f"a window has {window:,} tokens and the model takes at most {longest:,}"
        _report_mismatch(module, model, f"{problem}; {remedy}")
    elif rope.get("rope_type") != "dynamic":  # Dynamic RoPE scaling adapts to any sequence length.
        _warn(
            f"a window has {window:,} tokens, and the model's max_position_embeddings is "
            f"{longest:,}. Unless you mean to extend its context, {remedy}"
        )


def _has_position_table(model: nn.Module, longest: int) -> bool:
    """Return True if a model looks its positions up in a table that ends at `longest`."""
    for name, table in (*model.named_parameters(), *model.named_buffers()):
        # OPT's learned table has two extra rows. XGLM's buffer also has two, but grows as needed,
        # so the extra rows are accepted only for parameters.
        lengths = (longest, longest + 2) if isinstance(table, nn.Parameter) else (longest,)
        if re.search("wpe|position|pos_", name) and table.ndim == 2 and len(table) in lengths:
            return True
    return False


def _describe_missing_causality(model: Any, spec: Spec) -> str:
    """Return the error text if a model cannot predict the data's next tokens, or else ""."""
    n_embeddings = _count_embeddings(model)
    # Masked language modeling and token classification allow bidirectional attention, so causality
    # is required only if the targets look like next tokens.
    # Token classification has far fewer classes than the vocabulary has tokens.
    targets_are_tokens = 2 * spec.n_outputs > n_embeddings
    next_token = spec.ignore_index is None and targets_are_tokens
    if not next_token or may_be_causal_language_model(model, n_embeddings):
        return ""
    return (
        f"{type(model).__name__} is no causal language model: it has no logits for the next "
        "token, or sees the tokens that it is to predict. Load a model such as GPT-2 with "
        'model.kind = "transformers:AutoModelForCausalLM.from_pretrained"'
    )


def may_be_causal_language_model(model: Any, n_embeddings: int, *, upcasts: bool = True) -> bool:
    """Return False if a model has no logits for the next token, or sees future tokens.

    It tests that the first logits do not depend on the second token; no config tells reliably.
    `upcasts` must be False for a model whose hooks convert its activations to half precision.
    """
    # A user's own architecture may predict tokens without having a `generate` method.
    lacks_head = package_of(model) == "transformers" and not model.can_generate()
    if model.config.is_encoder_decoder or lacks_head:
        return False
    # Two sequences that differ only in their second token.
    token = n_embeddings // 2
    inputs = torch.tensor([[token, token], [token, token - 1]], device=model.device)
    # Half precision is too coarse for this test.
    tensors = (*model.parameters(), *model.buffers())
    halves = {t: t.dtype for t in tensors if t.dtype in (torch.float16, torch.bfloat16)}
    tolerance = 1e-4 if upcasts or not halves else 2e-2
    if upcasts:
        for tensor in halves:
            tensor.data = tensor.data.float()
    modes = {part: part.training for part in model.modules()}
    try:
        with torch.no_grad():
            outputs = model.eval()(inputs)
    except Exception as error:
        # Kernels such as FlashAttention need the GPU and autocast, which the model gets only later.
        # Any other error recurs in the first batch.
        _warn(
            f"{type(model).__name__} was not tested for causality, because it failed "
            f"on {model.device} ({type(error).__name__}: {error}). Make sure that it cannot "
            "see the tokens that it is to predict"
        )
        return True
    finally:
        for part, mode in modes.items():
            part.training = mode
        for tensor, dtype in halves.items():
            tensor.data = tensor.data.to(dtype)
    logits = getattr(outputs, "logits", outputs)
    if not isinstance(logits, torch.Tensor):
        return False
    first, second = logits[:, 0]
    return bool((first - second).abs().max() <= tolerance * first.abs().max())
