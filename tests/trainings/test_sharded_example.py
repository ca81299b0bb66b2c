"""Sharded models train with all four methods on three simulated nodes, and resume bitwise."""

import json
import os
import subprocess
import sys

import pytest

from benchmarks.gpu.bench import ROOT


def run(*command, **variables):
    done = subprocess.run(
        command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.release
@pytest.mark.frameworks("transformers")
def test_the_llama_of_the_manual_passes_the_check_of_make_gpu_on_cpus(tmp_path):
    options = "--tiny", "--seconds=800", f"--out={tmp_path}"
    run(sys.executable, "-m", "benchmarks.gpu", "sharded-llama", *options)
    *_, result = map(json.loads, (tmp_path / "gpu.jsonl").read_text().splitlines())
    assert result["text"].startswith("ok")
    assert max(result["value"]) < 4, "a model that has learned nothing has a loss of 5.5"


@pytest.mark.release
@pytest.mark.frameworks("triton")
def test_the_fused_kernels_serve_a_sharded_model_in_the_interpreter():
    """Triton decides on import whether it interprets, so this test needs its own processes."""
    tests = sys.executable, "-m", "pytest", "-q", "tests/ranks/sharded_interpreted.py"
    run(ROOT / "tools/launch", "6", "--", *tests, "--timeout=900", TRITON_INTERPRET="1")
