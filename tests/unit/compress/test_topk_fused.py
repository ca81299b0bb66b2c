"""Top-k's Triton kernels compile once and agree with the reference, or all ranks drop them."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from benchmarks.gpu.counts import topk as counts
from benchmarks.gpu.counts.job import Job
from hpctrain.compress import triton_launch
from hpctrain.compress.topk.fused import check
from hpctrain.compress.topk.fused.shard_ops import TritonKernels
from hpctrain.compress.topk.kernels import TopkKernels
from hpctrain.compress.topk.matrices import Arrivals, Matrices, Overdue
from hpctrain.exchange import Auto
from hpctrain.optimizer import Sgd
from hpctrain.transport.threads import run_threads
from tests.conftest import ROOT
from tests.support import device_training
from tests.support.fake_gpu import one_gpu

pytestmark = pytest.mark.slow

CPU = torch.device("cpu")
TYPES = {torch.float32: "*fp32", torch.int64: "*i64", torch.int32: "*i32", torch.uint8: "*u8"}
OPTIONS = ("num_warps", "num_stages")
SMALLEST_SHARED_MEMORY = 64 << 10
"""That of an MI250."""


def record_launches_of_the_check(monkeypatch):
    """Return each launch's name, arguments and constants. No kernel runs."""
    launches = []
    with monkeypatch.context() as patch:
        patch.setattr(triton_launch, "launch", lambda n, _, *a, **c: launches.append((n, a, c)))
        list(check._run_on_sample(TritonKernels(CPU, 8), CPU))
    return launches


@pytest.mark.frameworks("triton")
@pytest.mark.ci_cases("kernels-not release", "trainings-not release")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("tier", ["not release", "release"])
@pytest.mark.parametrize("subject", ["kernels", "trainings"])
def test_the_triton_kernels_pass_their_tests_in_the_interpreter(subject, tier):
    """Triton decides on import whether it interprets, so these tests need their own process."""
    tests = Path(__file__).with_name(f"topk_{subject}_interpreted.py")
    command = [sys.executable, "-m", "pytest", "-q", str(tests), "-m", tier, "--timeout=900"]
    env = os.environ | {"TRITON_INTERPRET": "1"}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.frameworks("triton")
@pytest.mark.parametrize(
    "target",
    [("cuda", 80, 32), ("cuda", 90, 32), ("hip", "gfx90a", 64)],
    ids=["sm_80", "sm_90", "gfx90a"],
)
def test_the_kernels_compile_without_atomics_on_floats(target, tmp_path, monkeypatch):
    import triton
    from triton.backends.compiler import GPUTarget

    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    launches = record_launches_of_the_check(monkeypatch)
    for name, arguments, keys in {(n, *c.items()): (n, a, c) for n, a, c in launches}.values():
        kernel = triton_launch._find_kernel(name)
        constants = {key: value for key, value in keys.items() if key not in OPTIONS}
        options = {key: keys[key] for key in OPTIONS if key in keys}
        signature = dict.fromkeys(constants, "constexpr")
        for parameter, value in zip(kernel.params, arguments, strict=False):
            scalar = "fp32" if isinstance(value, float) else parameter.annotation_type or "i32"
            signature[parameter.name] = TYPES[value.dtype] if torch.is_tensor(value) else scalar
        signature = {name: signature[name] for name in kernel.arg_names}
        source = triton.compiler.ASTSource(kernel, signature, constants)
        compiled = triton.compile(source, GPUTarget(*target), options | {"enable_fp_fusion": False})
        assert compiled.kernel.startswith(b"\x7fELF")
        assert compiled.metadata.shared <= SMALLEST_SHARED_MEMORY
        assert not re.search(r"atomic_rmw.*f32", compiled.asm["ttir"])
        if name.endswith("add_overdue"):  # unlike GPUs must give their replicas equal moments
            assert "divf" not in compiled.asm["ttir"].replace("precise_divf", "")


@pytest.mark.frameworks("triton")
def test_a_step_needs_no_variant_of_a_kernel_that_the_check_has_not_run(monkeypatch):
    from triton.backends.compiler import GPUTarget
    from triton.compiler import make_backend
    from triton.runtime.jit import create_function_from_signature

    backend = make_backend(GPUTarget("cuda", 90, 32))

    def find_variant(name, arguments, constants):
        kernel = triton_launch._find_kernel(name)
        bind = create_function_from_signature(kernel.signature, kernel.params, backend)
        return name, str(bind(*arguments, **constants)[1:])

    checked = {find_variant(*launch) for launch in record_launches_of_the_check(monkeypatch)}
    used = set()
    count_launches = counts.counting_launches

    def launch(name, _grid, *arguments, **constants):
        used.add(find_variant(name, arguments, constants))

    monkeypatch.setattr(
        counts, "counting_launches", lambda *given: _launching(count_launches(*given), launch)
    )
    for job in (Job(1, 192, 1001, 3, 3), Job(2, 512, 64, 16, 1), Job(1, 64, 1 << 25, 2, 1)):
        counts.count_step(
            job, adam=True, density=0.02, low_rank=8, index="elias_fano", values="log4"
        )
        counts.count_step(job, sgd=Sgd(momentum=0.9, weight_decay=0.1))
    assert len(used) > 15
    assert used <= checked


@contextmanager
def _launching(inner, launch):
    with inner, pytest.MonkeyPatch.context() as patch:
        patch.setattr(triton_launch, "launch", launch)
        yield


def test_new_rates_of_the_overdue_momentum_need_no_new_table(monkeypatch):
    launches = []
    monkeypatch.setattr(
        triton_launch, "launch", lambda _, __, *given, **___: launches.append(given)
    )
    kernels = TritonKernels(CPU, 8).matrices
    matrices = Matrices({0: (0, 4, 6)})
    moment_RC, gradient_RC = torch.zeros(2, 4, 6)
    arrivals = Arrivals(*torch.zeros(3, matrices.n_lines))
    for min_rate in (0.5, 0.25):
        overdue = {0: Overdue(moment_RC, gradient_RC, min_rate, 0.75, maximize=True)}
        with kernels.adding_overdue(overdue, matrices, arrivals, None, None):
            _, _, _, _, settings_M3, *_ = launches[-1]
            assert settings_M3.tolist() == [[min_rate, 0.75, 1.0]]
    assert all(table is launches[0][0] for table, *_ in launches)


@pytest.mark.parametrize("name", ["move_largest", "add_messages", "move_largest_sums", "write_sum"])
def test_the_check_names_an_operation_with_one_wrong_value(name):
    kernels = TopkKernels()
    assert check.compare_with_reference(kernels, CPU) == ""
    method = getattr(kernels, name)

    def wrong(first, *arguments, **keys):
        result = method(first, *arguments, **keys)
        (first if torch.is_tensor(first) else first[0]).view(-1)[-1] += 0.5
        return result

    setattr(kernels, name, wrong)
    assert f"of {name} differs" in check.compare_with_reference(kernels, CPU)


def test_the_check_gives_each_row_several_programs(monkeypatch):
    """With one program, a kernel never joins the results of several, as it must for a model."""
    grids = []
    monkeypatch.setattr(triton_launch, "launch", lambda n, grid, *_, **__: grids.append((n, grid)))
    monkeypatch.setattr(check, "_run_matrix_passes", lambda *_: ())
    for name, _, _ in check._run_on_sample(TritonKernels(CPU, 8), CPU):
        if name == "write_sum":
            launched = grids.copy()
    single = {name for name, grid in launched if grid[0] == 1}
    assert single == {"topk.fused.select.estimate_bound"}  # it reads only a sample
    assert len(dict(launched)) == 9


def test_the_check_notices_kernels_that_hide_nan():
    kernels = TopkKernels()
    move_largest = kernels.move_largest

    def hiding(source, *arguments):
        source.acc_N.nan_to_num_()
        return move_largest(source, *arguments)

    kernels.move_largest = hiding
    assert "of move_largest with NaN differs" in check.compare_with_reference(kernels, CPU)


def test_no_kernel_takes_the_type_of_a_pointer_from_a_variable():
    """The Triton of torch 2.4 and 2.5 cannot compile that."""
    sources = [path.read_text() for path in (ROOT / "hpctrain/compress").rglob("*.py")]
    types = re.findall(r"tl\.pointer_type\((.*?)\)", "".join(sources))
    assert types
    assert all(re.fullmatch(r"tl\.\w+", name) for name in types), types


def test_a_failed_compilation_is_reported_with_its_first_cause():
    def compile_kernel():
        raise RuntimeError("at 3:11:\n    _load(source)\n    ^") from TypeError("not a dtype")

    (failure,) = run_threads(
        1, lambda comm: triton_launch.find_kernel_failure(comm, compile_kernel)
    )
    assert "(TypeError: not a dtype)" in failure


def test_the_check_does_not_take_nan_for_a_small_difference():
    kernels = TopkKernels()
    kernels.matrices.weigh_lines = lambda weights_F, *_: weights_F.fill_(torch.nan)
    assert "of weigh_lines differs" in check.compare_with_reference(kernels, CPU)


def test_a_run_without_triton_says_so_and_trains(monkeypatch, tmp_path, capsys):
    def train(**keys):
        exchange = {"kind": "topk", **device_training.SPARSE, **keys}
        return device_training.train(device_training.TREE | {"exchange": exchange}, folder)

    find_failure = triton_launch.find_kernel_failure
    # `patch` ends first, or it would put the simulation's stub back for the tests that follow.
    with one_gpu(monkeypatch), monkeypatch.context() as patch:
        folder = tmp_path / "torch"
        expected = train(gpu_kernel="torch")
        patch.setattr(triton_launch, "find_kernel_failure", find_failure)
        patch.setattr(triton_launch, "_find_kernel", lambda _: __import__("no_triton"))
        folder = tmp_path / "auto"
        assert train() == expected
    assert capsys.readouterr().err.count("warning: the Triton kernels failed on 2 of 2 ranks") == 1
    assert "selected with torch (the Triton kernels failed" in (folder / "env.json").read_text()


def test_auto_passes_the_choice_of_kernels_on_to_the_dense_all_reduce():
    assert Auto(gpu_kernel="torch").for_loop("AdamW").gpu_kernel == "torch"
