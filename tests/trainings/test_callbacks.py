"""Accelerate, Lightning and the Hugging Face Trainer resume bitwise from any step.

Each where it is installed: `pip install accelerate lightning transformers`.
"""

from __future__ import annotations

import json
import random
import warnings
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from hpctrain.callbacks.framework_base import import_framework
from hpctrain.errors import EXIT_STOPPED, BackendError, UsageError
from hpctrain.runs.status_text import format_status
from hpctrain.transport.threads import RankError
from tests.support.framework_imports import SCRIPT_ENV
from tests.support.framework_runs import Noisy, net, run, stop
from tests.support.job_output import without_slow_ranks
from tests.support.needs import framework_params
from tests.support.prefetchers import Ahead

# The libraries warn of their own code, and of settings that only a small test has.
pytestmark = pytest.mark.filterwarnings("ignore")


def lightning(comm, out, stop_at=None, *, epochs=2, wrap=lambda loader: loader, **extra):
    """Fit with Lightning, stopping after `stop_at` steps; return the steps and final state."""
    import lightning as L

    from hpctrain.callbacks.lightning import Track

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net()

        def training_step(self, batch, number):
            loss = self.net(batch).square().mean()
            lr = self.trainer.optimizers[0].param_groups[0]["lr"]
            place = self.trainer.current_epoch, number, self.trainer.global_step
            steps.append((*place, lr, batch.sum().item(), loss.item()))
            if len(steps) == stop_at:
                stop(comm)
            return loss

        def validation_step(self, batch, number):
            self.log("held_out", self.net(batch).square().mean())

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
            schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", patience=0)
            plateau = {"scheduler": schedule, "monitor": "held_out"}
            return {"optimizer": optimizer, "lr_scheduler": plateau}

    L.seed_everything(0, verbose=False)
    steps, module = [], Module()
    trainer = L.Trainer(
        max_epochs=epochs, accelerator="cpu", devices=1, callbacks=[Track(out=out, comm=comm)],
        logger=False, enable_checkpointing=False, enable_progress_bar=False,
        enable_model_summary=False, default_root_dir=out.parent, **extra,
    )  # fmt: skip
    trainer.fit(module, wrap(DataLoader(Noisy(18), 4, shuffle=True)), DataLoader(Noisy(4), 4))
    return steps, [p.tolist() for p in module.parameters()]


def transformers(comm, out, stop_at=None, *, epochs=2, goes_on=True, **extra):
    """Do the same as `lightning`, with the Hugging Face Trainer."""
    import transformers as hf

    from hpctrain.callbacks.transformers import track

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net()

        def forward(self, x):
            loss = self.net(x).square().mean()
            state = trainer.state
            lr = trainer.optimizer.param_groups[0]["lr"]
            steps.append((state.epoch, state.global_step, lr, x.sum().item(), loss.item()))
            if len(steps) == stop_at:
                stop(comm)
            return {"loss": loss}

    hf.set_seed(0)
    steps, model = [], Model()
    args = hf.TrainingArguments(
        str(out.parent / "hf"), num_train_epochs=epochs, per_device_train_batch_size=4,
        learning_rate=0.02, logging_steps=2, save_strategy="no", use_cpu=True, report_to=[],
        disable_tqdm=True, **extra,
    )  # fmt: skip
    trainer = hf.Trainer(
        model, args, train_dataset=Noisy(18), data_collator=lambda rows: {"x": torch.stack(rows)}
    )
    place = track(trainer, out=out, comm=comm)
    trainer.train(resume_from_checkpoint=place if goes_on else None)
    return steps, [p.tolist() for p in model.parameters()]


FITS = [
    pytest.param(fit, marks=pytest.mark.frameworks(fit.__name__))
    for fit in (lightning, transformers)
]


@pytest.mark.ci_cases("lightning-2", "transformers-0")
@pytest.mark.parametrize(
    ("fit", "extra"),
    [
        pytest.param(
            fit,
            extra,
            marks=pytest.mark.frameworks(fit.__name__),
            id=f"{fit.__name__}-{len(extra)}",
        )
        for fit, extra in [
            (lightning, {}),
            (lightning, {"accumulate_grad_batches": 2, "val_check_interval": 2}),
            (transformers, {}),
            (transformers, {"gradient_accumulation_steps": 2}),
        ]
    ],
)
def test_a_resume_from_any_step_is_bitwise_identical(fit, extra, tmp_path):
    steps, end = run(fit, tmp_path / "whole", **extra)
    assert len(steps) == 10
    for stop_at in range(1, 9):
        assert run(fit, tmp_path / str(stop_at), stop_at, **extra) is None
        rest, rest_end = run(fit, tmp_path / str(stop_at), **extra)
        assert rest == steps[len(steps) - len(rest) :], stop_at
        assert rest_end == end, stop_at
        assert len(rest) <= len(steps) - stop_at


@pytest.mark.frameworks("lightning")
@pytest.mark.parametrize("has_length", [True, False])
def test_lightning_resumes_through_a_prefetching_wrapper(has_length, tmp_path):
    class Sized(Ahead):
        def __len__(self):
            return len(self.loader)

    wrap = Sized if has_length else Ahead
    steps, end = run(lightning, tmp_path / "whole", wrap=wrap)
    assert run(lightning, tmp_path / "parts", 2, wrap=wrap) is None
    assert run(lightning, tmp_path / "parts", wrap=wrap) == (steps[2:], end)


@pytest.mark.parametrize("fit", FITS)
def test_a_finished_fit_has_metrics_and_is_complete(fit, tmp_path):
    steps, end = run(fit, tmp_path / "run")
    lines = [json.loads(line) for line in (tmp_path / "run" / "metrics.jsonl").open()]
    last = [line for line in lines if line["kind"] == "step"][-1]
    assert (last["step"], last["samples"], last["epoch"]) == (10, 36, 2.0)
    assert min(loss for *_, loss in steps) <= last["loss"] <= max(loss for *_, loss in steps)
    assert "complete" in format_status(tmp_path / "run")
    assert run(fit, tmp_path / "run") == ([], end)
    extra, _ = run(fit, tmp_path / "run", epochs=3)
    assert [step[0] for step in extra] == pytest.approx([2] * 5, abs=0.99)


@pytest.mark.frameworks("lightning")
def test_lightning_does_not_warn_about_the_loader_position(tmp_path):
    assert run(lightning, tmp_path / "run", 3) is None
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run(lightning, tmp_path / "run")
    assert not [item for item in caught if "not resumable" in str(item.message)]


@pytest.mark.frameworks("transformers")
def test_a_trainer_that_starts_at_another_step_is_reported(tmp_path):
    assert run(transformers, tmp_path / "run", 3) is None
    with pytest.raises(RankError, match=r"resume_from_checkpoint=track\(trainer\)") as caught:
        run(transformers, tmp_path / "run", goes_on=False)
    assert isinstance(caught.value.__cause__, UsageError)


def test_a_missing_library_is_reported_with_its_install_command():
    with pytest.raises(BackendError, match="pip install nowhere"):
        import_framework("nowhere", "nowhere.at.all")


HEAD = """
from tests.support.framework_imports import import_frameworks
import_frameworks("LIBRARY")
import os, random, signal, sys
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset
import hpctrain

rank, stop_at, seen = int(os.environ["RANK"]), int(os.environ["STOP_AT"]), []
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 1))


class Noisy(Dataset):
    def __len__(self):
        return 38

    def __getitem__(self, index):
        return torch.linspace(-1, 1, 6) * (index + 1) / 38 + 0.1 * torch.randn(6)


def note(*values):
    seen.append(values)
    with open(f"{sys.argv[1]}.{rank}", "a") as file:
        print(*values, file=file)
    if len(seen) == stop_at and rank == 1:
        os.kill(os.getpid(), signal.SIGUSR1)

"""
SCRIPTS = {
    "accelerate": """
from accelerate import Accelerator

accelerator = Accelerator(gradient_accumulation_steps=2)
optimizer = torch.optim.AdamW(net.parameters(), lr=0.02)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
loader = DataLoader(Noisy(), 4, shuffle=True)
model, optimizer, loader, schedule = accelerator.prepare(net, optimizer, loader, schedule)
track = hpctrain.track(model, optimizer, loader=loader, schedule=schedule)
for epoch in track.epochs(2):
    for batch in loader:
        with accelerator.accumulate(model):
            loss = model(batch).square().mean()
            accelerator.backward(loss)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        note(epoch, batch.sum().item(), loss.item(), schedule.get_last_lr())
accelerator.end_training()
""",
    "lightning": """
import lightning as L
from hpctrain.callbacks.lightning import Track


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.weight = net, 1.0

    def training_step(self, batch, number):
        self.weight *= 0.9
        loss = self.weight * self.net(batch).square().mean()
        note(self.current_epoch, number, batch.sum().item(), loss.item())
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


trainer = L.Trainer(
    max_epochs=2, accelerator="cpu", devices=2, strategy="ddp", callbacks=[Track()], logger=False,
    default_root_dir=sys.argv[1] + "-lightning",
)
trainer.fit(Module(), DataLoader(Noisy(), 4, shuffle=True))
""",
    "transformers": """
from transformers import Trainer, TrainingArguments
from hpctrain.callbacks.transformers import track


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net

    def forward(self, x):
        loss = self.net(x).square().mean()
        note(trainer.state.epoch, x.sum().item(), loss.item())
        return {"loss": loss}


args = TrainingArguments(
    sys.argv[1] + "-hf", num_train_epochs=2, per_device_train_batch_size=4, report_to=[]
)
collate = lambda rows: {"x": torch.stack(rows)}
trainer = Trainer(Model(), args, train_dataset=Noisy(), data_collator=collate)
trainer.train(resume_from_checkpoint=track(trainer))
""",
}
END = "\nnote([p.tolist() for p in net.parameters()])\n"


@pytest.mark.parametrize("name", framework_params(*SCRIPTS))
def test_two_ranks_stopped_by_a_signal_resume_bitwise(name, run_ranks, tmp_path):
    (tmp_path / "train.py").write_text(HEAD.replace("LIBRARY", name) + SCRIPTS[name] + END)
    stop_at = random.randrange(1, 8)

    def start(folder, stop_at=0):
        out = tmp_path / folder
        command = ("run", "--ddp", "--out", out, tmp_path / "train.py", f"{out}-seen")
        return run_ranks(2, "-m", "hpctrain", *command, env=SCRIPT_ENV | {"STOP_AT": str(stop_at)})

    reference = start("whole")
    assert reference.returncode == 0, reference.stderr
    stopped = start("parts", stop_at)
    assert stopped.returncode == EXIT_STOPPED, stopped.stderr
    ended = start("parts")
    assert ended.returncode == 0, ended.stderr
    assert "hpctrain: warning" not in without_slow_ranks(
        reference.stderr + stopped.stderr + ended.stderr
    )
    for rank in range(2):
        parts, reference = (
            Path(f"{tmp_path / n}-seen.{rank}").read_text() for n in ("parts", "whole")
        )
        assert parts == reference, f"stopped after {stop_at} batches"
    assert "complete (attempt 2)" in format_status(tmp_path / "parts")
