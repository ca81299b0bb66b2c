"""A second start loads its kernels from a private cache, and survives a damaged one."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

PROGRAM = """
from numba import int64
from hpctrain.compress.kernel_cache import kernel

@kernel(int64(int64))
def double(x):
    return 2 * x

print(double(21), "loaded" if double.stats.cache_hits else "compiled")
"""


@pytest.mark.slow
def test_a_kernel_is_compiled_once_unless_its_cache_is_damaged(tmp_path):
    (program := tmp_path / "program.py").write_text(PROGRAM)
    (caches := tmp_path / "caches").mkdir()

    def start():
        environment = os.environ | {"HPCTRAIN_CACHES": str(caches)}
        return subprocess.check_output(
            [sys.executable, program], env=environment, text=True
        ).split()

    assert [start(), start()] == [["42", "compiled"], ["42", "loaded"]]
    (private,) = caches.iterdir()
    assert private.stat().st_mode & 0o777 == 0o700
    assert not (tmp_path / "__pycache__").exists()
    (machine_code,) = private.rglob("*.nbc")
    machine_code.write_bytes(machine_code.read_bytes()[:100])
    assert start() == ["42", "compiled"]
    assert not machine_code.exists()
