"""The Triton kernels compile and agree with the CPU codec, and all ranks drop them if not."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import torch

from hpctrain.compress import triton_launch
from hpctrain.compress.int4 import fused
from hpctrain.compress.int4.codec import Int4Codec
from hpctrain.config.diff import diff_configs
from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange import Dense
from hpctrain.sync import DiLoCo
from hpctrain.transport.threads import run_threads
from tests.conftest import ROOT
from tests.support.fake_gpu import GPU, one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.int4_training import CPU, train, train_with

SIGNATURES = {
    "encode": "*fp32 *fp32 *fp32 i32 fp32 i64 *i64 *u8 i32 *u8 i64 i64 i32 i32 constexpr",
    "decode": "*u8 i32 *fp32 i32 i64 i64 i32 i32 constexpr",
}


@pytest.mark.frameworks("triton")
def test_the_triton_kernels_pass_their_tests_in_the_interpreter():
    """Triton decides on import whether it interprets, so these tests need their own process."""
    tests = Path(__file__).with_name("int4_triton_interpreted.py")
    command = [sys.executable, "-m", "pytest", "-q", str(tests)]
    env = os.environ | {"TRITON_INTERPRET": "1"}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.frameworks("triton")
@pytest.mark.parametrize(
    "target",
    [("cuda", 80, 32), ("cuda", 90, 32), ("hip", "gfx90a", 64)],
    ids=["sm_80", "sm_90", "gfx90a"],
)
def test_the_kernels_compile(target, tmp_path, monkeypatch):
    import triton
    from triton.backends.compiler import GPUTarget

    from hpctrain.compress.int4 import codec_triton as int4_triton

    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    for name, types in SIGNATURES.items():
        kernel = getattr(int4_triton, name)
        signature = dict(zip(kernel.arg_names, types.split(), strict=True))
        constants = {"ROWS": fused.TRITON_CONSTANTS["ROWS"]}
        options = {"num_warps": fused.TRITON_CONSTANTS["num_warps"], "enable_fp_fusion": False}
        source = triton.compiler.ASTSource(kernel, signature, constants)
        compiled = triton.compile(source, GPUTarget(*target), options)
        assert compiled.kernel.startswith(b"\x7fELF")
        assert "fma." not in compiled.asm.get("ptx", "")


@pytest.mark.frameworks("triton")
@pytest.mark.parametrize("name", SIGNATURES)
def test_no_size_or_alignment_compiles_a_kernel_again(name):
    from triton.backends.compiler import GPUTarget
    from triton.compiler import make_backend
    from triton.runtime.jit import create_function_from_signature

    from hpctrain.compress.int4 import codec_triton

    kernel = getattr(codec_triton, name)
    backend = make_backend(GPUTarget("cuda", 90, 32))
    bind = create_function_from_signature(kernel.signature, kernel.params, backend)
    variants = set()
    for offset, small, large in [(0, 0, 16), (1, 1, 1), (3, 16, 2**33 + 1)]:
        values = {"i32": small, "i64": large, "fp32": float(small)}
        types = SIGNATURES[name].split()[:-1]
        arguments = [values.get(kind, torch.zeros(8)[offset:]) for kind in types]
        variants.add(str(bind(*arguments, ROWS=4)[1]))
    assert len(variants) == 1


@pytest.mark.parametrize(("name", "output"), [("encode", 0), ("decode", 2)])
def test_the_check_names_a_kernel_with_one_wrong_value(name, output, monkeypatch):
    codec = Int4Codec()
    monkeypatch.setattr(fused, "TritonInt4Codec", lambda _: codec)
    assert fused.compare_kernels(CPU) == ""
    method = getattr(codec, name)

    def wrong(*arguments, **keys):
        method(*arguments, **keys)
        arguments[output][-1] += 1.0

    setattr(codec, name, wrong)
    assert f"of {name} differs" in fused.compare_kernels(CPU)


def test_a_failure_on_one_rank_makes_all_use_torch(monkeypatch, capsys):
    local = threading.local()
    monkeypatch.setattr(fused, "compare_kernels", lambda _: local.problem)

    def rank_program(comm):
        local.problem = "no ptxas" if comm.rank == 2 else ""
        return fused.choose_int4_codec(comm, GPU, 1000).kernel

    with one_gpu(monkeypatch, interprets=True):
        assert run_threads(3, rank_program, node_of=[0, 0, 1]) == ["torch"] * 3
    assert capsys.readouterr().err.count("1 of 3 ranks, first on node1 (no ptxas)") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    [
        Dense(wire_dtype="int4"),
        Dense(wire_dtype="int4", gpu_kernel="triton"),
        DiLoCo(every=1, wire_dtype="int4"),
    ],
    ids=["auto", "triton", "sync"],
)
def test_a_run_without_triton_says_so_and_trains(method, monkeypatch, capsys):
    with_nccl(monkeypatch)
    with one_gpu(monkeypatch):
        (expected, _), _ = train_with(method)
    monkeypatch.delitem(sys.modules, "hpctrain.compress.int4.codec_triton", raising=False)
    monkeypatch.setitem(sys.modules, "triton", None)
    triton_launch._find_kernel.cache_clear()
    with one_gpu(monkeypatch, interprets=True):
        (found, summary), _ = train_with(method)
    assert found == expected
    assert "the Triton kernels failed on 2 of 2 ranks" in summary
    assert capsys.readouterr().err.count("ModuleNotFoundError") == 1


def test_a_run_on_cpus_says_that_it_uses_no_triton(capsys):
    assert train("triton", "cpu") == train("auto", "cpu") == train("torch", "cpu")
    assert capsys.readouterr().err.count("is not used, because it needs NCCL") == 1


@pytest.mark.parametrize("keys", [{}, {"wire_dtype": "int4", "dense_backend": "mpi"}])
def test_the_gpu_kernel_key_is_refused_where_it_has_no_effect(keys):
    with pytest.raises(ValueError, match="leave gpu_kernel out"):
        Dense(gpu_kernel="triton", **keys)


@pytest.mark.parametrize("wire_dtype", ["native", "int4"])
def test_a_run_that_has_saved_another_kernel_resumes_without_a_change(wire_dtype):
    tables = {"data": {"kind": "digits"}, "model": {"kind": "mlp"}, "train": {"steps": 2}}
    tables |= {"lr": {"base": 0.05}}
    exchange = {"kind": "dense", "wire_dtype": wire_dtype}
    requested = load_config_from_dict(tables | {"exchange": exchange}).run
    saved = load_config_from_dict(tables | {"exchange": exchange | {"gpu_kernel": "torch"}}).run
    assert requested.exchange.gpu_kernel == "auto"
    assert not diff_configs(saved, requested)
