"""hpctrain: data-parallel training of PyTorch models, started by MPI.

`hpctrain.train(config)` runs what the command line runs, and `hpctrain.submit(config)` submits it;
`hpctrain.attach(model, optimizer)` brings the gradient exchange into a loop of your own. Importing
this package loads neither torch nor MPI.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_loader
from types import ModuleType
from typing import TYPE_CHECKING, Any

__version__ = "0.3.0.dev0"
__all__ = [
    "__version__",
    "attach",
    "device",
    "local_rank",
    "node_mesh",
    "rank",
    "read",
    "reconcile",
    "share",
    "size",
    "submit",
    "track",
    "train",
]

if TYPE_CHECKING:
    from hpctrain.analysis.report.rows import read
    from hpctrain.launch.submitted import submit
    from hpctrain.start import train
    from hpctrain.trainer.own_loop.attach import attach, share
    from hpctrain.trainer.own_loop.reconciled import reconcile
    from hpctrain.trainer.own_loop.this_rank import device, local_rank, node_mesh, rank, size
    from hpctrain.trainer.own_loop.track import track

_OFFERED = {
    "attach": "hpctrain.trainer.own_loop.attach",
    "device": "hpctrain.trainer.own_loop.this_rank",
    "local_rank": "hpctrain.trainer.own_loop.this_rank",
    "node_mesh": "hpctrain.trainer.own_loop.this_rank",
    "rank": "hpctrain.trainer.own_loop.this_rank",
    "read": "hpctrain.analysis.report.rows",
    "reconcile": "hpctrain.trainer.own_loop.reconciled",
    "share": "hpctrain.trainer.own_loop.attach",
    "size": "hpctrain.trainer.own_loop.this_rank",
    "submit": "hpctrain.launch.submitted",
    "track": "hpctrain.trainer.own_loop.track",
    "train": "hpctrain.start",
}
"""Where the functions of this package are; their modules are loaded when they are asked for."""

_MOVED = {
    "hpctrain.census": "hpctrain.noise.whole_set",
    "hpctrain.forms": "hpctrain.noise.form",
    "hpctrain.runs.record": "hpctrain.runs.recording.metrics",
    "hpctrain.runs.signals": "hpctrain.trainer.stop",
    "hpctrain.stats": "hpctrain.noise",
    "hpctrain.stats.noise": "hpctrain.noise.estimate",
}
"""Documented import paths of earlier releases, and where their modules are now."""


def __getattr__(name: str) -> Any:
    if name in _OFFERED:
        return getattr(importlib.import_module(_OFFERED[name]), name)
    raise AttributeError(f"module 'hpctrain' has no attribute '{name}'")


def __dir__() -> list[str]:
    return __all__


class _Moved(MetaPathFinder, Loader):
    """Finds modules under their earlier paths: the same module object, not a copy."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        known = name in _MOVED or name.rpartition(".")[0] in _MOVED
        return spec_from_loader(name, self) if known else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        parent, _, child = spec.name.rpartition(".")
        module = importlib.import_module(_MOVED.get(spec.name) or f"{_MOVED[parent]}.{child}")
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Restore the module's own spec, which importlib has replaced with that of the old path."""
        assert module.__spec__ is not None
        module.__spec__ = module.__spec__.loader_state


# Before the finder of files, which would load a moved package's modules a second time.
sys.meta_path.insert(0, _Moved())

# Schedulers ask a job to stop while its script still loads.
importlib.import_module("hpctrain.trainer.stop").note_while_loading()
# Notes the working directory, which a script may change before it calls `track`.
importlib.import_module("hpctrain.trainer.own_loop.variables")
