"""Collates dictionary items into the arguments of a Hugging Face model.

The collators of Transformers pad in the same way, but need a tokenizer, which items do not have.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import DataError

IGNORED_LABEL = -100
"""The label that the losses of Transformers skip."""
SINGLE_LABEL = "single_label_classification"
MULTI_LABEL = "multi_label_classification"
_LABEL_SYNONYMS = ("label", "label_ids")
_SEQUENCES = ("input_ids", "input_values")
"""The arguments whose padding `attention_mask` marks."""


@dataclass(frozen=True)
class ModelArguments:
    """Describes what a model takes, and turns items into that. It is sent to the data workers."""

    names: frozenset[str]
    """The arguments of the model's `forward`. Other fields of the items are dropped."""
    pad_token_id: int = 0
    problem_type: str = ""
    """The `problem_type` of a classifier's config, which decides the dtype of the labels."""
    n_classes: int = 0
    """The number of classes that a label may name; 0 if labels are no classes."""
    min_tokens: int = 0
    """The length to which sequences are padded at least."""
    repads: bool = False
    """True if masked tokens become `pad_token_id`, by which the model finds a text's end."""

    def select(self, item: Any) -> dict[str, Any]:
        """Return the fields that the model takes, of a dictionary or of (dictionary, labels)."""
        if not isinstance(item, Mapping):
            inputs, targets = item
            item = {**inputs, **(targets if isinstance(targets, Mapping) else {"labels": targets})}
        for synonym in _LABEL_SYNONYMS:
            if synonym in item:
                item = {"labels": item[synonym], **item}
        return {name: value for name, value in item.items() if name in self.names}

    def pad(self, items: Sequence[Any], rows: Sequence[int]) -> dict[str, Tensor]:
        """Stack the items' fields, each padded at its end to the longest.

        Raises:
            DataError: A field is missing in an item, or holds no numbers.
        """
        fields = [self.select(item) for item in items]
        columns = {
            name: [_to_tensor(of, name, row) for of, row in zip(fields, rows, strict=True)]
            for name in dict.fromkeys(name for of_item in fields for name in of_item)
        }
        for name in columns.keys() & _SEQUENCES:
            is_padded = self.min_tokens or len({value.shape for value in columns[name]}) > 1
            if is_padded and "attention_mask" in self.names - columns.keys():
                columns["attention_mask"] = [torch.ones_like(v).long() for v in columns[name]]
        return {name: self._stack(name, values) for name, values in columns.items()}

    def finish(self, collated: Any, rows: Sequence[int]) -> dict[str, Any]:
        """Return the model's arguments from a collated batch, with labels that its loss takes.

        Raises:
            DataError: A label does not fit the model's head.
        """
        batch = self.select(collated)
        if self.repads and batch.keys() >= {"input_ids", "attention_mask"}:
            is_padding = batch["attention_mask"] == 0
            batch["input_ids"] = batch["input_ids"].masked_fill(is_padding, self.pad_token_id)
        if isinstance(batch.get("labels"), Tensor):
            batch["labels"] = self._convert_labels(batch["labels"], rows)
        return batch

    def _stack(self, name: str, values: list[Tensor]) -> Tensor:
        shape = np.max([value.shape for value in values], axis=0).astype(int).tolist()
        if shape:
            shape[0] = max(shape[0], self.min_tokens)
        padding = self.pad_token_id if name.endswith("input_ids") else 0
        if name == "labels":
            padding = IGNORED_LABEL
        # Python's numbers may be integers in one item and floats in the next.
        dtype = next((v.dtype for v in values if v.is_floating_point()), values[0].dtype)
        stacked = torch.full((len(values), *shape), padding, dtype=dtype)
        for row, value in enumerate(values):
            stacked[row][tuple(map(slice, value.shape))] = value
        return stacked

    def _convert_labels(self, labels: Tensor, rows: Sequence[int]) -> Tensor:
        """Check labels on the host, because a wrong one leaves a GPU without a useful message."""
        if self.problem_type == "regression":
            return labels.float()
        if self.problem_type == MULTI_LABEL:
            is_wrong = (labels < 0) | (labels > 1)
            allowed = (
                "multi-label classification takes a number from 0 to 1 for each class. To predict "
                'numbers, give from_pretrained problem_type = "regression"'
            )
        elif self.n_classes:
            is_wrong = (labels < 0) | (labels >= self.n_classes) | (labels != labels.long())
            is_wrong &= labels != IGNORED_LABEL
            allowed = (
                f"the model has the classes 0 to {self.n_classes - 1}, and skips {IGNORED_LABEL}. "
                "Correct the data, or give from_pretrained num_labels = the number of classes, "
                "or 1 to predict a number"
            )
        else:
            return labels
        if is_wrong.any():
            position = tuple(is_wrong.nonzero()[0].tolist())
            raise DataError(
                f"item {rows[position[0]]} has the label {labels[position]:g}; {allowed}"
            )
        return labels.float() if self.problem_type == MULTI_LABEL else labels.long()


def has_named_fields(item: Any) -> bool:
    """Return True for a dictionary, and for a pair of a dictionary and its labels."""
    is_pair = isinstance(item, tuple | list) and len(item) == 2
    return isinstance(item[0] if is_pair else item, Mapping)


def _to_tensor(fields: Mapping[str, Any], name: str, row: int) -> Tensor:
    """Return an item's field as int64 or float32, or as bool if it is a mask."""
    value = fields.get(name)
    try:
        # NumPy reads a list faster than torch does, and its copy is writable.
        tensor = value if isinstance(value, Tensor) else torch.from_numpy(np.array(value))
    except (TypeError, ValueError):
        raise DataError(
            f"item {row} has {name} = {value!r:.40}, and the model takes a number or an array of "
            "numbers. Convert the field, or name a function in data.collate that makes the batch"
        ) from None
    if not tensor.numel():  # an empty list has no dtype of its own
        return tensor.long()
    if tensor.is_floating_point():
        return tensor.float()
    return tensor if tensor.dtype == torch.bool and name != "labels" else tensor.long()
