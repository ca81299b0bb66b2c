"""Describes the launch of a configuration, so that it continues no other experiment's run."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hpctrain.config.loader import LoadedConfig
from hpctrain.config.resume_check import RESULT_AFFECTING_SECTIONS
from hpctrain.config.secrets import redact_config
from hpctrain.runs.experiment.launch_record import Launch, describe_launch

_SUBJECT = {"seed": True, "model": True, "data": {"kind", "args"}}
"""The keys that tell two files' experiments apart in a named folder. The data's paths are not among
them, because the data may have been copied, and a resume compares their samples.
"""
_LATER_DEFAULTS = (
    ("lr", "warmup_steps", None),
    ("data", "system", ""),
    ("data", "system_prompt", ""),
    ("exchange", "gpu_kernel", "auto"),
)
"""The defaults that came after the checksums. They must not change those of stored runs."""


def describe_configured_launch(loaded: LoadedConfig, arguments: Sequence[str] | None) -> Launch:
    """Describe a launch by its configuration, and by its script's arguments if it has a script."""
    entries = {
        "config_file": _find_user_file(loaded.source),
        "settings": _compute_checksum(loaded, RESULT_AFFECTING_SECTIONS),
        "subject": _compute_checksum(loaded, _SUBJECT),
    }
    return describe_launch(arguments).model_copy(update=entries)


def _compute_checksum(loaded: LoadedConfig, keys: set[str] | dict[str, Any]) -> str:
    values = loaded.run.model_dump(include=keys)
    for name, key, default in _LATER_DEFAULTS:
        section = values.get(name, {})
        if key not in section or section[key] != default:
            continue
        if section.get("kind") == "dense":  # it had this key already, with another default
            section[key] = "torch"
        else:
            del section[key]
    text = json.dumps(redact_config(values), default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _find_user_file(source: str) -> str:
    """Return a configuration file's real path; "" for no file, or for a run's or a job's copy."""
    path = Path(source)
    if not path.is_file() or path.parent.suffix == ".job" or path.with_name("env.json").exists():
        return ""
    return str(path.resolve())
