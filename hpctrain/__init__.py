"""hpctrain: MPI-launched data-parallel training of PyTorch models.

`hpctrain.train(config)` trains from a configuration, and `hpctrain.submit(config)` submits that as
a batch job. For a custom training loop, `attach` exchanges gradients, `reconcile` synchronizes
replicas periodically, and `track` adds checkpoints and resume to a DDP script. Importing this
package loads neither torch nor MPI. docs/development/architecture.md has a map of the packages.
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

__version__ = "0.4.0.dev0"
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
    from hpctrain.analysis.report.export_rows import read
    from hpctrain.custom_loop.attach import attach, share
    from hpctrain.custom_loop.dist_info import device, local_rank, node_mesh, rank, size
    from hpctrain.custom_loop.reconcile import reconcile
    from hpctrain.custom_loop.track import track
    from hpctrain.launch.submit_api import submit
    from hpctrain.trainer.entrypoint import train

_LAZY_EXPORTS = {
    "attach": "hpctrain.custom_loop.attach",
    "device": "hpctrain.custom_loop.dist_info",
    "local_rank": "hpctrain.custom_loop.dist_info",
    "node_mesh": "hpctrain.custom_loop.dist_info",
    "rank": "hpctrain.custom_loop.dist_info",
    "read": "hpctrain.analysis.report.export_rows",
    "reconcile": "hpctrain.custom_loop.reconcile",
    "share": "hpctrain.custom_loop.attach",
    "size": "hpctrain.custom_loop.dist_info",
    "submit": "hpctrain.launch.submit_api",
    "track": "hpctrain.custom_loop.track",
    "train": "hpctrain.trainer.entrypoint",
}
"""The module of each public function, which is imported when the function is first used."""

_MOVED = {
    "hpctrain.batch.table": "hpctrain.batch.config",
    "hpctrain.census": "hpctrain.noise.full_dataset_diversity",
    "hpctrain.doctor.facts": "hpctrain.doctor.system_info",
    "hpctrain.exchange.delayed": "hpctrain.exchange.delayed_allreduce",
    "hpctrain.exchange.parts": "hpctrain.exchange.compressed_base",
    "hpctrain.exchange.ready": "hpctrain.exchange.bucket_hooks",
    "hpctrain.exchange.table": "hpctrain.exchange.config",
    "hpctrain.exchange.topk.shards": "hpctrain.exchange.topk.compression_groups",
    "hpctrain.exchange.topk.sparse": "hpctrain.exchange.topk.sparse_allgather",
    "hpctrain.forms": "hpctrain.noise.estimator_choice",
    "hpctrain.noise.diversity": "hpctrain.noise.gradient_diversity",
    "hpctrain.noise.whole_set": "hpctrain.noise.full_dataset_diversity",
    "hpctrain.regularise.noise": "hpctrain.regularise.gradient_noise",
    "hpctrain.regularise.table": "hpctrain.regularise.config",
    "hpctrain.runs.record": "hpctrain.runs.metrics.metrics_file",
    "hpctrain.runs.signals": "hpctrain.trainer.stop_request",
    "hpctrain.stats": "hpctrain.noise",
    "hpctrain.stats.average": "hpctrain.noise.running_average",
    "hpctrain.stats.diversity": "hpctrain.noise.gradient_diversity",
    "hpctrain.stats.epoch": "hpctrain.noise.epoch_diversity",
    "hpctrain.stats.noise": "hpctrain.noise.noise_scale_estimate",
    "hpctrain.stats.per_sample": "hpctrain.noise.per_sample_gradients",
    "hpctrain.stats.skew": "hpctrain.noise.data_skew",
    "hpctrain.sync.elastic": "hpctrain.sync.elastic_averaging",
    "hpctrain.sync.table": "hpctrain.sync.config",
    "hpctrain.table": "hpctrain.config_base",
}
"""Documented import paths of earlier releases, and where their modules are now."""


def __getattr__(name: str) -> Any:
    if name in _LAZY_EXPORTS:
        return getattr(importlib.import_module(_LAZY_EXPORTS[name]), name)
    raise AttributeError(f"module 'hpctrain' has no attribute '{name}'")


def __dir__() -> list[str]:
    return __all__


class _MovedModuleFinder(MetaPathFinder, Loader):
    """Import hook that keeps the import paths of earlier hpctrain releases working.

    Importing an old path returns the same module object as importing the new one.
    """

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


# It comes before the file finder, which would load a moved package's modules a second time.
sys.meta_path.insert(0, _MovedModuleFinder())

# A scheduler may send SIGUSR1 while the script is still importing.
importlib.import_module("hpctrain.trainer.stop_request").catch_sigusr1_during_import()
# Records the working directory, which a script may change before it calls `track`.
importlib.import_module("hpctrain.custom_loop.env_vars")
