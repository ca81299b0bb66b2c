"""`hpctrain verify` names mistakes with their line, and finds nothing in scripts without them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.verify_command import run_verify
from tests.verify.mistakes import MISTAKES, SOUND

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = [*sorted(SOUND.glob("*.py")), *sorted((ROOT / "docs/examples/own").glob("*.py"))]


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_named_with_its_line(name, tmp_path):
    mistake = MISTAKES[name]
    script = tmp_path / "train.py"
    script.write_text(mistake.text())
    result = run_verify(script, tmp_path)
    last = result["findings"][-1]
    assert (result["exit_code"], last["check"]) == (65, mistake.check), last
    file, _, line = last["values"]["line"].rpartition(":")
    assert file == "train.py"
    assert mistake.at in script.read_text().splitlines()[int(line) - 1]


@pytest.mark.ci_cases(
    "sound/by_horovod", "sound/image", "sound/patience", "sound/windows", "own/finetune", "own/gan"
)
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_a_correct_script_passes(script, tmp_path):
    result = run_verify(script, tmp_path)
    assert result["exit_code"] == 0, result["findings"][-1]
    assert not [*tmp_path.iterdir()]  # its checkpoints are not written here


BATCH_NORM = """
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset
import hpctrain
from hpctrain import attach  # an import alone does not attach anything

torch.manual_seed(0)
data = TensorDataset(torch.randn(256, 6), torch.randint(0, 3, (256,)))
model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
{distribute}
loader = hpctrain.share(DataLoader(data, batch_size=16, shuffle=True))
for epoch in range(3):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
"""
DDP = """
dist.init_process_group("gloo")
model = DistributedDataParallel(model, broadcast_buffers=False)
"""


@pytest.mark.parametrize(
    ("distribute", "level", "code"),
    [(DDP, "fault", 65), ("sync = attach(model, optimizer)", "note", 0)],
    ids=["ddp", "attach"],
)
def test_unequal_buffers_are_a_fault_unless_attach_averages_them(distribute, level, code, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(BATCH_NORM.format(distribute=distribute))
    result = run_verify(script, tmp_path)
    levels = [item["level"] for item in result["findings"] if item["check"] == "statistics"]
    assert (levels, result["exit_code"]) == ([level], code), result["findings"]


def test_the_rounding_of_a_16_bit_all_reduce_is_not_a_fault(tmp_path):
    distribute = (
        "from hpctrain.exchange import Dense\n"
        'sync = attach(model, optimizer, exchange=Dense(wire_dtype="float16"))'
    )
    script = tmp_path / "train.py"
    script.write_text(BATCH_NORM.format(distribute=distribute))
    result = run_verify(script, tmp_path)
    (gradient,) = [item for item in result["findings"] if item["check"] == "gradient"]
    assert gradient["text"].startswith("not compared")
    assert result["exit_code"] == 0


def test_an_error_of_the_script_is_shown_whole_and_once(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        "import torch\n"
        "class Model(torch.nn.Linear):\n"
        "    def forward(self, x):\n"
        "        raise ValueError('one\\ntwo')\n"
        "Model(2, 1)(torch.ones(3, 2))\n"
    )
    last = run_verify(script, tmp_path)["findings"][-1]
    assert last["text"] == "the script itself fails on 2 ranks"
    output = last["values"]["said"]
    assert output.count("ValueError: one\ntwo") == 1
    assert "hpctrain/verify" not in output


def test_an_unsupported_script_does_not_pass(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        "import torch\n"
        "model = torch.nn.Linear(2, 1)\n"
        "optimizer = torch.optim.LBFGS(model.parameters())\n"
        "def closure():\n"
        "    loss = model(torch.ones(3, 2)).mean()\n"
        "    loss.backward()\n"
        "    return loss\n"
        "optimizer.step(closure)\n"
    )
    result = run_verify(script, tmp_path)
    assert result["exit_code"] == 69
    assert "evaluates the loss several times" in result["findings"][-1]["text"]


@pytest.mark.release
def test_a_forgotten_average_is_named_in_a_scratch_run_folder(tmp_path):
    script = tmp_path / "train.py"
    text = (ROOT / "tests/verify/tracked.py").read_text()
    text = text.replace("sys.argv[1:]", '["long", "average", "worker"]')
    script.write_text(text.replace("average", "cache"))  # hpctrain saves no cache by itself
    result = run_verify(script, tmp_path)
    last = result["findings"][-1]
    assert (result["exit_code"], last["check"]) == (65, "resume"), last
    assert "add cache=cache to track" in last["fix"]
    assert "followed" not in [item["check"] for item in result["findings"]]
    assert [*tmp_path.iterdir()] == [script]


def test_a_script_without_a_process_group_is_rehearsed_on_one_rank(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        "import time, torch, hpctrain\n"
        "torch.manual_seed(0)\n"
        "model, scale = torch.nn.Linear(2, 1), 1.0\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.1)\n"
        "loader = torch.utils.data.DataLoader(torch.randn(20, 2), 2)\n"
        "for epoch in hpctrain.track(model, optimizer, loader=loader).epochs(3):\n"
        "    for batch in loader:\n"
        "        scale *= 0.9 + 0 * time.time()\n"  # a clock reading is not restored
        "        optimizer.zero_grad()\n"
        "        (scale * model(batch).square().mean()).backward()\n"
        "        optimizer.step()\n"
    )
    result = run_verify(script, tmp_path)
    first, *_, last = result["findings"]
    assert (result["exit_code"], "--ranks 1" in first["fix"]) == (65, True), result
    assert "keep scale in a dictionary" in last["fix"]
