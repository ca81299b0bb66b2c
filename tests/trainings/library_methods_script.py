"""Trains with a library on two ranks, once for each case, and writes what each rank has seen.

    hpctrain run --ddp library_methods_script.py LIBRARY FOLDER CASE[:RUN[:STOP_AT]] ...

RUN names the run folder, and STOP_AT is the batch at which the script sends itself SIGUSR1. A RUN
that ends with "gpu" uses the simulated GPU.
"""

import json
import os
import signal
import sys
from collections import UserDict
from contextlib import contextmanager, nullcontext
from pathlib import Path

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.batch import NormTest
from hpctrain.exchange import Dense, NoExchange, Topk
from hpctrain.sync import Leader, Qsparse
from tests.support.framework_imports import import_frameworks

BATCH, SAMPLES = 4, 104
"""An epoch has 13 batches on each rank."""
SPARSE = Qsparse(
    every=4, density=1 / 16, chunk=256, mean_over="senders", residual_decay=0.95,
    clip_to_median=True,
)  # fmt: skip
LEADER = Leader(every=5, window=1, pull=0.5)
GROWING = NormTest(batch_global=8, batch_max=32, eta=0.1, measure="on", check_every=4)
CASES = {
    "plain": {},
    "powersgd": {},
    "int4": {"exchange": Dense(wire_dtype="int4")},
    "bfloat16": {
        "exchange": Topk(density=0.2, dense_below=100, hierarchy=False),
        "diversity": True,
    },
    "sparse": {"exchange": NoExchange(), "sync": [SPARSE]},
    "leaders": {"exchange": NoExchange(), "sync": [LEADER]},
    "diversity": {"diversity": True},
    "batch": {"batch": GROWING},
    "batch-late-schedule": {"batch": GROWING},
    "together": {"exchange": NoExchange(), "sync": [SPARSE, LEADER], "diversity": True},
}


class Net(nn.Module):
    def __init__(self, stop_at):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(6, 64), nn.Tanh(), nn.Dropout(0.1), nn.Linear(64, 1))
        self._stop_at = stop_at

    def forward(self, x):
        loss = (self.layers(x[:, :6].to(self.layers[0].weight.dtype)) - x[:, 6:]).square().mean()
        SEEN["device"] = loss.device.type
        SEEN["losses"].append(loss.item())
        SEEN["before_last_batch"] = as_lists(self.state_dict())
        if len(SEEN["losses"]) == self._stop_at:
            os.kill(os.getpid(), signal.SIGUSR1)
        return {"loss": loss}


def samples():
    rows = torch.randn(SAMPLES, 7, generator=torch.Generator().manual_seed(1))
    rows[:, 6] += rows[:, 0]
    return list(rows)


def epochs(case):
    """Return enough epochs for replicas to measure the diversity, with no round at the end."""
    return 11 if case == "together" else 3


def as_lists(state):
    return {name.removeprefix("net."): tensor.tolist() for name, tensor in state.items()}


def with_lightning(net, out, case):
    import lightning as L

    from hpctrain.callbacks.lightning import Track

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch, number):
            return self.net(batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    strategy = "ddp"
    if case == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
        hook = {"ddp_comm_state": state, "ddp_comm_hook": powerSGD_hook.powerSGD_hook}

        class Strategy(L.pytorch.strategies.DDPStrategy):
            def _register_ddp_hooks(self):  # Lightning registers a hook only on GPUs
                self.model.register_comm_hook(*hook.values())

        strategy = Strategy(**hook)
    saver = L.pytorch.callbacks.ModelCheckpoint(f"{out}-saved", filename="{epoch}")
    trainer = L.Trainer(
        max_epochs=epochs(case), accelerator="cpu", devices=2, strategy=strategy, logger=False,
        callbacks=[saver, Track(out=out, **CASES[case])], gradient_clip_val=1.0,
        enable_progress_bar=False, enable_model_summary=False, default_root_dir=out.parent,
    )  # fmt: skip
    trainer.fit(Module(), DataLoader(samples(), BATCH, shuffle=True))
    trainer.strategy.barrier()
    return [torch.load(f"{out}-saved/epoch={epochs(case) - 1}.ckpt")["state_dict"]]


def with_transformers(net, out, case):
    import transformers as hf
    from safetensors.torch import load_file

    from hpctrain.callbacks.transformers import track

    args = hf.TrainingArguments(
        f"{out}-saved", num_train_epochs=epochs(case), per_device_train_batch_size=BATCH,
        learning_rate=0.01, logging_steps=2, use_cpu=True, report_to=[], disable_tqdm=True,
    )  # fmt: skip
    trainer = hf.Trainer(
        net, args, train_dataset=samples(), data_collator=lambda rows: {"x": torch.stack(rows)}
    )
    trainer.train(resume_from_checkpoint=track(trainer, out=out, **CASES[case]))
    trainer.save_model()
    trainer.accelerator.wait_for_everyone()
    folders = ("", f"checkpoint-{trainer.state.max_steps}")
    return [load_file(Path(f"{out}-saved", folder, "model.safetensors")) for folder in folders]


def with_accelerate(net, out, case):
    from accelerate import Accelerator
    from safetensors.torch import load_file

    accelerator = Accelerator()
    loader = DataLoader(samples(), BATCH, shuffle=True)
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, epochs(case) * len(loader))
    model, optimizer, loader, schedule = accelerator.prepare(net, optimizer, loader, schedule)
    methods = CASES[case] | ({"batch": GROWING} if case == "together" else {})
    track = hpctrain.track(model, optimizer, loader=loader, schedule=schedule, out=out, **methods)
    steps_with_updates = case == "batch-late-schedule"
    for _ in track.epochs(epochs(case)):
        for batch in loader:
            loss = model(batch)["loss"]
            accelerator.backward(loss)
            track.record(loss=loss)
            if is_due := track.update_due():
                SEEN["lrs"].append((len(SEEN["losses"]), optimizer.param_groups[0]["lr"]))
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
            if is_due or not steps_with_updates:
                schedule.step()
    accelerator.save_model(model, f"{out}-saved")
    track.join()
    accelerator.wait_for_everyone()
    return [load_file(f"{out}-saved/model.safetensors")]


@contextmanager
def simulated_gpu(library, net):
    """Make the library put the model and its batches on the simulated GPU."""
    import pytest

    from tests.support.fake_gpu import GPU, OnGpu
    from tests.support.fake_gpu_ddp import one_gpu_with_ddp

    torch.serialization.add_safe_globals([OnGpu])
    with one_gpu_with_ddp(), pytest.MonkeyPatch.context() as patch:
        if library == "lightning":
            patch.setattr("lightning.pytorch.strategies.DDPStrategy.root_device", GPU)
            check = "lightning.pytorch.accelerators.CPUAccelerator.setup_device"
        else:
            patch.setenv("ACCELERATE_TORCH_DEVICE", str(GPU))
            check = "accelerate.state.AcceleratorState._check_initialized"
        patch.setattr(check, lambda *_: None)  # it expects a CPU beside Gloo
        net.to(GPU)
        # The library moves the model again, which must not replace the optimizer's parameters.
        torch.__future__.set_overwrite_module_params_on_conversion(False)
        yield


def main():
    library, folder, *cases = sys.argv[1:]
    import_frameworks(library)
    for entry in cases:
        case, name, stop_at = [*entry.split(":"), "", ""][:3]
        out, net = Path(folder, name or case), Net(int(stop_at or 0))
        SEEN.update(losses=[], lrs=[])
        if case == "bfloat16":
            net.bfloat16()
        with simulated_gpu(library, net) if name.endswith("gpu") else nullcontext():
            saved = globals()[f"with_{library}"](net, out, case)
        SEEN.update(model=as_lists(net.state_dict()), saved=[as_lists(state) for state in saved])
        Path(f"{out}.{os.environ['RANK']}.json").write_text(json.dumps(SEEN.data))


SEEN = UserDict()  # a resume would restore a plain dictionary
if __name__ == "__main__":
    main()
