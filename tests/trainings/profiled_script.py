"""Trains through each given entry point twice, into ENTRY-plain and, with a profile, ENTRY."""

import os
import runpy
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import hpctrain
from benchmarks.faults.harness import slow_rank_training as trainings
from hpctrain.profiling.job_profiler import JobProfiler
from hpctrain.profiling.request import ProfileRequest, write_request
from tests.support.framework_imports import import_frameworks

README_SCRIPT = Path(__file__).parents[2] / "docs/examples/ddp.py"
begin_batch = JobProfiler.begin_batch


def ask_and_begin_batch(self):
    """Ask for 3 steps of rank 1 at a fixed batch, instead of whenever rank 0's thread looks."""
    if self._rank == 0 and self._n_batches == 2 and not self._run.name.endswith("-plain"):
        write_request(self._run, self._attempt, ProfileRequest(1, 3, first_rank=1))
        self.look_for_request(1e9, {})
    begin_batch(self)


def train(entry, out):
    os.environ["HPCTRAIN_OUT"] = str(out)
    torch.manual_seed(0)
    if entry in trainings.SYNC_RULES:
        trainings.train_configured(entry, out)
    elif entry == "readme":
        runpy.run_path(str(README_SCRIPT))["track"].join()
    elif entry == "lightning":
        trainings.train_with_lightning()
    elif entry == "transformers":
        trainings.train_with_transformers(out)
    else:
        trainings.train_in_own_loop(entry, out)


if __name__ == "__main__":
    JobProfiler.begin_batch = ask_and_begin_batch
    vars(trainings.options).update(steps=60, wait_s=0.0, factor=1.0, spike_step=0)
    hpctrain.rank()
    if "readme" in sys.argv:  # both of its runs share one process group
        dist.init_process_group("gloo")
        dist.init_process_group = dist.destroy_process_group = lambda *_: None
    for entry in sys.argv[2:]:
        import_frameworks(entry)
        for name in (f"{entry}-plain", entry):
            train(entry, Path(sys.argv[1], name))
    if dist.is_initialized():
        dist.distributed_c10d.destroy_process_group()
