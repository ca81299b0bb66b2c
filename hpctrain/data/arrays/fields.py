"""The axes, coordinates and units of a run's variables, which data_spec.json stores."""

from __future__ import annotations

import base64
import math
import posixpath
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import PurePath
from typing import Any

import numpy as np
from pydantic import TypeAdapter

from hpctrain.data.arrays.axes import Axis
from hpctrain.data.arrays.time_axis import TimeStep


@dataclass(frozen=True)
class Field:
    """One row of a variable, in the order in which the model sees it."""

    axes: tuple[Axis, ...]
    attributes: dict[str, str] = field(default_factory=dict)
    """The variable's `units` and descriptive names."""
    dtype: str = "float32"
    is_static: bool = False
    """True for an input without a time axis, such as orography."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The length of each axis."""
        return tuple(axis.length for axis in self.axes)


@dataclass
class Fields:
    """What the variables of the training set mean. All other files are fitted to it."""

    inputs: list[Field]
    targets: list[Field]
    row_role: str
    """The role of the axis that counts the samples."""
    time_step: TimeStep | None = None
    main_input: int = 0
    """The index of the input that defines the order of the rows."""
    unobserved: str = ""
    """The points of a target sample that never had a value, from `encode_mask`."""
    is_paired: bool = False
    """True if the coordinates paired all training arrays, as `predict` then expects of new ones."""

    def to_json(self) -> dict[str, Any]:
        """Return JSON data that hold each axis once, however many variables share it."""
        numbers: dict[Axis, int] = {}

        def describe(variable: Field) -> dict[str, Any]:
            axes = [numbers.setdefault(axis, len(numbers)) for axis in variable.axes]
            return vars(variable) | {"axes": axes}

        return vars(self) | {
            "inputs": [describe(variable) for variable in self.inputs],
            "targets": [describe(variable) for variable in self.targets],
            "time_step": asdict(self.time_step) if self.time_step else None,
            "axes": [vars(axis) for axis in numbers],
        }

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> Fields:
        """Rebuild the description from the result of `to_json`."""
        axes = TypeAdapter(list[Axis]).validate_python(content["axes"])
        sides = {
            side: [stored | {"axes": [axes[n] for n in stored["axes"]]} for stored in content[side]]
            for side in ("inputs", "targets")
        }
        return TypeAdapter(cls).validate_python({**content, **sides})


def name_variables(arrays: Sequence[str]) -> list[str]:
    """Return a distinct short name for each FILE:NAME, for metrics and written files."""
    names = []
    for array in arrays:
        file, _, member = array.partition(":")
        stem = PurePath(file).stem
        names.append(posixpath.basename(member) or (stem if stem.isidentifier() else "target"))
    return [name if names.count(name) == 1 else f"{name}_{n}" for n, name in enumerate(names)]


def encode_mask(mask: np.ndarray) -> str:
    """Return a boolean array as compressed text, or "" if it is false everywhere."""
    if not mask.any():
        return ""
    return base64.b64encode(zlib.compress(np.packbits(mask).tobytes())).decode()


def decode_mask(text: str, shape: tuple[int, ...]) -> np.ndarray:
    """Return the array that `encode_mask` was given."""
    packed = np.frombuffer(zlib.decompress(base64.b64decode(text)), np.uint8)
    return np.unpackbits(packed, count=math.prod(shape)).astype(bool).reshape(shape)
