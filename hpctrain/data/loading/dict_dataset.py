"""Adapts datasets with dictionary items, such as Hugging Face's, to (input, target) pairs."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Dataset

from hpctrain.data.label_type_detection import unwrap_subset
from hpctrain.errors import ConfigError, DataError

FieldNames = str | list[str]
"""The name of one field of a dictionary item, or the names of several."""
_KEYS = "data.inputs and data.targets"
_LABEL_FIELDS = ("label", "labels", "target", "targets")


class DictToPairDataset(Dataset[tuple[Any, Any]]):
    """A dataset wrapper that turns dictionary items into (input, target) pairs.

    uint8 images are scaled to the range 0 to 1.

    Args:
        dataset: A dataset whose items are dictionaries.
        inputs: One field, passed unchanged, or several: scalars become a vector, others a
            dictionary.
        targets: The target field or fields, treated like `inputs`.

    Raises:
        ConfigError: Items are not dictionaries, lack a field, or hold text in it.
    """

    def __init__(self, dataset: Any, inputs: FieldNames, targets: FieldNames) -> None:
        names = [name for fields in (inputs, targets) for name in _as_list(fields)]
        # An empty dataset passes these checks, and is reported later.
        first: Any = dataset[0] if len(dataset) else dict.fromkeys(names)
        if not isinstance(first, Mapping):
            raise ConfigError(
                f"{_KEYS} name fields of dictionaries, and an item of these data is a "
                f"{type(first).__name__}: drop both keys"
            )
        if missing := [name for name in names if name not in first]:
            raise ConfigError(
                f"{_KEYS}: items have no field {', '.join(missing)}; they have "
                f"{', '.join(map(str, first))}"
            )
        if texts := [name for name in names if isinstance(first[name], str)]:
            raise ConfigError(
                f'{_KEYS}: the field {texts[0]} holds text ("{first[texts[0]][:40]}"), not '
                "numbers; leave it out, or make numbers of it first, as a tokenizer does"
            )
        self._inputs = inputs
        self._targets = targets
        self.source = dataset
        """The dataset with all its fields."""
        self.unused_fields = first.keys() - names
        self.field_names = {"inputs": inputs, "targets": targets}
        """The values of `data.inputs` and `data.targets`, as configured or inferred."""
        hf_format = getattr(dataset, "format", None)
        self._format_type = hf_format.get("type") if isinstance(hf_format, dict) else ""
        if self._format_type is None:  # unformatted Hugging Face data yields lists and PIL images
            dataset = dataset.with_format("torch", columns=names)
        self.dataset = dataset
        features = getattr(unwrap_subset(dataset), "features", None)
        if isinstance(features, Mapping) and isinstance(targets, str):
            names = getattr(features.get(targets), "names", None) or []
            if names:
                self.classes = names

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, row: int) -> tuple[Any, Any]:
        return self._to_input_target_pair(self.dataset[row])

    def __getitems__(self, rows: Sequence[int]) -> list[tuple[Any, Any]]:
        """Return the (input, target) pairs at several indices.

        They are read in one call if the wrapped dataset supports it, which is about 10 times
        faster.
        """
        fetch = getattr(self.dataset, "__getitems__", None)
        items = fetch(rows) if fetch else map(self.dataset.__getitem__, rows)
        return [self._to_input_target_pair(item) for item in items]

    @cached_property
    def targets(self) -> Any:
        """The targets of all items if the dataset stores them in one column, else None."""
        name = self._targets
        # "custom" is Hugging Face's format for a transform, which may change the stored targets.
        if name not in getattr(self.dataset, "column_names", ()) or self._format_type == "custom":
            return None
        column = self.dataset.with_format("numpy", columns=[name])
        is_scalar = not getattr(column[0][name], "shape", ())
        if is_scalar:
            return column[:][name]  # reads all rows into one array
        return column[name]

    def _to_input_target_pair(self, item: Mapping[str, Any]) -> tuple[Any, Any]:
        inputs = _select_item_fields(item, self._inputs)
        targets = _select_item_fields(item, self._targets)
        if isinstance(inputs, dict):
            return {name: _scale_uint8_image(value) for name, value in inputs.items()}, targets
        return _scale_uint8_image(inputs), targets


def find_class_names(dataset: Any) -> list[Any]:
    """Return a dataset's `classes`, or the names of a Hugging Face `ClassLabel`, or []."""
    dataset = unwrap_subset(dataset)
    if hasattr(dataset, "classes"):
        return list(dataset.classes)
    if isinstance(dataset, DictToPairDataset):
        names = getattr(unwrap_subset(dataset.source), "classes", None)  # it may be their number
        return list(names) if isinstance(names, Collection) else []
    features = getattr(dataset, "features", None)
    if not isinstance(features, Mapping):
        return []
    feature = features.get("labels", features.get("label"))
    of_token = getattr(feature, "feature", feature)
    return list(getattr(of_token, "names", ()))


def infer_input_label_fields(dataset: Any) -> tuple[str, str]:
    """Guess which field of a dataset's dictionary items is the input and which is the label.

    The label is recognized by its name, such as "label" or "target". Returns the two field names,
    or ("", "") unless items have exactly two fields and one of them is a label.
    """
    first = dataset[0] if len(dataset) else None
    fields = list(first) if isinstance(first, Mapping) else []
    labels = [name for name in fields if name in _LABEL_FIELDS]
    if len(fields) != 2 or len(labels) != 1:
        return "", ""
    fields.remove(labels[0])
    return fields[0], labels[0]


def _scale_uint8_image(value: Any) -> Any:
    """Scale a uint8 image tensor to the range 0 to 1; return any other value unchanged."""
    image = isinstance(value, Tensor) and value.dtype == torch.uint8 and value.ndim == 3
    return value / 255 if image else value


def _as_list(names: FieldNames) -> list[str]:
    return [names] if isinstance(names, str) else names


def _select_item_fields(item: Mapping[str, Any], names: FieldNames) -> Any:
    """Extract the named field or fields from a dataset item that is a dictionary.

    Several fields become one vector if all are scalars, and otherwise a dictionary.
    """
    if isinstance(names, str):
        return _list_to_tensor(item[names]) if isinstance(item[names], list) else item[names]
    values = {name: _select_item_fields(item, name) for name in names}
    if any(getattr(value, "shape", ()) for value in values.values()):
        return values
    numbers = {name: math.nan if value is None else float(value) for name, value in values.items()}
    if empty := [name for name, number in numbers.items() if math.isnan(number)]:
        raise DataError(
            f"the field {empty[0]} is empty in some items: fill them, or filter them out"
        )
    return _list_to_tensor([*numbers.values()])


def _list_to_tensor(numbers: list[Any]) -> torch.Tensor:
    """Convert a list of numbers to a tensor, in float32 if the default dtype has only 16 bits."""
    tensor = torch.tensor(numbers)
    is_rounded = tensor.dtype in (torch.bfloat16, torch.float16)
    return torch.tensor(numbers, dtype=torch.float32) if is_rounded else tensor
