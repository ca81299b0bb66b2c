"""Runs several parts of the GPU benchmark in one job, so that its ranks start only once.

Rank 0 reads a line of JSON from `runner.py` for each part. An empty line ends the job, and so does
an exception on any rank, because the others may be waiting for that one.
"""

from __future__ import annotations

import faulthandler
import gc
import importlib
import json
import os
import sys
import time
import traceback
import warnings
from contextlib import redirect_stdout
from pathlib import Path

import torch

from benchmarks.gpu.bench import GpuBenchmark, Options, Tree, send_message
from benchmarks.gpu.parts import CHECKS, TIMINGS
from hpctrain.transport import mpi
from hpctrain.transport.communicator import Communicator


def run_part(request: Tree, comm: Communicator) -> None:
    """Run the part that a request names. Collective."""
    name = request["name"]
    bench = GpuBenchmark(name, Options(**request["options"]), comm, Path(request["folder"]))
    faulthandler.dump_traceback_later(max(request["dump_at"] - time.time(), 1.0))
    # Some of cuDNN's algorithms add in any order, so that no two runs would have the same bits.
    torch.backends.cudnn.deterministic = name in CHECKS
    if name in CHECKS:  # deterministic algorithms need this before cuBLAS is first used
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    with redirect_stdout(sys.stderr):
        (CHECKS | TIMINGS)[name].run(bench)
    gc.collect()
    torch.cuda.empty_cache()
    comm.barrier()
    faulthandler.cancel_dump_traceback_later()


def main() -> None:
    warnings.simplefilter("ignore")
    # Each training runs the garbage collector, which need not visit torch's modules every time.
    gc.disable()
    importlib.import_module("torch._dynamo")
    gc.freeze()
    gc.enable()
    comm = mpi.start()
    while line := comm.broadcast_json(sys.stdin.readline().strip() if comm.rank == 0 else None):
        try:
            run_part(json.loads(line), comm)
        except BaseException:
            traceback.print_exc()
            send_message("end", error=f"on rank {comm.rank}\n{traceback.format_exc(-3)[-1000:]}")
            os._exit(1)  # an orderly exit would wait for the other ranks
        if comm.rank == 0:
            send_message("end", error="")


if __name__ == "__main__":
    main()
