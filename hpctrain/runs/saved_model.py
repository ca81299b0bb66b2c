"""The content of a model file: tensors for plain PyTorch, and metadata for `hpctrain.load`.

The metadata holds the non-tensor state and the probe, which is the model's output for a synthetic
input and serves to check a rebuilt model. The file's keys are therefore those of the module.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import safetensors.torch
from pydantic import TypeAdapter
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from hpctrain.data.spec import Spec
from hpctrain.errors import DataError, warn_user
from hpctrain.models.output_probe import OutputProbe, record_probe
from hpctrain.params.frozen_base import BASE_KEY, find_frozen_base
from hpctrain.params.module_state import unwrapped_state_dict
from hpctrain.params.state_serialization import deserialize, serialize
from hpctrain.runs.base_copy import read_base_tensors
from hpctrain.runs.checkpoint.atomic_io import raise_transient_read_errors

METADATA_KEY = "hpctrain"
"""It also tells a file of hpctrain from one that a script has saved."""
_MAX_METADATA_BYTES = 90_000_000
"""safetensors refuses a header of more than 100 MB."""


class SavedModel(dict[str, Tensor]):
    """A model's tensors on the host by name, with its other state and its probe."""

    extra_text: str = ""
    """The serialized entries of `state_dict()` that are not tensors; "" if there are none."""
    extra_tensors: tuple[Tensor, ...] = ()
    """The tensors inside these entries."""
    probe: OutputProbe | None = None
    best: dict[str, Any] | None = None
    """For a run's best model, the "metric" that has selected it, its "value" and its "step"."""
    base_digest: str = ""
    """The digest of a LoRA model's frozen base, if its tensors are left out."""

    @classmethod
    def of(cls, module: nn.Module, spec: Spec, *, with_base: bool = True) -> SavedModel:
        """Copy the state of a module in eval mode, and record its probe.

        `with_base=False` leaves out a LoRA model's frozen base, which `read` adds again.
        """
        state = unwrapped_state_dict(module)
        base = None if with_base else find_frozen_base(module)
        if base:
            for key in base.omitted:
                del state[key]
        saved = cls({n: _copy_to_host(t) for n, t in state.items() if isinstance(t, Tensor)})
        if extra := {name: value for name, value in state.items() if name not in saved}:
            # The checkpoints have already warned of a value that cannot be saved.
            saved.extra_text, tensors = serialize(extra, "state_dict()", objects=True, skipped=[])
            saved.extra_tensors = tuple(map(_copy_to_host, tensors))
        saved.probe = record_probe(module, spec)
        saved.base_digest = base.digest if base else ""
        return saved

    @classmethod
    def read(cls, file: Path) -> SavedModel:
        """Read a model file, which may hold only tensors.

        Raises:
            DataError: The file is missing or damaged.
        """
        try:
            saved = cls(safetensors.torch.load_file(file))
            with safe_open(file, "pt") as opened:
                content = json.loads((opened.metadata() or {}).get(METADATA_KEY, "{}"))
            if "probe" in content:
                saved.probe = TypeAdapter(OutputProbe).validate_python(content["probe"])
            if "extra" in content:
                tensors = safetensors.torch.load(base64.b64decode(content["extra_tensors"]))
                saved.extra_text = content["extra"]
                saved.extra_tensors = tuple(tensors[str(n)] for n in range(len(tensors)))
        except (OSError, SafetensorError, ValueError, KeyError, TypeError, RecursionError) as error:
            raise DataError(f"{file}: cannot be read: {error}") from None
        if BASE_KEY in content:
            saved.update(read_base_tensors(file.parent, content[BASE_KEY]))
        return saved

    def encode_metadata(self) -> dict[str, str]:
        """Return the extra state and the probe as metadata of a safetensors file."""
        content: dict[str, Any] = {"probe": asdict(self.probe)} if self.probe else {}
        if self.best:
            content["best"] = self.best
        if self.base_digest:
            content[BASE_KEY] = self.base_digest
        if self.extra_text:
            tensors = {str(n): t.contiguous().clone() for n, t in enumerate(self.extra_tensors)}
            packed = base64.b64encode(safetensors.torch.save(tensors)).decode()
            extra = {"extra": self.extra_text, "extra_tensors": packed}
            # The header is JSON too, so the text is escaped twice.
            if len(json.dumps(json.dumps(extra))) <= _MAX_METADATA_BYTES:
                content |= extra
            else:
                warn_user(
                    "warning: the model's extra state is too large for the model file, and is "
                    "left out; keep its tensors with register_buffer"
                )
        return {METADATA_KEY: json.dumps(content)}

    def unpack_extra_state(self, current: Mapping[str, Any] | None) -> dict[str, Any]:
        """Return the entries of `state_dict()` that are not tensors.

        Saved objects are restored into the matching objects of the state dict `current`.
        """
        if not self.extra_text:
            return {}
        return dict(deserialize(self.extra_text, [*self.extra_tensors], current))


def read_best_entry(file: Path) -> dict[str, Any] | None:
    """Return a model file's `SavedModel.best`: {} without one, and None if it is gone or damaged.

    Raises:
        TransientIOError: The file system has failed.
    """
    with (
        suppress(OSError, ValueError),
        raise_transient_read_errors(file),
        open(file, "rb") as opened,
    ):
        # safetensors would map the whole file, and hide the cause of an error.
        length = min(int.from_bytes(opened.read(8), "little"), 2 * _MAX_METADATA_BYTES)
        metadata = json.loads(opened.read(length)).get("__metadata__", {})
        return dict(json.loads(metadata.get(METADATA_KEY, "{}")).get("best", {}))
    return None


def _copy_to_host(tensor: Tensor) -> Tensor:
    return tensor.detach().cpu().clone()
