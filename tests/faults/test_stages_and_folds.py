"""Scripts with several stages or folds resume on two DDP ranks, and never succeed too early."""

from __future__ import annotations

import pytest

from hpctrain.errors import EXIT_INTERNAL, EXIT_STOPPED, EXIT_USAGE
from tests.support.verify_command import run_verify

SETUP = """
import decimal, os, signal, torch, hpctrain
from torch.utils.data import DataLoader, DistributedSampler

torch.distributed.init_process_group("gloo")

def build(**options):
    torch.manual_seed(0)
    data = torch.randn(12, 3)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    loader = DataLoader(data, 2, sampler=DistributedSampler(data, shuffle=False))
    return model, optimizer, loader, hpctrain.track(model, optimizer, loader=loader, **options)

def train_epoch():
    for batch in loader:
        optimizer.zero_grad()
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
    return loss.item()

def reach(place):
    if name := os.environ.get(place):
        torch.distributed.barrier()
        signal.raise_signal(signal.Signals[name])
"""
STAGES = """
model, optimizer, loader, track = build()
for stage in range(2):
    torch.nn.init.normal_(model.module.bias)
    optimizer.param_groups[0]["lr"] /= 2
    for epoch in track.epochs(1):
        train_epoch()
        reach(f"IN_{stage}")
    reach(f"AFTER_{stage}")
if track.rank == 0:
    print([p.tolist() for p in model.parameters()], optimizer.param_groups[0]["lr"])
"""
FOLDS = """
for fold in range(3):
    model, optimizer, loader, track = build(out=f"fold{fold}{os.environ.get('STAMP', '')}")
    for epoch in track.epochs(2):
        score = decimal.Decimal(train_epoch())  # no checkpoint holds it
        reach(f"IN_{fold}")
    if "REPAIRED" not in os.environ:
        print(score)
    track.join()
    reach(f"AFTER_{fold}")
"""


@pytest.fixture
def launch(run_ranks, tmp_path):
    def run(body, out="run", **env):
        script = tmp_path / "train.py"
        script.write_text(SETUP + body)
        command = "-m", "hpctrain", "run", "--ddp", "--out", tmp_path / out, script
        return run_ranks(2, *command, env=env)

    return run


def test_stages_that_are_killed_end_like_uninterrupted_ones(launch):
    whole = launch(STAGES, "whole")
    assert whole.returncode == 0, whole.stderr
    assert launch(STAGES, IN_1="SIGKILL").returncode
    assert launch(STAGES, AFTER_1="SIGKILL").returncode
    assert launch(STAGES).stdout == whole.stdout


def test_folds_succeed_only_once_all_are_trained(launch, tmp_path):
    assert launch(FOLDS, IN_1="SIGUSR1").returncode == EXIT_STOPPED
    failed = launch(FOLDS)
    assert failed.returncode == EXIT_INTERNAL
    assert "'score' is not defined" in failed.stderr
    renamed = launch(FOLDS, STAMP="-noon")
    assert renamed.returncode == EXIT_USAGE
    assert "out='fold0-noon'" in renamed.stderr
    assert "training-fold1 is unfinished" in renamed.stderr
    assert launch(FOLDS, REPAIRED="1").returncode == 0
    again = launch(FOLDS)
    assert again.returncode == 0, again.stderr
    more_folds = FOLDS.replace("range(3)", "range(4)")
    assert launch(more_folds, HPCTRAIN_CONTINUE=str(tmp_path / "run")).returncode == EXIT_INTERNAL


def test_a_kill_between_two_folds_does_not_complete_the_script(launch):
    assert launch(FOLDS, AFTER_0="SIGKILL").returncode
    assert launch(FOLDS).returncode == EXIT_INTERNAL


def test_renaming_the_folds_after_a_kill_warns_once_that_they_start_over(launch):
    assert launch(FOLDS, AFTER_1="SIGKILL").returncode
    renamed = launch(FOLDS, STAMP="-noon")
    assert renamed.returncode == 0, renamed.stderr
    assert renamed.stderr.count("start its trainings over") == 1


def test_verify_resumes_at_the_end_of_each_loop(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SETUP + STAGES)
    findings = run_verify(script, tmp_path)["findings"]
    resume = next(finding for finding in findings if finding["check"] == "resume")
    assert (resume["level"], resume["values"].get("stops")) == ("ok", [3, 4, 6]), findings
