"""Data sets whose items are dictionaries, as Hugging Face's are, as pairs of inputs and targets."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Dataset

from hpctrain.data.labels import whole_set
from hpctrain.errors import ConfigError, DataError

_KEYS = "data.inputs and data.targets"
_LABELS = ("label", "labels", "target", "targets")


class Fields(Dataset[tuple[Any, Any]]):
    """Pairs of named fields. Images that are held as bytes come on the scale 0 to 1.

    Args:
        dataset: Its items are dictionaries.
        inputs: A field as it is, or several: of single numbers a vector, else a dictionary.
        targets: As `inputs`.

    Raises:
        ConfigError: items are no dictionaries, lack a field, or hold text there.
    """

    def __init__(self, dataset: Any, inputs: str | list[str], targets: str | list[str]) -> None:
        names = [name for given in (inputs, targets) for name in _listed(given)]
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
        self._inputs, self._targets = inputs, targets
        self.names = {"inputs": inputs, "targets": targets}
        """The keys of [data] as they were given or found."""
        given = getattr(dataset, "format", None)
        self._form = given.get("type") if isinstance(given, dict) else ""
        if self._form is None:  # Hugging Face's lists and pictures
            dataset = dataset.with_format("torch", columns=names)
        self.dataset = dataset
        features = getattr(whole_set(dataset), "features", None)
        if isinstance(features, Mapping) and isinstance(targets, str):
            names = getattr(features.get(targets), "names", None) or []
            if names:
                self.classes = names

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, row: int) -> tuple[Any, Any]:
        return self._pair(self.dataset[row])

    def __getitems__(self, rows: Sequence[int]) -> list[tuple[Any, Any]]:
        """Read at once, where the data set can: that takes a tenth of the time."""
        fetch = getattr(self.dataset, "__getitems__", None)
        return [
            self._pair(i) for i in (fetch(rows) if fetch else map(self.dataset.__getitem__, rows))
        ]

    @cached_property
    def targets(self) -> Any:
        """All of them, where the data set keeps them in a column; else None."""
        name = self._targets
        if name not in getattr(self.dataset, "column_names", ()) or self._form == "custom":
            return None
        column = self.dataset.with_format("numpy", columns=[name])
        return column[name] if getattr(column[0][name], "shape", ()) else column[:][name]

    def _pair(self, item: Mapping[str, Any]) -> tuple[Any, Any]:
        inputs, targets = (_chosen(item, names) for names in (self._inputs, self._targets))
        if isinstance(inputs, dict):
            return {name: _on_scale(value) for name, value in inputs.items()}, targets
        return _on_scale(inputs), targets


def input_and_label(dataset: Any) -> tuple[str, str]:
    """The two fields of items that have no others, one of them a label by name; else two ""."""
    first = dataset[0] if len(dataset) else None
    fields = list(first) if isinstance(first, Mapping) else []
    labels = [name for name in fields if name in _LABELS]
    if len(fields) != 2 or len(labels) != 1:
        return "", ""
    fields.remove(labels[0])
    return fields[0], labels[0]


def _on_scale(value: Any) -> Any:
    """An image that is held as bytes on the scale 0 to 1; anything else as it is."""
    image = isinstance(value, Tensor) and value.dtype == torch.uint8 and value.ndim == 3
    return value / 255 if image else value


def _listed(names: str | list[str]) -> list[str]:
    return [names] if isinstance(names, str) else names


def _chosen(item: Mapping[str, Any], names: str | list[str]) -> Any:
    if isinstance(names, str):
        return torch.tensor(item[names]) if isinstance(item[names], list) else item[names]
    found = {name: _chosen(item, name) for name in names}
    if any(getattr(value, "shape", ()) for value in found.values()):
        return found
    numbers = {name: math.nan if value is None else float(value) for name, value in found.items()}
    if empty := [name for name, number in numbers.items() if math.isnan(number)]:
        raise DataError(
            f"the field {empty[0]} is empty in some items: fill them, or filter them out"
        )
    return torch.tensor([*numbers.values()])
