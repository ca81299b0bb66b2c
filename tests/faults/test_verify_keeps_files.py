"""Correct scripts that write files pass `hpctrain verify`, and change none of the user's files."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.file_tree import describe_tree
from tests.support.verify_command import run_verify

HEAD = """
import json, os, shutil, sys
from pathlib import Path
import numpy as np, torch, hpctrain
from safetensors.torch import load_file, save_file
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

def train_epoch(model, loader):
    for (inputs,) in loader:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
"""
# Rank 0 prepares the data for all ranks, and the script resumes from a checkpoint of its own.
SHARES_FILES_BETWEEN_RANKS = """
import torch.distributed as dist
dist.init_process_group("gloo")
if dist.get_rank() == 0 and not Path("cache").exists():
    Path("cache").mkdir()
    np.save("cache/data.npy", np.loadtxt("data.txt", dtype="float32"))
dist.barrier()
[file] = Path().rglob("*.npy")
loader = hpctrain.share(DataLoader(TensorDataset(torch.from_numpy(np.load(file))), 8))
if "--resume" in sys.argv:
    model.load_state_dict(torch.load("last.pt"))
wrapped = torch.nn.parallel.DistributedDataParallel(model)
for epoch in range("--resume" in sys.argv, 3):
    train_epoch(wrapped, loader)
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), "last.tmp")
        os.replace("last.tmp", "last.pt")
"""
# It needs its files of the job before a stop, and its loader's workers need sockets.
READS_ITS_FILES_AFTER_A_RESUME = """
loader = DataLoader(TensorDataset(torch.randn(32, 4)), 8, num_workers=1)
track = hpctrain.track(model, optimizer, loader=loader)
for epoch in track.epochs(3):
    if epoch:
        assert json.loads(Path("out/epoch.json").read_text()) == epoch - 1
        load_file("out/model.safetensors")
    train_epoch(model, loader)
    shutil.rmtree("out")
    os.mkdir("out")
    save_file(model.state_dict(), "out/model.safetensors")
    Path("out/epoch.json").write_text(json.dumps(epoch))
"""
# With WAIT set, it pauses in its second epoch until it can read a line.
RUNS_BESIDE_VERIFY = """
loader = DataLoader(TensorDataset(torch.randn(32, 4)), 8)
track = hpctrain.track(model, optimizer, loader=loader, out="run")
with open("log.txt", "a", buffering=1) as log:
    for epoch in track.epochs(3):
        train_epoch(model, loader)
        print(epoch, file=log)
        save_file(model.state_dict(), "model.safetensors")
        if epoch == 1 and os.environ.get("WAIT"):
            print("waiting", flush=True)
            input()
"""
# It calls `track`, and loads a file of its own if it gets an argument.
TRACKS_AND_LOADS = """
if sys.argv[1:]:
    model.load_state_dict(torch.load("last.pt"))
data = TensorDataset(torch.randn(16, 4, generator=torch.Generator().manual_seed(0)))
sync = hpctrain.attach(model, optimizer)
loader = hpctrain.share(DataLoader(data, 4))
sync.track(loader=loader)
for epoch in sync.epochs(3):
    train_epoch(model, loader)
    if sync.rank == 0:
        torch.save(model.state_dict(), "last.pt")
"""
# It reports its process and a semaphore through a named pipe, and goes on writing files.
NEVER_ENDS = """
import multiprocessing, signal, time
signal.signal(signal.SIGINT, signal.SIG_IGN)
lock = multiprocessing.get_context("spawn").Lock()
Path("pipe").write_text(f"{os.getpid()} {lock._semlock.name[1:]}")
while True:
    Path(str(time.time())).touch()
    time.sleep(0.01)
"""


def test_ranks_share_what_they_write_and_resume_from_it(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(HEAD + SHARES_FILES_BETWEEN_RANKS)
    (tmp_path / "data.txt").write_text("".join(f"{n / 64} 1 {n % 3} 0\n" for n in range(64)))
    (tmp_path / "last.pt").write_text("a trained model")
    before = describe_tree(tmp_path)
    result = run_verify(script, tmp_path, "--again=--resume")
    last = result["findings"][-1]
    assert (result["exit_code"], last["check"], last["level"]) == (0, "resume", "ok"), last
    assert describe_tree(tmp_path) == before


def test_a_resumed_script_reads_what_it_wrote_before_the_stop(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(HEAD + READS_ITS_FILES_AFTER_A_RESUME)
    (tmp_path / "out").mkdir()
    (tmp_path / "out/model.safetensors").write_text("a trained model")
    before = describe_tree(tmp_path)
    result = run_verify(script, tmp_path, "--ranks", "1")
    assert result["exit_code"] == 0, result["findings"][-1]
    assert describe_tree(tmp_path) == before


def test_the_arguments_of_again_continue_a_tracked_run(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(HEAD + TRACKS_AND_LOADS)
    findings = run_verify(script, tmp_path, "--again=--resume")["findings"]
    assert [item["level"] for item in findings if item["check"] == "resume"] == ["ok", "ok"]


def test_a_job_in_the_same_folder_is_not_disturbed(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(HEAD + RUNS_BESIDE_VERIFY)
    command = ["env", "WAIT=1", sys.executable, str(script)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=tmp_path, stdin=pipe, stdout=pipe, text=True) as job:
        assert "waiting\n" in iter(job.stdout.readline, "")
        model = (tmp_path / "model.safetensors").read_bytes()
        result = run_verify(script, tmp_path, "--ranks", "1")
        assert (tmp_path / "model.safetensors").read_bytes() == model
        job.communicate("\n")
    assert (result["exit_code"], job.returncode) == (0, 0), result["findings"][-1]
    assert (tmp_path / "log.txt").read_text() == "0\n1\n2\n"


@pytest.mark.cold  # the signal must reach the command itself
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
def test_an_interrupted_verification_leaves_nothing_behind(number, tmp_path):
    (tmp_path / "train.py").write_text(HEAD + NEVER_ENDS)
    (tmp_path / "tmp").mkdir()
    os.mkfifo(tmp_path / "pipe")
    command = ["env", "--default-signal=INT", f"TMPDIR={tmp_path / 'tmp'}", sys.executable]
    command += ["-m", "hpctrain", "verify", "--ranks=1", "--", "python", "train.py"]
    with subprocess.Popen(command, cwd=tmp_path) as verify:
        rank, semaphore = (tmp_path / "pipe").read_text().split()
        assert Path(f"/dev/shm/sem.{semaphore}").exists()
        verify.send_signal(number)
    assert verify.returncode == 128 + number
    assert not os.path.exists(f"/proc/{rank}/cwd")  # a process that has ended has none
    assert not Path(f"/dev/shm/sem.{semaphore}").exists()
    assert not [*(tmp_path / "tmp").glob("hpctrain-verify-*")]
