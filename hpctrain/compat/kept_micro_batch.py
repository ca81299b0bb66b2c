"""Lets a run that began with the example `full` of 0.8.0 or 0.9.0 keep its micro-batch size.

Another size would round the gradient differently, so the resume would not be bitwise identical.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from hpctrain.config.loader import LoadedConfig
from hpctrain.config.run_config import Run

_EARLIER_SIZE = 32
_PRESENT_SIZE = 128
_HEADERS = (b"# hpctrain 0.8.0,", b"# hpctrain 0.9.0,")
_METHODS = {"exchange": "topk", "batch": "diversity"}


def keep_micro_batch(requested: LoadedConfig, saved: Run | None, folder: Path) -> LoadedConfig:
    """Return `requested`, but with the saved size if only the example's change has replaced it.

    The example is recognized by its kinds, because users and `submit` copy the file.
    """
    run = requested.run
    if saved is None or requested.origins.get(("batch", "micro_batch")) == "--set":
        return requested
    has_methods = all(
        getattr(run, table).kind == kind or requested.origins.get((table, "kind")) == "--set"
        for table, kind in _METHODS.items()
    )
    is_example = has_methods and (run.model.kind, run.data.kind) == ("cnn", "idx")
    sizes = saved.batch.micro_batch, run.batch.micro_batch
    if not is_example or sizes != (_EARLIER_SIZE, _PRESENT_SIZE) or not _began_earlier(folder):
        return requested
    batch = run.batch.model_copy(update={"micro_batch": _EARLIER_SIZE})
    return replace(requested, run=run.model_copy(update={"batch": batch}))


def _began_earlier(folder: Path) -> bool:
    """Return True if one of those releases wrote the run's config.toml, or a backup of that."""
    with suppress(OSError):
        return any(path.read_bytes().startswith(_HEADERS) for path in folder.glob("config*.toml"))
    return False
