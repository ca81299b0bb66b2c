"""Stateful callbacks and hooks of Lightning and the Hugging Face Trainer resume exactly."""

from __future__ import annotations

import itertools
import random
import shutil
from collections import OrderedDict, defaultdict, deque
from copy import deepcopy
from functools import partial

import pytest
import torch
from safetensors import safe_open
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, IterableDataset

from hpctrain.errors import BackendError, UsageError
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError
from tests.support.framework_runs import Noisy, net, run, stop

pytestmark = pytest.mark.filterwarnings("ignore")


class Stream(IterableDataset):
    """Twelve samples in an order that depends on the epoch."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        generator = torch.Generator().manual_seed(self.epoch)
        return iter(torch.rand(12, 6, generator=generator))


class Meter:
    total = 0.0


def base_module():
    import lightning as L

    class Base(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.backbone = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.3))
            self.head = nn.Linear(8, 1)
            self.scale = 1.0

        def loss(self, batch):
            return self.scale * self.head(self.backbone(batch)).square().mean()

        def training_step(self, batch, number):
            return self.loss(batch)

        def validation_step(self, batch, number):
            self.log("held_out", self.loss(batch))

        def configure_optimizers(self):
            trained = [p for p in self.parameters() if p.requires_grad]
            optimizer = torch.optim.SGD(trained, lr=0.05, momentum=0.9)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]

    return Base


def averaging(L, Base):
    average = torch.optim.swa_utils.get_ema_avg_fn(0.9)
    return Base(), [L.callbacks.WeightAveraging(avg_fn=average)]


def accumulation(L, Base):
    return Base(), [L.callbacks.GradientAccumulationScheduler({1: 2})]


def finetuning(L, Base):
    return Base(), [L.callbacks.BackboneFinetuning(1, train_bn=False)]


def swa(L, Base):
    return Base(), [L.callbacks.StochasticWeightAveraging(0.01, 2, annealing_epochs=2)]


def pruning(L, Base):
    return Base(), [L.callbacks.ModelPruning("l1_unstructured", amount=0.2)]


def early_stopping(L, Base):
    return Base(), [L.callbacks.EarlyStopping("held_out", min_delta=100, patience=2)]


def hooks(L, Base):
    """Hooks that edit the dictionary in place, and a callback that applies its state later."""

    class Module(Base):
        def __init__(self):
            super().__init__()
            self.register_buffer("seen", torch.zeros(1))
            self.generator = torch.Generator().manual_seed(1)

        def training_step(self, batch, number):
            self.seen = torch.cat([self.seen, torch.rand(1, generator=self.generator)])
            return self.loss(batch) * self.seen.mean()

        def on_save_checkpoint(self, checkpoint):
            checkpoint["state_dict"]["generator"] = self.generator.get_state()
            checkpoint["groups"] = len(checkpoint["optimizer_states"][0]["param_groups"])

        def on_load_checkpoint(self, checkpoint):
            assert checkpoint["groups"] == len(checkpoint["optimizer_states"][0]["param_groups"])
            self.generator.set_state(checkpoint["state_dict"].pop("generator"))
            self.seen = torch.empty_like(checkpoint["state_dict"]["seen"])

    class Slow(L.Callback):
        saved = None

        def on_fit_start(self, trainer, module):
            self.head = deepcopy(module.head)
            if self.saved:
                self.head.load_state_dict(self.saved)

        def on_train_batch_end(self, trainer, module, *_):
            self.head.weight.data.lerp_(module.head.weight.data, 0.5)
            module.head.weight.data.copy_(self.head.weight.data)

        def state_dict(self):
            return self.head.state_dict()

        def load_state_dict(self, state):
            self.saved = state

    return Module(), [Slow()]


def attributes(L, Base):
    """State that no hook saves, and sums over an epoch."""
    import torchmetrics

    class Module(Base):
        def __init__(self):
            super().__init__()
            self.mean, self.all = torchmetrics.MeanMetric(), torchmetrics.CatMetric()
            self.losses, self.meter = defaultdict(list), Meter()
            self.windows = {"loss": deque(maxlen=3), "batches": OrderedDict()}

        def on_train_epoch_start(self):
            self.scale *= 0.9
            self.all.reset()
            if self.current_epoch == 1:
                self.backbone[2].p = 0.1
                self.backbone[1].eval()

        def training_step(self, batch, number):
            loss = self.loss(batch)
            self.mean(loss), self.all(loss), self.losses["train"].append(loss.detach())
            self.meter.total += loss.item()
            self.windows["loss"].append(loss.item())
            self.windows["batches"].setdefault(number)
            self.windows["batches"].move_to_end(number)
            self.log("window", sum(self.windows["loss"]))
            self.log("metric", self.mean, on_step=False, on_epoch=True)
            self.log("plain", loss, on_epoch=True)
            return loss

        def on_train_epoch_end(self):
            self.log("sum", self.all.compute().sum() + sum(self.losses.pop("train")))
            self.log("meter", self.meter.total)

    class Counts(L.Callback):
        count = 0

        def __init__(self):
            self.torch, self.python = torch.Generator().manual_seed(1), random.Random(1)

        def on_train_batch_end(self, trainer, module, *_):
            self.count += 1
            module.scale += 0.01 * self.count * self.python.random()
            module.scale += 0.01 * torch.rand((), generator=self.torch).item()

    return Module(), [Counts()]


def own_averages(L, Base):
    """Keeps a copy of a layer in a callback, and an average in a variable of the script."""
    module = Base()
    swa = torch.optim.swa_utils.AveragedModel(module.head)

    class Average(L.Callback):
        def on_fit_start(self, trainer, module):
            self.head = deepcopy(module.head)

        def on_train_batch_end(self, trainer, module, *_):
            self.head.weight.data.lerp_(module.head.weight.data, 0.5)
            swa.update_parameters(module.head)
            module.head.weight.data += 0.01 * (self.head.weight.data + swa.module.weight.data)

    return module, [Average()], swa


def manual(L, Base):
    class Module(Base):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False

        def training_step(self, batch, number):
            for optimizer in self.optimizers():
                with self.toggled_optimizer(optimizer):
                    optimizer.zero_grad()
                    self.manual_backward(self.loss(batch))
                    optimizer.step()
            self.lr_schedulers().step()

        def configure_optimizers(self):
            both = [torch.optim.Adam(part.parameters()) for part in (self.backbone, self.head)]
            return both, [torch.optim.lr_scheduler.ExponentialLR(both[1], 0.9)]

    return Module(), []


def second_stage(L, Base):
    class Module(Base):
        def on_train_epoch_start(self):
            if self.current_epoch == 1:
                self.backbone.requires_grad_(True)
                self.trainer.strategy.setup_optimizers(self.trainer)

        def training_step(self, batch, number):
            return self.loss(batch) * (1 + number)

        def configure_optimizers(self):
            if self.backbone[0].weight.requires_grad:
                optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
                scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 12)
                return [optimizer], [{"scheduler": scheduler, "interval": "step"}]
            return super().configure_optimizers()

    module = Module()
    module.backbone.requires_grad_(False)
    return module, []


def optimizer_of_each_epoch(L, Base):
    def renew(trainer, module):
        trainer.optimizers = [torch.optim.Adam(module.parameters(), 0.1**trainer.current_epoch)]

    return Base(), [L.callbacks.LambdaCallback(on_train_epoch_start=renew)]


def fit(comm, out, case, stop_at=None, *, seen=None, stream=False, epochs=3, **options):
    """Train 4 batches an epoch, and stop after `stop_at` of this job. Return the final state."""
    import lightning.pytorch as L

    from hpctrain.callbacks.lightning import Track

    seen, batches = [] if seen is None else seen, itertools.count(1)

    def on_train_batch_end(trainer, *_):
        rates = [
            group["lr"] for optimizer in trainer.optimizers for group in optimizer.param_groups
        ]
        logged = {name: value.item() for name, value in trainer.callback_metrics.items()}
        logger_step = trainer.fit_loop.epoch_loop._batches_that_stepped
        seen.append((trainer.current_epoch, trainer.global_step, logger_step, rates, logged))
        if next(batches) == stop_at:
            stop(comm)

    L.seed_everything(0, verbose=False)
    module, callbacks, *_variables = case(L, base_module())
    watch = L.callbacks.LambdaCallback(on_train_batch_end=on_train_batch_end)
    trainer = L.Trainer(
        max_epochs=epochs, accelerator="cpu", devices=1, enable_progress_bar=False,
        callbacks=[*callbacks, watch, Track(out=out, comm=comm)], enable_model_summary=False,
        default_root_dir=f"{out}-own", **{"logger": False, "enable_checkpointing": False} | options,
    )  # fmt: skip
    loader = DataLoader(Stream(), 3) if stream else DataLoader(Noisy(16), 4, shuffle=True)
    trainer.fit(module, loader, DataLoader(Noisy(4), 4))
    return {name: value.tolist() for name, value in module.state_dict().items()}


def assert_resumes_exactly(train, folder, stops, *args, **options):
    """One run takes all the stops, and is started once more when it is complete."""
    reference, parts, out = [], [], folder / "parts"
    end = run(train, folder / "whole", *args, seen=reference, **options)
    for stop_at in stops:
        assert run(train, out, *args, stop_at, seen=parts, **options) is None
    for _ in range(2):
        resumed = run(train, out, *args, seen=parts, **options)
        assert parts == reference
        assert resumed == end
    assert read_resume_warnings(out) == []


@pytest.mark.frameworks("lightning")
@pytest.mark.parametrize(
    "case",
    [averaging, accumulation, finetuning, swa, pruning, hooks, attributes, own_averages, manual],
)
def test_lightning_resumes_inside_an_epoch_and_at_its_start(case, tmp_path):
    assert_resumes_exactly(fit, tmp_path, (4, 2, 2, 2), case)


@pytest.mark.frameworks("lightning")
@pytest.mark.parametrize("case", [second_stage, optimizer_of_each_epoch])
def test_an_optimizer_that_a_hook_installs_resumes_exactly(case, tmp_path):
    assert_resumes_exactly(fit, tmp_path, (4, 1, 1, 1), case, epochs=4)


@pytest.mark.frameworks("lightning")
def test_early_stopping_keeps_its_count(tmp_path):
    assert_resumes_exactly(fit, tmp_path, (9,), early_stopping, epochs=5)


@pytest.mark.frameworks("lightning")
def test_repeated_epoch_start_hooks_do_not_change_a_resumed_run_on_a_stream(tmp_path):
    assert_resumes_exactly(fit, tmp_path, (2, 2, 2), attributes, stream=True)


@pytest.mark.frameworks("lightning")
def test_extending_a_complete_run_matches_an_uninterrupted_longer_one(tmp_path):
    run(fit, tmp_path / "parts", attributes, epochs=2)
    assert run(fit, tmp_path / "parts", attributes) == run(fit, tmp_path / "whole", attributes)


@pytest.mark.frameworks("lightning")
def test_a_checkpoint_holds_the_averaged_weights_and_one_copy_of_the_model(tmp_path):
    run(fit, tmp_path / "run", averaging, 2)
    shapes = []
    for path in (tmp_path / "run" / "checkpoints").glob("step-*/*.safetensors"):
        with safe_open(path, "pt") as file:
            shapes += [file.get_slice(key).get_shape() for key in list(file.keys())]
    assert shapes.count([8, 6]) == 3  # the weight, its momentum and its average


@pytest.mark.frameworks("lightning")
def test_the_best_score_of_model_checkpoint_and_the_timer_survive_a_resume(tmp_path):
    created = []

    def case(L, Base):
        class Module(Base):
            def validation_step(self, batch, number):
                self.log("held_out", float(self.current_epoch))

        created[:] = (
            L.callbacks.ModelCheckpoint(monitor="held_out"),
            L.callbacks.Timer({"hours": 1}),
        )
        created[1]._offset = offsets.pop()
        return Module(), created

    offsets, options = [0, 1000], {"logger": True, "enable_checkpointing": True}
    run(fit, tmp_path / "run", case, 6, **options)
    run(fit, tmp_path / "run", case, **options)
    assert created[0].best_model_score == 0
    assert created[0].best_model_path.endswith("epoch=0-step=4.ckpt")
    assert created[1].time_elapsed() > 1000


@pytest.mark.frameworks("lightning")
def test_a_run_that_its_timer_ended_gets_its_weights_back(tmp_path):
    def case(L, Base):
        timer = L.callbacks.Timer({"hours": 1})
        expire = L.callbacks.LambdaCallback(on_train_epoch_end=lambda *_: vars(timer).update(late))
        return Base(), [expire, timer]

    late = {"_offset": 4000}
    assert run(fit, tmp_path / "run", case) == run(fit, tmp_path / "run", case)


@pytest.mark.frameworks("lightning")
def test_state_that_cannot_be_saved_is_named_in_the_first_job(tmp_path):
    def case(L, Base):
        class Average(L.Callback):
            def on_fit_start(self, trainer, module):
                self.head = None

            def on_train_batch_end(self, trainer, module, *_):
                self.head = self.head or deepcopy(module.head)  # a resume cannot create it
                self.head.weight.data.lerp_(module.head.weight.data, 0.5)

        return Base(), [Average()]

    run(fit, tmp_path / "run", case, 2)
    warned = dict(read_resume_warnings(tmp_path / "run"))
    assert "head of callback 0 (Average)" in warned["state"]
    assert "state_dict() and load_state_dict()" in warned["state"]


@pytest.mark.frameworks("lightning")
def test_a_stage_that_cannot_be_rebuilt_resumes_only_if_its_hook_installs_it(tmp_path):
    def case(L, Base, is_due=lambda epoch: epoch == 1):
        def switch(trainer, module):
            config = trainer.lr_scheduler_configs[0]
            if is_due(trainer.current_epoch) and not isinstance(config.scheduler, LambdaLR):
                config.scheduler = LambdaLR(trainer.optimizers[0], lambda epoch: 0.5**epoch)

        return Base(), [L.callbacks.LambdaCallback(on_train_epoch_start=switch)]

    run(fit, tmp_path / "run", case, 10, epochs=4)
    assert (
        "LambdaLR, which a resumed job" in dict(read_resume_warnings(tmp_path / "run"))["optimizer"]
    )
    shutil.copytree(tmp_path / "run", tmp_path / "copy")  # only the process's end would unlock it
    with pytest.raises(RankError, match=r"ConfigError.*had installed a \S+LambdaLR"):
        run(fit, tmp_path / "copy", case, epochs=4)
    corrected = partial(case, is_due=lambda epoch: epoch >= 1)
    expected = run(fit, tmp_path / "whole", case, epochs=4)
    assert run(fit, tmp_path / "run", corrected, epochs=4) == expected


@pytest.mark.frameworks("lightning")
def test_a_hook_that_stores_an_object_is_refused_at_the_first_batch(tmp_path):
    def case(L, Base):
        class Keeps(L.Callback):
            def state_dict(self):
                return {"meter": Meter()}

        return Base(), [Keeps()]

    observed = []
    with pytest.raises(RankError, match="Meter") as caught:
        run(fit, tmp_path / "run", case, seen=observed)
    assert isinstance(caught.value.__cause__, UsageError)
    assert len(observed) == 1


@pytest.mark.frameworks("lightning")
def test_lightning_before_2_5_is_refused_at_the_start(tmp_path, monkeypatch):
    from lightning.pytorch.loops import _FitLoop, _Loop

    for loop in (_FitLoop, _Loop):
        monkeypatch.delattr(loop, "reset_restart_stage")
    with pytest.raises(RankError, match=r"needs 2\.5 or later") as caught:
        run(fit, tmp_path / "run", averaging)
    assert isinstance(caught.value.__cause__, BackendError)
    assert not (tmp_path / "run").exists()


def train(comm, out, stop_at=None, *, seen, data, **options):
    """Train for 10 updates with a loss scaler and stateful callbacks. Return the weights."""
    import transformers as hf

    from hpctrain.callbacks.transformers import track

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net()

        def forward(self, x):
            state = plain.epochs, plain.sum.item(), declared.meter.total, scaler.get_scale()
            seen.append((trainer.state.epoch, x.sum().item(), *state, [e.steps for e in exported]))
            return {"loss": self.net(x).square().mean()}

    class Plain(hf.TrainerCallback):
        epochs, sum = 0, torch.zeros(())

        def on_epoch_begin(self, *_, **__):
            self.epochs += 1

        def on_step_end(self, *_, **__):
            self.sum = self.sum + torch.rand(())
            if next(updates) == stop_at:
                stop(comm)

    class Declared(hf.TrainerCallback):
        meter = Meter()

        def on_step_end(self, *_, **__):
            self.meter.total += 1

        def state_dict(self):
            return {"total": self.meter.total}

        def load_state_dict(self, state):
            self.meter.total = state["total"]

    class Exported(hf.TrainerCallback, hf.trainer_callback.ExportableState):
        def __init__(self, steps):
            self.steps = steps

        def on_step_end(self, *_, **__):
            self.steps += 1

        def state(self):
            return {"args": {"steps": 0}, "attributes": {"steps": self.steps}}

    hf.set_seed(0)
    model, updates = Model(), itertools.count(1)
    plain, declared, exported = Plain(), Declared(), [Exported(0), Exported(100)]
    args = hf.TrainingArguments(
        f"{out}-own", max_steps=10, per_device_train_batch_size=4, learning_rate=0.02,
        save_strategy="no", use_cpu=True, report_to=[], disable_tqdm=True, **options,
    )  # fmt: skip
    trainer = hf.Trainer(
        model, args, train_dataset=data(), callbacks=[plain, declared, *exported],
        data_collator=lambda rows: {"x": torch.stack(rows)},
    )  # fmt: skip
    scaler = trainer.accelerator.scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=3)
    trainer.train(resume_from_checkpoint=track(trainer, out=out, comm=comm))
    return [p.tolist() for p in model.parameters()], plain.sum.item()


@pytest.mark.frameworks("transformers")
@pytest.mark.parametrize(
    ("data", "accumulation"), [(Stream, 1), (Stream, 2), (lambda: Noisy(16), 1)]
)
def test_the_trainer_resumes_its_data_scaler_and_callbacks(data, accumulation, tmp_path):
    options = {"data": data, "gradient_accumulation_steps": accumulation}
    assert_resumes_exactly(train, tmp_path, (4, 2, 1), **options)
