"""README.md: its DDP script, its commands in their order, and how to remove hpctrain again."""

from __future__ import annotations

import inspect
import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import hpctrain
from hpctrain.batch import Diversity
from hpctrain.exchange import Auto, Dense, Topk
from hpctrain.launch.torch_distributed_env import RankInfo, compute_torchrun_env_vars
from hpctrain.runs.checkpoint.manifest import find_latest_checkpoint
from hpctrain.runs.model_export import export_model
from hpctrain.sync import OrthoLoCo
from tests.support.job_output import without_slow_ranks
from tests.support.recorded import lines as logged_lines
from tests.support.tutorial_pages import full_example_commands

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "docs" / "examples" / "ddp.py"
README = (ROOT / "README.md").read_text()
GUIDE = (ROOT / "docs/guides/methods-in-ddp-scripts.md").read_text()
BLOCKS = re.findall(r"^```python\n(.*?)^```", GUIDE, re.S | re.M)
SNIPPETS = [block for block in BLOCKS if "hpctrain.track(" in block]


def without_the_lines_of_the_readme(script: str) -> str:
    (diff,) = re.findall(r"^```diff\n(.*?)^```", README, re.S | re.M)
    assert len(re.findall(r"^\+", diff, re.M)) == 4
    for hunk in re.split(r"^@@.*\n", diff, flags=re.M):
        lines = [line or " " for line in hunk.splitlines()]
        before, after = (
            "".join(f"{line[1:]}\n" for line in lines if line[0] != other) for other in "+-"
        )
        assert script.count(after) == 1
        script = script.replace(after, before)
    return script


def test_the_script_is_plain_pytorch_without_the_added_lines():
    _, _, code = without_the_lines_of_the_readme(SCRIPT.read_text()).split('"""')
    assert not re.search("hpctrain|track", code)
    assert "in range(10):" in code


def test_the_script_trains_and_exports_a_model_for_plain_pytorch(run_ranks, tmp_path):
    out = tmp_path / "run"
    ended = run_ranks(2, "-m", "hpctrain", "run", "--ddp", "--out", out, SCRIPT)
    assert ended.returncode == 0, ended.stderr
    assert json.loads((out / "status.json").read_text())["epoch"] == 10

    export_model(find_latest_checkpoint(out / "checkpoints").path, out / "model.safetensors")
    net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    net.load_state_dict(load_file(out / "model.safetensors"))
    points = torch.randn(1280, 64, generator=torch.Generator().manual_seed(0))
    assert (net(points).argmax(1) == points[:, :10].argmax(1)).float().mean() > 0.97


@pytest.fixture
def run_with_gpu(run_ranks):
    """Return a function that runs the script on two ranks, which see these simulated GPUs."""

    def run(out, gpus, stop_step=0):
        ranks = [RankInfo(rank, "node", [gpu]) for rank, gpu in enumerate(gpus)]
        local_rank = compute_torchrun_env_vars(ranks)[1]["LOCAL_RANK"]
        wrapper = [sys.executable, "-m", "tests.trainings.readme_script_on_gpu"]
        launch = ["-m", "hpctrain", "run", "--ddp", "--out", out]
        env = {"STOP_AT": str(stop_step)}
        return run_ranks(2, *launch, *wrapper, SCRIPT, local_rank, cwd=ROOT, env=env)

    return run


def test_the_script_resumes_exactly_when_each_rank_sees_only_its_own_gpu(run_with_gpu, tmp_path):
    gpus = ["GPU-a", "GPU-b"]
    stopped = run_with_gpu(tmp_path / "resumed", gpus, stop_step=125)
    assert stopped.returncode == 75, stopped.stderr

    models = []
    for out in (tmp_path / "uninterrupted", tmp_path / "resumed"):
        ended = run_with_gpu(out, gpus)
        assert ended.returncode == 0, ended.stderr
        assert ended.stdout.count("trained on cuda:0 with ['cpu:gloo,cuda:nccl']") == 2
        assert "Training on CPUs" not in ended.stdout
        assert "hpctrain: warning" not in without_slow_ranks(ended.stderr)
        export_model(find_latest_checkpoint(out / "checkpoints").path, out / "model.safetensors")
        models.append((out / "model.safetensors").read_bytes())
    assert "attempt 2 after step 125" in ended.stderr
    assert models[0] == models[1]


def test_the_script_uses_cpus_when_two_ranks_see_the_same_gpu(run_with_gpu, tmp_path):
    ended = run_with_gpu(tmp_path / "run", ["GPU-a", "GPU-a"])
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.count("trained on cpu") == 2
    assert ended.stdout.count("Training on CPUs") == 1


@pytest.mark.parametrize("snippet", SNIPPETS, ids=range(len(SNIPPETS)))
def test_the_snippets_of_the_guide_train_when_pasted_into_its_script(snippet, run_ranks, tmp_path):
    last_replaced = r"track\.record" if "track.epochs" in snippet else r"hpctrain\.track"
    before, after = re.split(rf"(?s)track = .*?{last_replaced}.*?\n", SCRIPT.read_text())
    (tmp_path / "train.py").write_text(before + snippet + after)
    out = tmp_path / "run"
    ended = run_ranks(2, "-m", "hpctrain", "run", "--ddp", "--out", out, tmp_path / "train.py")
    assert ended.returncode == 0, ended.stderr
    assert json.loads((out / "status.json").read_text())["epoch"] == 10
    steps = logged_lines(out)
    assert steps[-1]["loss"] < steps[0]["loss"]


def test_the_unchanged_program_resumes_from_before_a_truncated_checkpoint(run_ranks, tmp_path):
    options = shlex.split(re.search(r"(--checkpoints .*) \\", README)[1])
    program = SCRIPT.with_name("own_checkpoints.py")
    command = ("-m", "hpctrain", "run", "--ddp", "--out", "run", *options, program)
    assert run_ranks(2, *command, cwd=tmp_path).returncode == 0
    last = tmp_path / "out/epoch_9.pt"
    expected = torch.load(last, weights_only=True)["model"]
    os.truncate(last, 100)

    ended = run_ranks(2, *command, cwd=tmp_path)
    assert re.findall(r"epoch (\d+) on", ended.stdout) == ["9"], ended.stderr
    resumed = torch.load(last, weights_only=True)["model"]
    torch.testing.assert_close(resumed, expected, rtol=0, atol=0)


def test_the_table_of_methods_lists_valid_arguments_of_track():
    page = (ROOT / "docs/methods/choosing.md").read_text()
    arguments = re.findall(r"\| `(\w+)=(.+?)` \|", page)
    assert arguments
    classes = {kind.__name__: kind for kind in (Auto, Dense, Topk, OrthoLoCo, Diversity)}
    for name, value in arguments:
        assert name in inspect.signature(hpctrain.track).parameters
        eval(value, classes)


def test_the_configuration_is_an_excerpt_of_the_full_example():
    (excerpt,) = re.findall(r"^```toml\n(.*?)^```", README, re.S | re.M)
    lines = {line.partition("#")[0].strip() for line in excerpt.splitlines()}
    assert lines <= set((ROOT / "configs/full.toml").read_text().splitlines())


def test_the_shown_output_is_an_excerpt_of_the_quickstart():
    """The quickstart has the same command, and its test compares the output."""
    (output,) = re.findall(r"^```text\n(.*?)^```", README, re.S | re.M)
    quickstart = (ROOT / "docs/getting-started/quickstart.md").read_text()
    assert set(output.splitlines()) <= set(quickstart.splitlines())


def test_the_script_imports_only_os_torch_and_hpctrain():
    imported = re.findall(r"^(?:from|import) (\w+)", SCRIPT.read_text(), re.M)
    assert set(imported) == {"os", "torch", "hpctrain"}


def test_the_commands_succeed_in_the_order_shown(run_ranks, tmp_path, monkeypatch, data_root):
    """Those of make are the first stages of .ci/run; tests/cluster builds images and submits."""
    blocks = re.findall(r"^```sh\n(.*?)^```", README, re.S | re.M)
    lines = "".join(blocks).replace("\\\n", "").splitlines()
    commands = [shlex.split(line, comments=True) for line in lines]
    assert commands[:3] == [["make", "demo"], ["make", "test"], [".", ".venv/bin/activate"]]
    for folder in ("docs", "configs"):
        (tmp_path / folder).symlink_to(ROOT / folder)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HPCTRAIN_DATA_MIRROR", data_root.as_uri())
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)
    for argv in [*commands[3:], *map(shlex.split, full_example_commands())]:
        if argv[:2] == ["mpirun", "-n"]:
            ended = run_ranks(int(argv[2]), "-m", *argv[3:], cwd=tmp_path)
        else:
            argv, target = (argv[:-2], argv[-1]) if ">" in argv else (argv, None)
            if argv[1] == "submit":
                argv.insert(2, "--dry-run")
            if argv[1] == "container":
                argv.append("--dry-run")
            ended = subprocess.run(
                [sys.executable, "-m", *argv],
                env=os.environ | {"PATH": str(Path(sys.executable).parent)},  # without sbatch
                capture_output=True,
                text=True,
            )
            if target:
                Path(target).write_text(ended.stdout)
        assert ended.returncode == 0, (argv, ended.stderr)
        assert "hpctrain: warning" not in without_slow_ranks(ended.stderr), argv
