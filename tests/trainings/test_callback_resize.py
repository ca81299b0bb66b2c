"""In Lightning and the Hugging Face Trainer, a schedule ends with the run on another world size.

Each job trains in one process. It gets a rank's share of the data, and the checkpoint is presented
as that of another world size.
"""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader

from hpctrain.custom_loop.loader.resumable import ResumableLoader
from hpctrain.custom_loop.resume import data_change_check
from hpctrain.errors import DataError
from hpctrain.runs.checkpoint.manifest import VerifiedCheckpoint
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError
from tests.support.framework_runs import Noisy, net, run, stop

pytestmark = pytest.mark.filterwarnings("ignore")


def lightning(comm, out, batches, accumulate, stop_at=None, max_steps=-1, epochs=3, size=1):
    """Return the epoch and the learning rate of each batch."""
    import lightning as L

    from hpctrain.callbacks.lightning import Track

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net()

        def training_step(self, batch, number):
            steps.append((self.current_epoch, trainer.optimizers[0].param_groups[0]["lr"]))
            if len(steps) == stop_at:
                stop(comm)
            return self.net(batch).square().mean()

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters())
            scheduler = OneCycleLR(optimizer, 0.02, trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    steps = []
    trainer = L.Trainer(
        max_epochs=epochs if max_steps < 0 else -1, max_steps=max_steps, accelerator="cpu",
        devices=1,
        accumulate_grad_batches=accumulate, callbacks=[Track(out=out, comm=comm)], logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(Module(), DataLoader(Noisy(batches), size))
    return steps


def transformers(comm, out, batches, accumulate, stop_at=None, max_steps=-1, epochs=3, size=1):
    """Do the same as `lightning`, with the Trainer's own linear schedule."""
    import transformers as hf

    from hpctrain.callbacks.transformers import track

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net()

        def forward(self, x):
            steps.append((int(trainer.state.epoch), trainer.optimizer.param_groups[0]["lr"]))
            if len(steps) == stop_at:
                stop(comm)
            return {"loss": self.net(x).square().mean()}

    steps = []
    args = hf.TrainingArguments(
        str(out.parent / "hf"), num_train_epochs=epochs, max_steps=max_steps, learning_rate=0.02,
        per_device_train_batch_size=size, gradient_accumulation_steps=accumulate,
        save_strategy="no", use_cpu=True, report_to=[], disable_tqdm=True,
    )  # fmt: skip
    trainer = hf.Trainer(
        Model(), args, train_dataset=Noisy(batches), data_collator=lambda x: {"x": torch.stack(x)}
    )
    trainer.train(resume_from_checkpoint=track(trainer, out=out, comm=comm))
    return steps


def pretend_two_ranks_saved(monkeypatch):
    load, create = ResumableLoader.load_state_dict, VerifiedCheckpoint.__init__
    are_comparable = data_change_check._are_comparable

    def compare_resized(before, now):
        return are_comparable(before | {"layout": [2, 1]}, now)

    def load_resized(self, state):
        # On several ranks, Accelerate wraps the batch sampler in another one.
        state["began"]["numbers"]["loader.batch_sampler.batch_sampler.sampler.epoch"] = 1
        load(self, state | {"ranks": 2})

    def create_resized(self, *args, **kwargs):
        create(self, *args, **kwargs)
        vars(self)["size"] = 2

    monkeypatch.setattr(VerifiedCheckpoint, "__init__", create_resized)
    monkeypatch.setattr(ResumableLoader, "load_state_dict", load_resized)
    monkeypatch.setattr(data_change_check, "_are_comparable", compare_resized)


FITS = [
    pytest.param(fit, marks=pytest.mark.frameworks(fit.__name__))
    for fit in (lightning, transformers)
]


@pytest.mark.parametrize("fit", FITS)
def test_other_data_on_the_same_world_size_is_refused(fit, tmp_path):
    assert run(fit, tmp_path / "run", 8, 1, 12) is None
    with pytest.raises(RankError) as caught:
        run(fit, tmp_path / "run", 12, 1)
    assert isinstance(caught.value.__cause__, DataError)


@pytest.mark.parametrize("fit", FITS)
@pytest.mark.parametrize("stop_at", [None, 6])
def test_an_extended_run_follows_the_schedule_of_its_new_length(fit, stop_at, tmp_path):
    whole = run(fit, tmp_path / "whole", 4, 1, epochs=5)
    run(fit, tmp_path / "parts", 4, 1, stop_at)
    assert run(fit, tmp_path / "parts", 4, 1, epochs=5) == whole[stop_at or 12 :]
    assert not read_resume_warnings(tmp_path / "parts")


@pytest.mark.parametrize("fit", FITS)
@pytest.mark.parametrize(("old", "new"), [(1, 2), (2, 1)])
def test_the_schedule_ends_with_a_run_that_has_another_batch_size(fit, old, new, tmp_path):
    whole = run(fit, tmp_path / "whole", 8, 1, size=new)
    assert run(fit, tmp_path / "parts", 8, 1, 12 // old, size=old) is None
    epochs, rates = zip(*run(fit, tmp_path / "parts", 8, 1, size=new), strict=True)
    expected_epochs, expected_rates = zip(*whole[12 // new :], strict=True)
    assert epochs == expected_epochs
    assert rates[1:] == pytest.approx(expected_rates[1:])


@pytest.mark.cross_product
@pytest.mark.parametrize("fit", FITS)
@pytest.mark.parametrize(
    ("old", "new", "accumulate", "stop_at"),
    [(8, 12, 1, 12), (12, 8, 1, 19), (12, 8, 1, 13), (8, 12, 1, 8), (14, 22, 3, 22)],
)
def test_the_schedule_ends_with_the_run(fit, old, new, accumulate, stop_at, tmp_path, monkeypatch):
    whole = run(fit, tmp_path / "whole", new, accumulate)
    out = tmp_path / "parts"
    assert run(fit, out, old, accumulate, stop_at) is None
    pretend_two_ranks_saved(monkeypatch)
    rest = run(fit, out, new, accumulate)
    assert len(rest) == pytest.approx(3 * new - stop_at * new / old, abs=2 * accumulate)
    epochs, rates = zip(*rest[accumulate:], strict=True)
    expected_epochs, expected_rates = zip(*whole[-len(rates) :], strict=True)
    assert epochs == expected_epochs
    if accumulate > 1 and fit is lightning:  # it may be a few updates early
        assert rates[-1] < 0.002
    else:
        assert rates == pytest.approx(expected_rates)
    assert not read_resume_warnings(out)


@pytest.mark.parametrize("fit", FITS)
def test_a_run_with_max_steps_keeps_its_schedule_on_another_number_of_ranks(
    fit, tmp_path, monkeypatch
):
    whole = run(fit, tmp_path / "whole", 8, 1, max_steps=24)
    assert run(fit, tmp_path / "parts", 8, 1, 13, max_steps=24) is None
    pretend_two_ranks_saved(monkeypatch)
    rest = run(fit, tmp_path / "parts", 12, 1, max_steps=24)
    assert [rate for _, rate in rest] == [rate for _, rate in whole[13:]]
