"""Checks users' methods with DDP on two ranks; `entry_points.check_with_ddp` launches it.

hpctrain run --ddp ddp_script.py track|lightning|transformers FOLDER '{"mine:Vote": "KEYS"}'
"""

import json
import sys
from dataclasses import replace
from pathlib import Path

import torch.distributed as dist

from contract.custom_method import load_method
from contract.entry_points import assert_similar
from hpctrain.exchange import NoExchange
from hpctrain.transport import mpi
from tests.ranks.ddp_scripts import Net, Script, assert_equal_on_ranks, vector
from tests.support.fake_gpu import GPU
from tests.support.fake_gpu_ddp import one_gpu_with_ddp
from tests.support.framework_imports import import_frameworks
from tests.trainings import library_methods_script as libraries


def check_track(world, folder, methods):
    """The method resumes on a GPU, and beside a `GradScaler` that skips a step."""
    # An epoch has 12 steps, and under a rule a stop may take 32.
    script = Script(methods, epochs=3 if "sync" in methods else 1, batch=8, sgd=True)
    start = vector(Net())
    expected = vector(script.run(world, folder / "cpu")) - start
    with one_gpu_with_ddp():
        on_gpu = replace(script, device=GPU)
        assert on_gpu.run(world, folder / "gpu", stop_at=7) is None
        assert_similar(
            vector(on_gpu.run(world, folder / "gpu")).cpu() - start, expected, "on a GPU"
        )
    if "sync" in methods and methods["sync"].reads_gradient_norm:
        return  # such a rule is refused beside a scaler
    replace(script, overflows=(3,)).assert_resumes_exactly(world, folder)
    if "sync" not in methods:
        scaled = replace(script, overflows=(-1,)).run(world, folder / "scaled")  # no step overflows
        assert_similar(vector(scaled) - start, expected, "with a GradScaler")


def check_callback(world, folder, methods, library):
    """All ranks end with one model, which is alike on CPUs and GPUs."""
    train = getattr(libraries, f"with_{library}")
    libraries.CASES["own"] = methods
    libraries.SEEN["losses"] = []
    on_cpu = libraries.Net(stop_at=0)
    start = vector(on_cpu)
    train(on_cpu, folder / "cpu", "own")
    assert_equal_on_ranks(world, on_cpu)
    on_gpu = libraries.Net(stop_at=0)
    with libraries.simulated_gpu(library, on_gpu):
        train(on_gpu, folder / "gpu", "own")
        assert libraries.SEEN["device"] == "cuda"
        assert_similar(vector(on_gpu).cpu() - start, vector(on_cpu) - start, "on a GPU")


def main():
    entry_point, folder, keys_by_kind = sys.argv[1:]
    loaded = [load_method(kind, keys) for kind, keys in json.loads(keys_by_kind).items()]
    import_frameworks(entry_point)  # it hides packages, which the user's module may need
    world = mpi.start()
    if entry_point == "track":
        dist.init_process_group("gloo")
    for section, config, _ in loaded:
        methods = {"exchange": NoExchange()} | {section: config}
        if entry_point == "track":
            check_track(world, Path(folder, config.label), methods)
        else:
            check_callback(world, Path(folder, config.label), methods, entry_point)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
