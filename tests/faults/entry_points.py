"""One small training through each entry point, with a fault on request; test_guards.py starts it.

    mpirun -n 2 hpctrain run --ddp --out run entry_points.py ENTRY_POINT

The variable FAULT names what happens in the sixth forward pass. For `hpctrain train` this module
provides the model and the data. An epoch has 4 steps, and scripts stop early after 3 epochs.
"""

import contextlib
import glob
import json
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, Subset, TensorDataset

import hpctrain
from tests.support import job_clock
from tests.support.framework_imports import import_frameworks

FAULT, HOME = os.environ["FAULT"], Path(os.environ["GUARDS_HOME"])
RANK = int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["PMI_RANK"])
# Set only here, because `hpctrain run` would start this script cold.
os.environ["HPCTRAIN_REPORTS"] = os.environ.get("GUARDS_REPORTS", "")
AT_PASS, EPOCHS, STOPS_AFTER = 6, 50, 3
LIMIT = {"abort_s": 8} if FAULT == "hang" else {}
RAISED = {
    "error": KeyError("label"),
    "io": OSError(5, "Input/output error"),
    "device": RuntimeError("CUDA error: uncorrectable ECC error encountered"),
}


def inject(model):
    """Inject the fault that the environment variable FAULT names."""
    if FAULT == "nan":
        if not glob.glob(f"{HOME}/run/checkpoints/step-????????"):
            return False  # there must be a finite checkpoint to protect
        model.unused.data[0] = torch.nan  # no loss or gradient shows it
    elif FAULT == "late" and RANK == 0:  # as in a long evaluation
        while "entry_points.py" not in "".join(map(Path.read_text, HOME.glob("*.err"))):
            time.sleep(0.1)
    elif RANK == 1 and FAULT == "hang":
        job_clock.timer().get()
    elif RANK == 1 and FAULT in RAISED:
        raise RAISED[FAULT]
    elif RANK == 1 and FAULT in ("kill", "stop"):
        (HOME / "rank-1").symlink_to(f"/proc/{os.getpid()}/status")
        os.kill(os.getpid(), signal.SIGKILL if FAULT == "kill" else signal.SIGSTOP)
    elif FAULT == "stop":
        # The all-reduce must start after the other rank has stopped.
        status = HOME / "rank-1"
        while not status.exists() or "T (stopped)" not in status.read_text():
            time.sleep(0.01)
    elif RANK == 1 and FAULT == "worker":
        for worker in multiprocessing.active_children():
            worker.kill()
            worker.join()
    return True


class Net(nn.Module):
    def __init__(self, spec=None):
        super().__init__()
        self.linear = nn.Linear(4, 2)
        self.unused = nn.Parameter(torch.zeros(1), requires_grad=False)
        self.register_buffer("mask", torch.zeros(2))
        self.passes, self.is_injected = 0, False

    def forward(self, x):
        if self.training and torch.is_grad_enabled():
            self.passes += 1
            self.mask[0] = -torch.inf  # on purpose
            if FAULT == "nan":
                time.sleep(0.05)
            if self.passes >= AT_PASS and not self.is_injected:
                self.is_injected = inject(self)
        return self.linear(x)


def samples():
    generator = torch.Generator().manual_seed(0)
    return TensorDataset(torch.randn(32, 4, generator=generator), torch.arange(32) % 2)


def configured_data():
    """Return the data for `hpctrain train`, and change the working directory on the way."""
    if FAULT == "late":
        change_directory()
    return samples(), samples()


def change_directory():
    """Change to a new working directory at each launch, as Hydra does."""
    folder = HOME / "outputs" / str(time.time_ns())
    folder.mkdir(parents=True)
    os.chdir(folder)


def make_loader():
    data = samples()
    if FAULT == "uneven":
        return DataLoader(Subset(data, range(16 + 4 * RANK)), 4)
    workers = int(FAULT == "worker")
    sampler = DistributedSampler(data, 2, RANK, shuffle=False)
    return DataLoader(data, 4, sampler=sampler, num_workers=workers, persistent_workers=workers > 0)


OPTIONS = {"every": 0.2 if FAULT == "nan" else 1000}
N_EPOCHS = EPOCHS if FAULT == "nan" else STOPS_AFTER


def custom_loop(entry_point, net):
    model, loader = net, make_loader()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    scaler = torch.amp.GradScaler("cpu", enabled=entry_point != "reconcile")
    if entry_point == "track":
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(net)
        handle = hpctrain.track(model, optimizer, loader=loader, scaler=scaler, **OPTIONS, **LIMIT)
    else:
        from hpctrain.sync import Average

        if entry_point == "attach":
            warn_s = 2.0 if FAULT == "late" else 60.0
            handle = hpctrain.attach(net, optimizer, warn_s=warn_s, **LIMIT)
        else:
            handle = hpctrain.reconcile(net, optimizer, Average(every=2), **LIMIT)
        handle.track(loader=loader, scaler=scaler, **OPTIONS)
    for epoch in handle.epochs(EPOCHS):
        for x, y in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x), y)
            overflows = scaler.is_enabled() and net.passes == 2  # the scaler skips this step
            scaler.scale(loss * (torch.inf if overflows else 1.0)).backward()
            scaler.step(optimizer)
            scaler.update()
            handle.record(loss=loss)
        handle.record(score=epoch + 1)
        if epoch + 1 == N_EPOCHS:
            break
    if entry_point == "track":
        dist.destroy_process_group()


def lightning(net):
    import lightning as L

    from hpctrain.callbacks.lightning import Track

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch, number):
            return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

        def on_train_epoch_end(self):
            self.log("score", self.current_epoch + 1.0)
            self.trainer.should_stop = self.current_epoch + 1 == N_EPOCHS

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)
            if FAULT == "attach":
                hpctrain.attach(self, optimizer)
            return optimizer

    trainer = L.Trainer(
        max_epochs=EPOCHS, accelerator="cpu", devices=2, strategy="ddp", logger=False,
        callbacks=[] if FAULT == "attach" else [Track(**OPTIONS, **LIMIT)],
        enable_checkpointing=False, enable_progress_bar=False, use_distributed_sampler=False,
    )  # fmt: skip
    trainer.fit(Module(), make_loader())


def transformers(net):
    import transformers as hf

    from hpctrain.callbacks.transformers import track
    from hpctrain.sync import Average

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net

        def forward(self, x, y):
            return {"loss": nn.functional.cross_entropy(self.net(x), y)}

    class Trainer(hf.Trainer):
        def get_train_dataloader(self):
            loader = make_loader()
            loader.collate_fn = collate
            return loader

    class EndOfEpoch(hf.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step % 4 == 0:
                trainer.log({"score": state.global_step // 4})
                control.should_training_stop = state.global_step == 4 * N_EPOCHS

    args = hf.TrainingArguments(
        str(HOME / "hf"), num_train_epochs=EPOCHS, report_to=[], use_cpu=True, save_strategy="no",
        logging_strategy="no", disable_tqdm=True,
    )  # fmt: skip
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    trainer = Trainer(model, args, optimizers=(optimizer, None), callbacks=[EndOfEpoch()])
    if FAULT == "attach":
        hpctrain.reconcile(model, optimizer, Average(every=1000))
        trainer.train()
    else:
        trainer.train(resume_from_checkpoint=track(trainer, **OPTIONS, **LIMIT))


def collate(items):
    return dict(zip("xy", torch.utils.data.default_collate(items), strict=True))


def main(entry_point):
    import_frameworks(entry_point)
    if FAULT == "hang":
        job_clock.install()
    if FAULT == "late":
        change_directory()
        from hpctrain.custom_loop.core import watchdog

        watchdog._WARN_S, watchdog._HEARTBEAT_S = 2.0, 0.5
    torch.manual_seed(0)
    net = Net()
    if entry_point in ("lightning", "transformers"):
        globals()[entry_point](net)
    else:
        custom_loop(entry_point, net)
    with contextlib.suppress(SystemExit):
        sys.exit(2)  # as a library may, which the script then catches
    if RANK == 0:
        result = {"passes": net.passes, "weight": net.linear.weight.tolist()}
        (HOME / "result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1])
