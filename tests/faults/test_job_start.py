"""The start of whole jobs: OpenMP's binding variables, a compiling rank that dies, and imports."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CORES = sorted(os.sched_getaffinity(0))
SCRIPT = """
import json, os, sys
{imports}

class Cores(torch.utils.data.Dataset):
    def __len__(self):
        return 1
    def __getitem__(self, _):
        return torch.tensor(sorted(os.sched_getaffinity(0)))

model = torch.nn.Linear(2, 1)
with hpctrain.attach(model, torch.optim.SGD(model.parameters(), lr=0.1)):
    threads = [sorted(os.sched_getaffinity(int(task))) for task in os.listdir("/proc/self/task")]
    (worker,) = torch.utils.data.DataLoader(Cores(), batch_size=None, num_workers=1)
    with open(f"cores-{{hpctrain.rank()}}.json", "w") as file:
        json.dump([*threads, worker.tolist()], file)
"""
TORCH_FIRST = "import torch, hpctrain"
HPCTRAIN_FIRST = "import hpctrain, torch"
CONFIG = """
[data]
kind = "digits"
[model]
kind = "mlp"
widths = [128]
[exchange]
kind = "topk"
kernel = "numba"
dense_below = 0
[topology]
simulated_nodes = 2
[lr]
base = 0.1
[batch]
batch_global = 16
[train]
steps = 3
device = "cpu"
"""
WITH_COMPILER = """
import os, signal, time
from hpctrain.__main__ import main
from hpctrain.compress.kernel_cache import CompiledKernel

compile_kernel = CompiledKernel._compile

def disturbed(kernel):
    if kernel._function.__name__ == "move_largest_to_front":  # it is compiled within a step
        {disturbance}
    return compile_kernel(kernel)

CompiledKernel._compile = disturbed
main()
"""

pytestmark = pytest.mark.cold
needs_two_cores = pytest.mark.skipif(len(CORES) < 2, reason="needs two cores")


def launch(folder, command, variables):
    return subprocess.run(
        [ROOT / "tools/launch", "2", "--", *command],
        cwd=folder,
        env=os.environ | {"OMP_NUM_THREADS": "1"} | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=600,
    )


def run_script(folder, imports, variables, wrapper=()):
    """Return a job's output, and the distinct cores of its ranks' threads and loader workers."""
    (folder / "script.py").write_text(SCRIPT.format(imports=imports))
    done = launch(folder, [*wrapper, sys.executable, "script.py"], variables)
    assert done.returncode == 0, done.stdout
    files = [folder / f"cores-{rank}.json" for rank in range(2)]
    return done.stdout, {tuple(cores) for file in files for cores in json.loads(file.read_text())}


@needs_two_cores
@pytest.mark.ci_cases("torch-places", "hpctrain-list")
@pytest.mark.parametrize(
    "variables",
    [
        {"OMP_PLACES": "cores"},
        {"OMP_PROC_BIND": "true"},
        {"GOMP_CPU_AFFINITY": " ".join(map(str, CORES))},
    ],
    ids=["places", "bind", "list"],
)
@pytest.mark.parametrize("imports", [TORCH_FIRST, HPCTRAIN_FIRST], ids=["torch", "hpctrain"])
def test_all_threads_of_unbound_ranks_may_use_all_cores(imports, variables, tmp_path):
    output, masks = run_script(tmp_path, imports, variables)
    assert masks == {tuple(CORES)}
    assert "cores" not in output


@needs_two_cores
@pytest.mark.release
def test_a_list_never_moves_a_rank_off_the_cores_of_its_launcher(tmp_path):
    wrapper = ["taskset", "-c", str(CORES[1]), sys.executable, "-m", "hpctrain", "run", "--"]
    _, masks = run_script(tmp_path, TORCH_FIRST, {"GOMP_CPU_AFFINITY": str(CORES[0])}, wrapper)
    assert masks == {(CORES[1],)}


@needs_two_cores
@pytest.mark.release
@pytest.mark.parametrize("is_bound", [False, True])
def test_what_cannot_be_mended_is_named(is_bound, tmp_path):
    wrapper = ["taskset", "-c", str(CORES[1])] if is_bound else []
    variables = {"GOMP_CPU_AFFINITY": f"{CORES[0]} {CORES[1]}", "OMP_NUM_THREADS": "2"}
    output, _ = run_script(tmp_path, TORCH_FIRST, variables, wrapper)
    assert output.count("GOMP_CPU_AFFINITY=") == 1
    assert "--bind-to" not in output


def test_the_job_after_the_death_of_a_compiling_rank_has_the_same_bits(tmp_path):
    (tmp_path / "job.toml").write_text(CONFIG)

    def train(name, disturbance, *settings):
        (tmp := tmp_path / f"{name}.tmp").mkdir(mode=0o700, exist_ok=True)
        variables = {"HPCTRAIN_CACHES": str(tmp_path / "kept"), "HPCTRAIN_JOB_CACHES": str(tmp)}
        program = WITH_COMPILER.format(disturbance=disturbance)
        command = [sys.executable, "-c", program, "train", "job.toml", "--out", name, *settings]
        return launch(tmp_path, command, variables | {"OMP_PLACES": "cores"})

    killed = train("killed", "os.kill(os.getpid(), signal.SIGKILL)")
    assert killed.returncode != 0
    assert killed.stdout.count("compiling the kernel add_and_scan") == 1

    later = train("later", "pass")
    assert later.returncode == 0, later.stdout
    assert "add_and_scan" not in later.stdout
    assert "update_with_adamw" not in later.stdout, "SGD does not call it"
    assert "despite OMP_PLACES=cores" in later.stdout

    reference = train("reference", "pass", '--set=exchange.kernel="numpy"')
    assert reference.returncode == 0, reference.stdout
    models = {
        (tmp_path / name / "model.safetensors").read_bytes() for name in ("later", "reference")
    }
    assert len(models) == 1


def test_the_job_with_all_four_methods_imports_no_research(tmp_path):
    program = (
        "import sys, hpctrain\n"
        "settings = 'data.kind=digits', 'train.epochs=2', 'topology.simulated_nodes=2'\n"
        "hpctrain.train(sys.argv[1], set=[*settings, 'exchange.dense_backend=auto'], out='run')\n"
        "assert 'hpctrain.research' not in sys.modules\n"
    )
    done = launch(tmp_path, [sys.executable, "-c", program, ROOT / "configs/full.toml"], {})
    assert done.returncode == 0, done.stdout
