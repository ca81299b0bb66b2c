"""The Triton kernels compile and agree with the CPU codec, and all ranks drop them if not."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from hpctrain.compress.int4.device_codec import Int4DeviceCodec
from hpctrain.exchange import Dense
from hpctrain.research.exchange import fused_codec as int4_fused
from hpctrain.transport.threads import run_threads
from tests.conftest import ROOT
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.int4_training import CPU, train

SIGNATURES = {
    "encode": "*fp32 *fp32 fp32 i32 *fp32 *u8 i32 constexpr",
    "encode_sum": "*u8 i32 i32 *fp32 *fp32 *u8 i32 constexpr",
    "decode": "*u8 *fp32 i32 i32 constexpr",
}


@pytest.mark.frameworks("triton")
def test_the_triton_kernels_pass_their_tests_in_the_interpreter():
    """Triton decides on import whether it interprets, so these tests need their own process."""
    tests = Path(__file__).with_name("int4_triton_interpreted.py")
    command = [sys.executable, "-m", "pytest", "-q", str(tests)]
    env = os.environ | {"TRITON_INTERPRET": "1"}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.ci_cases("sm_80")
@pytest.mark.frameworks("triton")
@pytest.mark.parametrize(
    "target",
    [("cuda", 80, 32), ("cuda", 90, 32), ("hip", "gfx90a", 64)],
    ids=["sm_80", "sm_90", "gfx90a"],
)
def test_the_kernels_compile(target, tmp_path, monkeypatch):
    import triton
    from triton.backends.compiler import GPUTarget

    from hpctrain.research.exchange import codec_triton as int4_triton

    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    for name, types in SIGNATURES.items():
        kernel = getattr(int4_triton, name)
        signature = dict(zip(kernel.arg_names, types.split(), strict=True))
        constants = {"ROWS": int4_fused.CHUNKS_PER_PROGRAM}
        source = triton.compiler.ASTSource(kernel, signature, constants)
        compiled = triton.compile(source, GPUTarget(*target), int4_fused.COMPILER_OPTIONS)
        assert compiled.kernel.startswith(b"\x7fELF")
        assert "fma." not in compiled.asm.get("ptx", "")


@pytest.mark.parametrize("name", SIGNATURES)
def test_the_check_names_a_kernel_with_one_wrong_value(name, monkeypatch):
    codec = Int4DeviceCodec(CPU)
    monkeypatch.setattr(int4_fused, "FusedInt4Codec", lambda: codec)
    assert int4_fused.find_kernel_problem(CPU) == ""
    method = getattr(codec, name)

    def wrong(*arguments):
        result = method(*arguments)
        arguments[-1].view(-1)[-1] += 1.0
        return result

    setattr(codec, name, wrong)
    assert f"of {name} differs" in int4_fused.find_kernel_problem(CPU)


def test_a_failure_on_one_rank_makes_all_use_torch(monkeypatch, capsys):
    local = threading.local()
    monkeypatch.setattr(int4_fused, "find_kernel_problem", lambda _: local.problem)

    def rank_program(comm):
        local.problem = "no ptxas" if comm.rank == 2 else ""
        return int4_fused.choose_fused_or_torch(comm, CPU).kernel

    assert run_threads(3, rank_program, node_of=[0, 0, 1]) == ["torch"] * 3
    assert capsys.readouterr().err.count("1 of 3 ranks, first on node1 (no ptxas)") == 1


@pytest.mark.slow
def test_a_run_without_triton_says_so_and_trains(monkeypatch, capsys):
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        expected = train("torch")
        monkeypatch.delitem(sys.modules, "hpctrain.research.exchange.codec_triton", raising=False)
        monkeypatch.setitem(sys.modules, "triton", None)
        assert train("triton") == expected
    assert capsys.readouterr().err.count("ModuleNotFoundError") == 1


def test_a_run_on_cpus_says_that_it_uses_no_triton(capsys):
    assert train("triton", "cpu") == train("torch", "cpu")
    assert capsys.readouterr().err.count("is not used, because it needs NCCL") == 1


@pytest.mark.parametrize("keys", [{}, {"wire_dtype": "int4", "dense_backend": "mpi"}])
def test_the_gpu_kernel_key_is_refused_where_it_has_no_effect(keys):
    with pytest.raises(ValueError, match="leave gpu_kernel out"):
        Dense(gpu_kernel="triton", **keys)
