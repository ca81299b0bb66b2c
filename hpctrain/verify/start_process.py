"""Start one of the many short processes of `hpctrain verify`, whose time goes mostly to imports.

Usage: `python -m hpctrain.verify.start_process MODULE [ARGUMENT]...` runs a module of this package.
"""

from __future__ import annotations

import gc
import runpy
import sys


def main(module: str) -> None:
    """Import torch without garbage collection, and run `module` as the main program."""
    gc.disable()
    import torch

    from hpctrain import torch_compat

    # Import Dynamo once here, or each forked replay would import it for its first optimizer. CUDA
    # builds skip this: the import may query the GPU driver, which must not happen before a fork or
    # before the script chooses its GPUs.
    if not torch.backends.cuda.is_built():
        torch_compat.import_dynamo()
    gc.freeze()
    gc.enable()
    runpy.run_module(f"hpctrain.verify.{module}", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(sys.argv.pop(1))
