"""Runs several parts of the GPU benchmark in one job, so that its ranks start only once.

Rank 0 reads lines of JSON, each a list of a module and its arguments. All ranks run the module's
`main`, and rank 0 then prints `DONE`. An empty line ends the job.
"""

from __future__ import annotations

import gc
import importlib
import json
import sys
import warnings

from hpctrain.transport import mpi

DONE = "the part is done\n"


def main() -> None:
    warnings.simplefilter("ignore")
    # Each training runs the garbage collector, which need not visit torch's modules every time.
    gc.disable()
    importlib.import_module("torch._dynamo")
    gc.freeze()
    gc.enable()
    comm = mpi.start()
    while line := comm.broadcast_json(sys.stdin.readline().strip() if comm.rank == 0 else None):
        sys.argv = json.loads(line)
        importlib.import_module(sys.argv[0]).main()
        comm.barrier()
        if comm.rank == 0:
            print(DONE, end="", flush=True)


if __name__ == "__main__":
    main()
