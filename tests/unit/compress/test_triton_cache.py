"""Triton's kernels outlast a job, and a cache that fails costs only a compilation."""

from __future__ import annotations

import json
import os
import tempfile
from pathlib import Path

import pytest

from hpctrain.compress.triton_launch import find_kernel_failure
from hpctrain.host.compile_caches import CACHE_DIR_ENV
from hpctrain.transport.threads import run_threads


@pytest.fixture(autouse=True)
def lasting(tmp_path, monkeypatch):
    monkeypatch.setenv(CACHE_DIR_ENV, str(tmp_path / "lasting"))
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path / "own"))
    return tmp_path / "lasting"


def run_job(*kernels, ranks=1):
    """Use kernels through a cache with Triton's layout, and return those that were compiled."""
    compiled = []

    def compare():
        for name in kernels:
            folder = Path(os.environ["TRITON_CACHE_DIR"], name)
            index = folder / "__grp__kernel.json"
            if not index.exists():
                compiled.append(name)
                folder.mkdir(parents=True)
                (folder / "kernel.cubin").write_text(name)
                index.write_text(json.dumps(str(folder / "kernel.cubin")))
            assert Path(json.loads(index.read_text())).read_text() == name
        return ""

    assert run_threads(ranks, lambda comm: find_kernel_failure(comm, compare)) == [""] * ranks
    return compiled


def test_later_jobs_compile_only_new_kernels(tmp_path):
    assert run_job("topk") == ["topk"]
    assert run_job("topk", "int4") == ["int4"]
    assert run_job("topk", "int4", ranks=3) == []
    assert os.environ["TRITON_CACHE_DIR"] == str(tmp_path / "own")
    assert not (tmp_path / "own").exists()


def test_an_unset_variable_stays_unset(monkeypatch):
    monkeypatch.delenv("TRITON_CACHE_DIR")
    assert run_job("topk") == ["topk"]
    assert "TRITON_CACHE_DIR" not in os.environ


def test_a_damaged_archive_is_replaced(lasting):
    run_job("topk")
    (archive,) = lasting.rglob("triton-kernels/*")
    archive.write_bytes(archive.read_bytes()[:-9])
    assert [run_job("topk"), run_job("topk")] == [["topk"], []]


def test_an_unwritable_cache_costs_a_compilation_and_a_warning(lasting, capsys):
    lasting.write_text("not a folder")
    assert [run_job("topk"), run_job("topk")] == [["topk"], ["topk"]]
    assert "cannot be kept for later jobs" in capsys.readouterr().err


def test_without_a_temporary_folder_triton_uses_its_own_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    assert run_job("topk") == ["topk"]
    assert (tmp_path / "own/topk").is_dir()


@pytest.mark.frameworks("triton")
def test_triton_finds_its_kernel_in_the_next_job(monkeypatch):
    import triton
    import triton.language as tl
    from triton.backends.compiler import GPUTarget

    @triton.jit
    def increment(values):
        tl.store(values, tl.load(values) + 1)

    binaries, hits = [], []
    listener = lambda *, cache_hit, **_: hits.append(cache_hit)  # noqa: E731
    monkeypatch.setattr(triton.knobs.compilation, "listener", listener)

    def compare():
        source = triton.compiler.ASTSource(increment, {"values": "*fp32"})
        binaries.append(triton.compile(source, GPUTarget("cuda", 90, 32)).kernel)
        return ""

    for _ in range(2):
        assert run_threads(1, lambda comm: find_kernel_failure(comm, compare)) == [""]
    assert hits == [False, True]
    assert binaries[0] == binaries[1]
