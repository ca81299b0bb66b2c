"""Small trainings through each entry point, in which the last rank may be slow or have a spike.

    mpirun -n 2 python slow_rank_training.py --out FOLDER train replicas attach ddp ddp-equal
    mpirun -n 2 hpctrain run --ddp --out FOLDER/lightning \\
        slow_rank_training.py --out FOLDER lightning

Computing is a timed wait in the forward pass. Each training writes the run folder FOLDER/ENTRY.
An entry whose name ends with "-equal" has no slow rank.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import hpctrain
from hpctrain.control import slow_node_detection
from hpctrain.sync import Average

BATCH_LOCAL = 16
SYNC_RULES: dict[str, list[dict[str, Any]]] = {
    "train": [],
    "replicas": [{"kind": "average", "every": 8}],
    "asynchronous": [{"kind": "leader", "every": 8, "asynchronous": True}],
}
"""The configured runs, by their names."""
options = argparse.Namespace()


class Net(nn.Module):
    """A linear classifier that waits in each training step, and may make one huge mistake."""

    def __init__(self, spec: object = None) -> None:
        super().__init__()
        self.linear = nn.Linear(20, 2)
        self.passes = 0

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.linear(x)
        if not (self.training and torch.is_grad_enabled()):
            return logits
        self.passes += 1
        is_last_rank = hpctrain.rank() == hpctrain.size() - 1
        time.sleep(options.wait_s * (options.factor if is_last_rank else 1.0))
        if is_last_rank and self.passes == options.spike_step:
            return logits + 1000 * torch.eye(2)[torch.arange(len(x)) % 2]
        return logits


def make_loader() -> DataLoader[Any]:
    """Return this rank's own batches for all steps."""
    generator = torch.Generator().manual_seed(hpctrain.rank())
    x = torch.randn(options.steps * BATCH_LOCAL, 20, generator=generator)
    return DataLoader(TensorDataset(x, (x[:, 0] > 0).long()), BATCH_LOCAL)


def train_configured(entry: str, out: Path) -> None:
    """Train from a configuration, with the sync rules of `entry`."""
    tree: dict[str, Any] = {
        "data": {"kind": "synthetic", "features": 20},
        "model": {"kind": Net},
        "lr": {"base": 0.02},
        "batch": {"batch_global": BATCH_LOCAL * hpctrain.size()},
        "train": {"steps": options.steps, "device": "cpu"},
        "record": {"progress": "none"},
    }
    if rules := SYNC_RULES[entry]:
        tree |= {"exchange": {"kind": "none"}, "sync": rules}
    hpctrain.train(tree, out=out)


def train_in_own_loop(entry: str, out: Path) -> None:
    """Train with `attach`, `reconcile` or DDP; "untracked" is `attach` without a run folder."""
    model: nn.Module = Net()
    optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.02), make_loader()
    if entry == "ddp":
        rank, size = hpctrain.rank(), hpctrain.size()
        dist.init_process_group("gloo", f"file://{out}.store", rank=rank, world_size=size)
        model = nn.parallel.DistributedDataParallel(model)
        handle = hpctrain.track(model, optimizer, out=out, loader=loader)
    elif entry == "reconcile":
        handle = hpctrain.reconcile(model, optimizer, Average(every=8))
        handle.track(out=out)
    else:
        handle = hpctrain.attach(model, optimizer)
        if entry == "attach":
            handle.track(out=out, loader=loader)
    # The step numbers come from `steps` where the loader is not tracked.
    numbers = handle.steps(options.steps) if entry == "reconcile" else range(options.steps)
    for _, (x, y) in zip(numbers, loader, strict=True):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        torch.autograd.backward(loss)
        optimizer.step()
        if entry != "untracked":
            handle.record(loss=loss)
    handle.join()
    if entry == "ddp":
        dist.destroy_process_group()


def train_with_lightning() -> None:
    """Train with Lightning's DDP and the callback."""
    from hpctrain.callbacks.framework_base import import_framework
    from hpctrain.callbacks.lightning import Track

    lightning = import_framework("lightning", "lightning")

    class Module(lightning.LightningModule):  # type: ignore[misc,name-defined] # imported late
        def __init__(self) -> None:
            super().__init__()
            self.net = Net()

        def training_step(self, batch: list[Tensor], number: int) -> Tensor:
            return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.02)

    lightning.Trainer(
        max_epochs=1, accelerator="cpu", devices=hpctrain.size(), strategy="ddp", logger=False,
        callbacks=[Track()], enable_checkpointing=False, enable_progress_bar=False,
        use_distributed_sampler=False,
    ).fit(Module(), make_loader())  # fmt: skip


def train_with_transformers(out: Path) -> None:
    """Train with the Hugging Face Trainer, which logs no loss."""
    from hpctrain.callbacks.framework_base import import_framework
    from hpctrain.callbacks.transformers import track

    transformers = import_framework("transformers", "transformers")

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.net = Net()

        def forward(self, x: Tensor, y: Tensor) -> dict[str, Tensor]:
            return {"loss": nn.functional.cross_entropy(self.net(x), y)}

    args = transformers.TrainingArguments(
        f"{out}-trainer", num_train_epochs=1, report_to=[], use_cpu=True, save_strategy="no",
        logging_strategy="no", disable_tqdm=True,
    )  # fmt: skip
    trainer, loader = transformers.Trainer(Model(), args), make_loader()
    loader.collate_fn = lambda items: dict(
        zip("xy", torch.utils.data.default_collate(items), strict=True)
    )
    trainer.get_train_dataloader = lambda: loader
    trainer.train(resume_from_checkpoint=track(trainer))


def main() -> None:
    """Run the trainings that the command line names, one after the other."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("entries", nargs="+")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--wait-s", type=float, default=0.03)
    parser.add_argument("--factor", type=float, default=1.0, help="of the last rank's wait")
    parser.add_argument("--spike-step", type=int, default=0)
    parser.add_argument("--window-steps", type=int, default=slow_node_detection.WINDOW_STEPS)
    parser.parse_args(namespace=options)
    slow_node_detection.WINDOW_STEPS = options.window_steps
    factor = options.factor
    for name in options.entries:
        entry, out = name.removesuffix("-equal"), options.out.absolute() / name
        options.factor = factor if entry == name else 1.0
        torch.manual_seed(0)
        if entry in SYNC_RULES:
            train_configured(entry, out)
        elif entry == "lightning":
            train_with_lightning()
        elif entry == "transformers":
            train_with_transformers(out)
        else:
            train_in_own_loop(entry, out)


if __name__ == "__main__":
    main()
