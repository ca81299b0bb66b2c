"""Decides how a dataset's items reach a Hugging Face model, and refuses ways that train wrongly.

The data are loaded before the model is built, so this adapts them afterwards. Every rank reads the
same items, and so comes to the same result.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from torch import Tensor, nn

from hpctrain.data.loading.dict_dataset import DictToPairDataset, find_class_names
from hpctrain.data.loading.map_dataset import TorchDatasetAdapter
from hpctrain.data.loading.named_items import (
    IGNORED_LABEL,
    MULTI_LABEL,
    SINGLE_LABEL,
    ModelArguments,
    has_named_fields,
)
from hpctrain.data.loading.per_sample_seeding import temporary_seed
from hpctrain.data.spec import DataSets, Spec
from hpctrain.data.value_summary import spread_rows
from hpctrain.errors import ConfigError
from hpctrain.models.hugging_face import find_hf_models, is_hf_model, package_of, unwrap_peft
from hpctrain.models.model_loss import find_router_weight, is_decoder, shifts_labels

_TRIAL_ITEMS = 64
"""The number of evenly spaced items whose labels and lengths are examined."""
_MASK_TRIAL_ITEMS = 1024
"""The same for masks, of which only a few may have padding."""
_UNSHIFTED = (
    "the targets are copies of the input tokens at the same positions, and nothing shifts them, so "
    "the model would learn to repeat its input"
)
_UNMASKED = (
    "the items have an attention_mask that data.inputs leaves out, so the model would attend to "
    "the padding"
)
_BY_NAME = (
    "Remove data.inputs, data.targets and data.task, and let the items be dictionaries with "
    "input_ids, attention_mask and labels. The model then gets them by name, and computes its loss"
)


def pass_items_by_name(module: nn.Module, data: DataSets) -> None:
    """Change `data` so that a Hugging Face model gets dictionary items as its arguments. Local.

    Other items, and a model with `per_sample_loss`, are left alone.

    Raises:
        ConfigError: The items lack what the model needs, or their labels are ambiguous.
        DataError: An item holds no numbers, or a label that the model's head does not have.
    """
    train, test = data.train, data.test
    if not _lacks_custom_loss(module) or data.spec.task != "own" or data.spec.by_name:
        return
    if not (isinstance(train, TorchDatasetAdapter) and isinstance(test, TorchDatasetAdapter)):
        return
    model = unwrap_peft(module)
    with temporary_seed(0):
        first = train.dataset[0]
        if collate := train.reader.collate:
            first = collate.collate([first], "")
        if not has_named_fields(first):
            return
        arguments = _describe_arguments(model, first, is_batch=bool(collate))
        if "start_positions" in arguments.names and not collate:
            arguments = replace(arguments, min_tokens=_find_common_length(arguments, train, test))
        data.spec = replace(
            data.spec,
            by_name=True,
            problem_type=arguments.problem_type,
            pad_token_id=arguments.pad_token_id if arguments.repads else None,
        )
        fit_config_to_data(module, data.spec)
        reader = replace(train.reader, arguments=arguments, is_opaque=True)
        data.train = replace(train, spec=data.spec, reader=reader)
        data.test = replace(test, spec=data.spec, reader=reader)
        _check_named_labels(model, data.train)
    names = [name for name in find_class_names(train.dataset) if isinstance(name, str)]
    data.classes = names if len(names) == model.config.num_labels else ()


def fit_config_to_data(module: nn.Module, spec: Spec) -> None:
    """Give a Hugging Face classifier the problem type and the padding token of named batches.

    It would otherwise guess the former from its first batch, which a rebuilt model never sees.

    Raises:
        ConfigError: The model's head does not fit the data's task.
    """
    if not (spec.by_name and _lacks_custom_loss(module)):
        return
    model = unwrap_peft(module)
    config = model.config
    of_task = {"classification": SINGLE_LABEL, "regression": "regression"}.get(spec.task)
    if _classifies_samples(model):
        has_head = config.num_labels == spec.n_outputs
    else:  # a user's own class may have any name
        has_head = package_of(model) != "transformers"
    if of_task and not has_head:
        raise ConfigError(
            f"the data need {spec.n_outputs} output(s) for each sample, which this "
            f"{type(model).__name__} does not have. Load it with "
            f"AutoModelForSequenceClassification and num_labels = {spec.n_outputs}"
        )
    if spec.task == "language" and is_decoder(model) and not shifts_labels(model):
        raise ConfigError(_describe_missing_shift(model))
    if problem_type := spec.problem_type or of_task:
        config.problem_type = problem_type
    # A decoder classifies a text by its last token that is not this one.
    if spec.pad_token_id is not None and _classifies_samples(model):
        config.get_text_config().pad_token_id = spec.pad_token_id


def describe_wrong_pairs(module: nn.Module, data: DataSets) -> str:
    """Return why (input, target) pairs would train a Hugging Face model wrongly, or "".

    Only suspicious data are read, because reading may advance a dataset's own generator.
    """
    train = data.train
    if not _lacks_custom_loss(module):
        return ""
    model = unwrap_peft(module)
    # The `forward` of a user's subclass may shift the labels or make a mask itself.
    if not type(model).forward.__module__.startswith("transformers"):
        return ""
    if problem := _describe_other_loss(model, data.spec):
        return (
            f"{problem}. Change that in the arguments of from_pretrained. Or let a data function "
            f"return dictionaries with {model.main_input_name} and labels, for which the model "
            "computes its own loss, or give it a method per_sample_loss"
        )
    if not isinstance(train, TorchDatasetAdapter):
        return ""
    with temporary_seed(0):
        if is_decoder(model) and _has_unshifted_targets(data):
            return f"{_UNSHIFTED}. {_BY_NAME}"
        if _drops_needed_mask(model, train.dataset):
            return f"{_UNMASKED}. {_BY_NAME}"
    return ""


def _describe_other_loss(model: Any, spec: Spec) -> str:
    """Name a setting of the model that the built-in loss for pairs would ignore, or return ""."""
    if spec.by_name or spec.task == "own":
        return ""
    config = model.config
    computed = "regression" if spec.task == "regression" else SINGLE_LABEL
    if _classifies_samples(model) and config.problem_type not in (None, computed):
        return (
            f'the model has problem_type = "{config.problem_type}", but these pairs of inputs and '
            f'targets would train it as "{computed}"'
        )
    lacks_weight = is_decoder(model) and find_router_weight(model) is None
    ignored = {
        "use_auxiliary_head": getattr(model, "auxiliary_head", None) is not None,
        "z_loss_coefficient": True,
        "output_router_logits": lacks_weight,
    }
    for key, is_ignored in ignored.items():
        if is_ignored and getattr(config, key, None):
            return f"the model's {key} adds a loss that pairs of inputs and targets would leave out"
    return ""


def watch_wrapped_model(module: nn.Module, data: DataSets) -> None:
    """Let a user's module raise `ConfigError` in its first pass if it trains wrongly on pairs.

    Only a pass shows whether it shifts the logits of the Hugging Face model inside it, or gives
    that model a mask. Nothing is watched unless the data need one of the two. Local.
    """
    train = data.train
    models = find_hf_models(module)
    if len(models) != 1 or is_hf_model(module) or hasattr(module, "per_sample_loss"):
        return
    if not isinstance(train, TorchDatasetAdapter):
        return
    model = unwrap_peft(models[0])
    with temporary_seed(0):
        needs_shift = is_decoder(model) and _has_unshifted_targets(data)
        needs_mask = _drops_needed_mask(model, train.dataset)
    if not (needs_shift or needs_mask):
        return
    calls: list[Any] = []

    def check(_: nn.Module, inputs: Any, outputs: Any) -> None:
        while calls:
            args, kwargs, returned = calls.pop()
            if (args[0] if args else kwargs.get(model.main_input_name)) is not inputs[0]:
                continue
            if needs_shift and _have_equal_logits(outputs, returned):
                raise ConfigError(
                    f"{_UNSHIFTED}. Let your data function return tokens[:-1] as the input and "
                    "labels[1:] as the target"
                )
            if needs_mask and len(args) < 2 and kwargs.get("attention_mask") is None:
                raise ConfigError(
                    f"{_UNMASKED}. In your module's forward, give {type(model).__name__} "
                    "attention_mask=(input_ids != pad_token_id)"
                )
        for hook in hooks:
            hook.remove()

    hooks = [
        models[0].register_forward_hook(lambda _, *call: calls.append(call), with_kwargs=True),
        module.register_forward_hook(check),
    ]


def _have_equal_logits(first: Any, second: Any) -> bool:
    first, second = (getattr(outputs, "logits", outputs) for outputs in (first, second))
    are_tensors = isinstance(first, Tensor) and isinstance(second, Tensor)
    return are_tensors and first.equal(second.to(first))


def _lacks_custom_loss(module: nn.Module) -> bool:
    return is_hf_model(module) and not hasattr(module, "per_sample_loss")


def _has_head(model: Any, *tasks: str) -> bool:
    """Return True if the model's class, or a base class, is named for one of these tasks."""
    return any(f"For{task}" in base.__name__ for base in type(model).__mro__ for task in tasks)


def _classifies_samples(model: Any) -> bool:
    """Return True if the model has `num_labels` outputs per sample, and follows `problem_type`."""
    return _has_head(model, "SequenceClassification", "ImageClassification", "VideoClassification")


def _list_arguments(model: Any) -> frozenset[str]:
    """Return the arguments of `forward`, and those that its `**kwargs` may pass to a base class."""
    names: set[str] = set()
    for forward in filter(None, (vars(base).get("forward") for base in type(model).__mro__)):
        parameters = inspect.signature(forward).parameters
        names |= parameters.keys()
        if not any(parameter.kind == parameter.VAR_KEYWORD for parameter in parameters.values()):
            break
    return frozenset(names - {"self", "input"})


def _describe_arguments(model: Any, first: Any, *, is_batch: bool) -> ModelArguments:
    """Describe what the model takes, given the first item or a batch that holds only that one."""
    arguments = ModelArguments(_list_arguments(model))
    fields = arguments.select(first)
    given = ", ".join(map(str, first if isinstance(first, Mapping) else first[0]))
    if not fields.keys() - {"labels"}:
        raise ConfigError(
            f"{type(model).__name__} takes {model.main_input_name}, and the items have {given}. "
            "Apply the model's tokenizer or image processor in your data function"
        )
    if "start_positions" in arguments.names:
        needed = {"start_positions", "end_positions"}
    else:  # A masked autoencoder, for example, has no labels.
        needed = {"labels"} & arguments.names
    if not needed <= fields.keys():
        raise ConfigError(
            f"{type(model).__name__} computes its loss from {' and '.join(sorted(needed))}, and "
            f"the items have {given}. Add or rename that field; the labels of a causal language "
            f"model are a copy of input_ids, with {IGNORED_LABEL} for what does not count"
        )
    problem_type = ""
    if _classifies_samples(model) and "labels" in fields:
        label = fields["labels"][0] if is_batch else fields["labels"]
        problem_type = _infer_problem_type(model.config, np.size(np.asarray(label)))
    has_classes = problem_type == SINGLE_LABEL or _has_head(model, "TokenClassification")
    pad_token_id = getattr(model.config.get_text_config(), "pad_token_id", None)
    repads = bool(problem_type) and "input_ids" in fields and pad_token_id is None
    return replace(
        arguments,
        pad_token_id=_choose_pad_token(model) if repads else max(pad_token_id or 0, 0),
        problem_type=problem_type,
        n_classes=model.config.num_labels if has_classes else 0,
        repads=repads,
    )


def _infer_problem_type(config: Any, n_values: int) -> str:
    """Return the problem type of a classifier whose items have `n_values` labels each."""
    problem_type = SINGLE_LABEL if n_values == 1 else MULTI_LABEL
    problem_type = config.problem_type or ("regression" if config.num_labels == 1 else problem_type)
    expected = 1 if problem_type == SINGLE_LABEL else config.num_labels
    if n_values != expected:
        raise ConfigError(
            f"an item's labels have {n_values} value(s), and a model with num_labels = "
            f'{config.num_labels} and problem_type = "{problem_type}" takes {expected}. Give '
            "from_pretrained the num_labels and the problem_type of your data"
        )
    return str(problem_type)


def _choose_pad_token(model: Any) -> int:
    """Return the end-of-text token, with which a classifier without a padding token is padded."""
    token = getattr(model.config.get_text_config(), "eos_token_id", None)
    if token is None:
        raise ConfigError(
            f"this {type(model).__name__} has no padding token, by which it finds the end of a "
            "text. Give from_pretrained pad_token_id = a token that ends none of your texts"
        )
    return int(np.ravel(token)[0])


def _find_common_length(arguments: ModelArguments, *splits: TorchDatasetAdapter) -> int:
    """Return the length of the longest text if the lengths differ, and else 0.

    The softmax of question answering includes the padding. With padding to the longest text of a
    micro-batch, the loss would depend on how the batch is divided.
    """

    def read_lengths(count: int | None) -> Iterator[int]:
        for split in splits:
            for row in split.rows[spread_rows(len(split), count or len(split))].tolist():
                yield len(arguments.select(split.dataset[row]).get("input_ids", ()))

    return max(read_lengths(None)) if len(set(read_lengths(_TRIAL_ITEMS))) > 1 else 0


def _find_shift(pairs: list[tuple[Any, Any]], ignored: int = IGNORED_LABEL) -> int | None:
    """Return 0 if the labels are the tokens, 1 if they are the next tokens, and else None."""
    is_same: list[bool] = []
    is_next: list[bool] = []
    for tokens, labels in pairs:
        is_comparable = isinstance(tokens, Tensor) and isinstance(labels, Tensor)
        if not (is_comparable and tokens.ndim == 2 and tokens.shape == labels.shape):
            return None
        for tokens_T, labels_T in zip(tokens, labels, strict=True):
            [counted] = ((labels_T >= 0) & (labels_T != ignored)).nonzero(as_tuple=True)
            is_same += (labels_T[counted] == tokens_T[counted]).tolist()
            # The input need not hold the token that the last label names.
            is_next += (labels_T[counted[:-1]] == tokens_T[counted[:-1] + 1]).tolist()
    if not all(is_same):
        return 1 if all(is_next) else None
    fits_both = not is_same or (is_next and all(is_next))
    return None if fits_both else 0


def _has_unshifted_targets(data: DataSets) -> bool:
    """Return True if the targets of (input, target) pairs are the input tokens themselves."""
    ignored = IGNORED_LABEL if data.spec.ignore_index is None else data.spec.ignore_index
    if data.spec.task != "language" or not data.first_batch:
        return False
    tokens, targets = data.first_batch
    assert isinstance(tokens, Tensor)
    assert isinstance(targets, Tensor)
    if tokens.shape != targets.shape or ((targets != tokens) & (targets != ignored)).any():
        return False
    train: Any = data.train
    rows = spread_rows(len(train.dataset), _TRIAL_ITEMS).tolist()
    pairs = [train.reader.read_batch(train.dataset, [row]) for row in rows]
    return _find_shift(pairs, ignored) == 0


def _check_named_labels(model: Any, samples: TorchDatasetAdapter) -> None:
    """Read some items, and raise ConfigError if a decoder would shift their labels wrongly."""
    rows = samples.rows[spread_rows(len(samples), _TRIAL_ITEMS)].tolist()
    inputs: list[Any] = [samples.reader.read_batch(samples.dataset, [row])[0] for row in rows]
    batches = [batch.tree for batch in inputs]
    if not (is_decoder(model) and batches[0].keys() >= {"input_ids", "labels"}):
        return
    pairs = [(batch["input_ids"], batch["labels"]) for batch in batches]
    for row, (tokens, labels) in zip(rows, pairs, strict=True):
        if tokens.shape != labels.shape:
            raise ConfigError(
                f"item {row} has {tokens.numel()} input_ids and {labels.numel()} labels. For "
                f"{type(model).__name__}, input_ids hold the prompt and the answer, and labels are "
                f"a copy of them with {IGNORED_LABEL} on the prompt"
            )
    shift = _find_shift(pairs)
    if shift == 0 and not shifts_labels(model):
        raise ConfigError(_describe_missing_shift(model))
    if shift == 1 and shifts_labels(model):
        raise ConfigError(
            f"the labels are already shifted to the next token, and {type(model).__name__} would "
            'shift them again. Make them a copy of input_ids, or add inputs = "input_ids", '
            f'targets = "labels" and ignore_index = {IGNORED_LABEL} to [data]'
        )


def _describe_missing_shift(model: Any) -> str:
    return (
        f"{type(model).__name__} does not shift its labels, so it would learn to repeat its input. "
        "Load another model, or let a data function return labels that are the next tokens"
    )


def _drops_needed_mask(model: Any, dataset: Any) -> bool:
    """Return True if the items have a mask that the model does not get, and that would matter."""
    if not isinstance(dataset, DictToPairDataset):
        return False
    if "attention_mask" not in dataset.unused_fields & _list_arguments(model):
        return False
    has_causal_layers = any(getattr(layer, "is_causal", False) for layer in model.modules())
    is_causal = is_decoder(model) or (has_causal_layers and not model.config.is_encoder_decoder)
    for row in spread_rows(len(dataset), _MASK_TRIAL_ITEMS).tolist():
        mask_T = np.asarray(dataset.source[row]["attention_mask"]).astype(int)
        # Causal attention never sees the padding that follows a text.
        if (np.diff(mask_T) > 0).any() if is_causal else not mask_T.all():
            return True
    return False
