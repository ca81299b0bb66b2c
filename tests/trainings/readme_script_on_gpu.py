"""Runs the README's script on ranks that each see one simulated GPU.

The arguments are the script and the LOCAL_RANK of rank 1. STOP_AT is the step to stop at, or 0.
"""

import itertools
import os
import runpy
import signal
import sys

import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook

from tests.support.fake_gpu_ddp import one_gpu_with_ddp

steps = itertools.count(1)
backends = []
init_process_group = dist.init_process_group


def init_with_gloo(backend):
    backends.append(backend)
    init_process_group("gloo")


def stop_at_step(*_):
    if next(steps) == int(os.environ["STOP_AT"]):
        signal.raise_signal(signal.SIGUSR1)


if __name__ == "__main__":
    script, second_local_rank = sys.argv[1:]
    del sys.argv[1:]
    if os.environ["RANK"] == "1":
        os.environ["LOCAL_RANK"] = second_local_rank
    dist.init_process_group = init_with_gloo
    register_optimizer_step_post_hook(stop_at_step)
    with one_gpu_with_ddp():
        names = runpy.run_path(script, run_name="__main__")
        names["track"].join()
        print(f"trained on {names['loss'].device} with {backends}")
