"""The Hugging Face Trainer resumes with FSDP2, and what it cannot resume names the way out."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from hpctrain.errors import EXIT_STOPPED, BackendError, UsageError
from hpctrain.exchange import Dense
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


@pytest.mark.parametrize(
    ("sharding", "methods", "message"),
    [
        ("deepspeed", {}, "DeepSpeed.*--checkpoints"),
        ("fsdp1", {}, "FSDP1.*'version': 2.*--checkpoints"),
        ("fsdp2", {"exchange": Dense()}, "need a Trainer with DDP"),
        ("fsdp2", {"sync": Average(every=2)}, "need a Trainer with DDP"),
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
