"""The Hugging Face Trainer resumes with FSDP2, and what it cannot resume names the way out."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from hpctrain.errors import EXIT_STOPPED, BackendError, UsageError
from hpctrain.sync import Average
from tests.support.framework_imports import SCRIPT_ENV

pytestmark = [pytest.mark.frameworks("transformers"), pytest.mark.filterwarnings("ignore")]
SCRIPT = Path(__file__).with_name("trainer_fsdp2_script.py")


def test_a_stopped_run_takes_the_steps_of_the_plain_trainer(run_ranks):
    command = ["-m", "hpctrain", "run", "--ddp", "--out", "run", SCRIPT]
    stopped = run_ranks(2, *command, "plain", "tracked", env=SCRIPT_ENV)
    assert stopped.returncode == EXIT_STOPPED, stopped.stderr
    resumed = run_ranks(2, *command, "tracked", env=SCRIPT_ENV | {"HPCTRAIN_CONTINUE": "run"})
    assert resumed.returncode == 0, resumed.stderr
    for rank in range(2):
        steps = Path(f"tracked.{rank}").read_text().splitlines()
        assert len(steps) == 15
        assert steps == Path(f"plain.{rank}").read_text().splitlines()


@pytest.mark.parametrize("framework", ["trainer", "accelerate"])
def test_an_exchange_takes_the_place_of_hsdps_all_reduce(run_ranks, framework):
    command = ["-m", "hpctrain", "run", "--ddp", SCRIPT.with_name("hsdp_frameworks_script.py")]
    stopped = run_ranks(4, *command, framework, "plain", "dense", "topk", "stopped", env=SCRIPT_ENV)
    assert stopped.returncode == EXIT_STOPPED, stopped.stderr
    continuing = SCRIPT_ENV | {"HPCTRAIN_CONTINUE": "stopped"}
    resumed = run_ranks(4, *command, framework, "resumed", env=continuing)
    assert resumed.returncode == 0, resumed.stderr
    assert "continues stopped, attempt 2" in resumed.stderr
    for rank in range(4):
        names = "plain", "dense", "topk", "resumed"
        plain, dense, topk, resumed = (torch.load(f"{name}.{rank}.pt") for name in names)
        torch.testing.assert_close(dense, plain)
        assert not torch.allclose(topk, plain)
        assert torch.equal(resumed, topk)
        assert torch.equal(topk, torch.load(f"topk.{rank % 2}.pt")), "the replicas are equal"


@pytest.mark.parametrize(
    ("sharding", "methods", "message"),
    [
        ("deepspeed", {}, "DeepSpeed.*--checkpoints"),
        ("fsdp1", {}, "FSDP1.*'version': 2.*--checkpoints"),
        ("fsdp2", {"sync": Average(every=2)}, "needs a Trainer with DDP"),
    ],
)
def test_other_sharded_setups_are_refused(sharding, methods, message):
    from transformers import Trainer

    from hpctrain.callbacks.transformers import track

    trainer = Trainer.__new__(Trainer)
    trainer.is_deepspeed_enabled = sharding == "deepspeed"
    trainer.is_fsdp_enabled = sharding.startswith("fsdp")
    trainer.accelerator = SimpleNamespace(is_fsdp2=sharding == "fsdp2")
    with pytest.raises(UsageError, match=message):
        track(trainer, **methods)


def test_an_old_trainer_is_told_the_version_that_it_needs(monkeypatch):
    from transformers import Trainer

    from hpctrain.callbacks.transformers import track

    monkeypatch.delattr(Trainer, "get_resumed_dataloader")
    with pytest.raises(BackendError, match=r"too old.*5\.25 or later.*--checkpoints"):
        track(Trainer.__new__(Trainer))
