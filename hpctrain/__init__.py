"""hpctrain: MPI-launched data-parallel training of PyTorch models.

`hpctrain.train(config)` trains from a configuration, and `hpctrain.submit(config)` submits that as
a batch job. For a custom training loop, `attach` exchanges gradients, `reconcile` synchronizes
replicas periodically, and `track` adds checkpoints and resume to a DDP script. Importing this
package loads neither torch nor MPI. docs/development/architecture.md has a map of the packages.
"""

from __future__ import annotations

import importlib
import os
from typing import TYPE_CHECKING, Any

__version__ = "0.14.0.dev0"
__all__ = [
    "__version__",
    "attach",
    "device",
    "load",
    "local_rank",
    "node_mesh",
    "predict",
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
    from hpctrain.analysis.predict.predictions import predict
    from hpctrain.analysis.predict.trained_model import load
    from hpctrain.analysis.report.export_rows import read
    from hpctrain.custom_loop.attach import attach, share
    from hpctrain.custom_loop.core.dist_info import device, local_rank, node_mesh, rank, size
    from hpctrain.custom_loop.reconcile import reconcile
    from hpctrain.custom_loop.track import track
    from hpctrain.launch.submit_api import submit
    from hpctrain.trainer.entrypoint import train

_LAZY_EXPORTS = {
    "attach": "hpctrain.custom_loop.attach",
    "device": "hpctrain.custom_loop.core.dist_info",
    "load": "hpctrain.analysis.predict.trained_model",
    "local_rank": "hpctrain.custom_loop.core.dist_info",
    "node_mesh": "hpctrain.custom_loop.core.dist_info",
    "predict": "hpctrain.analysis.predict.predictions",
    "rank": "hpctrain.custom_loop.core.dist_info",
    "read": "hpctrain.analysis.report.export_rows",
    "reconcile": "hpctrain.custom_loop.reconcile",
    "share": "hpctrain.custom_loop.attach",
    "size": "hpctrain.custom_loop.core.dist_info",
    "submit": "hpctrain.launch.submit_api",
    "track": "hpctrain.custom_loop.track",
    "train": "hpctrain.trainer.entrypoint",
}
"""The module of each public function, which is imported when the function is first used."""


def __getattr__(name: str) -> Any:
    if name in _LAZY_EXPORTS:
        return getattr(importlib.import_module(_LAZY_EXPORTS[name]), name)
    raise AttributeError(f"module 'hpctrain' has no attribute '{name}'")


def __dir__() -> list[str]:
    return __all__


# A scheduler may send SIGUSR1 while the script is still importing.
importlib.import_module("hpctrain.control.stop_request").catch_sigusr1_during_import()
# Records the working directory, which a script may change before it calls `track`.
importlib.import_module("hpctrain.custom_loop.core.env_vars")
importlib.import_module("hpctrain.custom_loop.core.exit_code_tracking").record_exit_codes()
# An unseeded script that continues a run gets the random numbers of that run's first job.
importlib.import_module("hpctrain.custom_loop.core.first_draws").FIRST_DRAWS.begin(
    precedes_script=False
)
# OpenMP pins a rank when torch is imported. Most processes skip this import.
if any(name.startswith(("OMP_P", "GOMP_CPU", "KMP_")) for name in os.environ):
    importlib.import_module("hpctrain.host.openmp_binding").release_openmp_binding_of_rank()
