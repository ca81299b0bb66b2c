"""`make gpu` without a GPU: every part runs, small and on the CPU."""

import json
import subprocess
import sys

from tests.faults.conftest import ROOT


def test_the_gpu_benchmark_passes_all_checks_in_tiny_mode(tmp_path):
    command = [sys.executable, "-m", "benchmarks.gpu", "--tiny", "--out", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr[-2000:]
    result = json.loads((tmp_path / "gpu.json").read_text())
    assert sum("ranks" in name for name in result) == 28
    full = [losses for name, losses in result.items() if "full.toml" in name]
    assert [resumed == whole for _, whole, resumed in full] == [True] * 4
    assert [row[-1][:2] for row in result["methods"][2:]] == ["ok"] * 12
    assert not any("left out" in name for name in result)
