"""The training tasks and the batch size methods that `batch_policies.py` compares."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

Tree = dict[str, Any]

RANKS = 4
START = 8 * RANKS
"""Initial batch size, 8 samples per rank; learning rates are tuned at it."""
CAP = 4096
"""Maximum batch size of every method."""
SEEDS = (0, 1, 2)
TUNING_SEED = 7
"""Seed for tuning learning rates, which the comparison does not use."""


@dataclass(frozen=True)
class Task:
    """A model and dataset to train to a target loss."""

    title: str
    tables: Tree
    """An hpctrain configuration without seed, [lr] and [batch]."""
    samples_per_epoch: int
    epochs: int
    """The sample budget; the target is the loss that the initial batch size reaches by then."""
    every_epochs: float
    """Number of epochs between two evaluations."""
    lrs: tuple[float, ...]
    """Learning rate grid at the initial batch size; other batch sizes scale it linearly."""
    sizes: tuple[int, ...]
    """Fixed batch sizes of the sweep, including START."""
    final: Tree = field(default_factory=dict)
    """Configuration sections that differ in the runs whose final accuracy is compared."""

    @property
    def budget(self) -> int:
        """The training budget in samples."""
        return self.epochs * self.samples_per_epoch

    @property
    def span(self) -> float:
        """Number of samples over which validation losses are averaged."""
        return WINDOW * self.every_epochs * self.samples_per_epoch


WINDOW = 5
"""Number of evaluation intervals over which validation losses are averaged."""
SWEEP = (16, 32, 64, 128, 256, 512, 1024, 2048, 4096)

CONVEX = {
    "kind": "synthetic",
    "task": "logistic",
    "n_train": 20_000,
    "n_test": 5_000,
    "features": 512,
    "noise": 0.35,  # flips 10 % of the teacher's labels
}
NONCONVEX = {
    "kind": "synthetic",
    "task": "mlp",
    "n_train": 20_000,
    "n_test": 5_000,
    "features": 48,
    "outputs": 10,
    "noise": 0.055,  # flips 10 % of the teacher's labels
}
MORE = {"n_test": 50_000}
"""A larger test set for final accuracies: with 5,000 samples the noise is as large as the effect.
"""

TASKS = {
    "convex": Task(
        title="logistic regression, n = 20,000, d = 512, label noise 0.1; SGD",
        tables={"data": CONVEX, "model": {"kind": "logistic"}, "optimiser": {"kind": "sgd"}},
        samples_per_epoch=20_000,
        epochs=10,
        every_epochs=0.1,
        lrs=(0.01, 0.02, 0.04, 0.08),
        sizes=SWEEP,
        final={"data": CONVEX | MORE},
    ),
    "nonconvex": Task(
        title="ReLU network 48-96-10 on a tanh teacher, n = 20,000, label noise 0.1, l2 term 1e-3; "
        "SGD",
        tables={
            "data": NONCONVEX,
            "model": {"kind": "mlp", "widths": [96]},
            "optimiser": {"kind": "sgd", "weight_decay": 1e-3},
        },
        samples_per_epoch=20_000,
        epochs=10,
        every_epochs=0.1,
        lrs=(0.0125, 0.025, 0.05, 0.1),
        sizes=SWEEP,
        final={"data": NONCONVEX | MORE},
    ),
    "fashion": Task(
        title="Fashion-MNIST, the first 8,000 images, CNN of configs/fashion-cnn.toml; SGD with "
        "Nesterov momentum 0.9",
        tables={
            "data": {
                "kind": "idx",
                "folder": "fashion-mnist",
                "limit_train": 8_000,
                "limit_test": 1_000,
            },
            "model": {"kind": "cnn", "channels": [32, 64], "hidden": 128},
            "optimiser": {"kind": "sgd", "momentum": 0.9, "nesterov": True, "weight_decay": 5e-4},
        },
        samples_per_epoch=8_000,
        epochs=5,
        every_epochs=0.1,
        lrs=(0.005, 0.01, 0.02, 0.04),
        sizes=(32, 64, 128, 256, 512, 1024),
        final={"data": {"kind": "idx", "folder": "fashion-mnist", "limit_train": 8_000}},
    ),
    "a9a": Task(
        title="a9a, logistic regression with l2 term 1e-4 of configs/a9a-logistic.toml; SGD",
        tables={
            "data": {
                "kind": "libsvm",
                "train": "libsvm/a9a.bz2",
                "test": "libsvm/a9a.t.bz2",
                "n_features": 123,
            },
            "model": {"kind": "logistic"},
            "optimiser": {"kind": "sgd", "weight_decay": 1e-4},
        },
        samples_per_epoch=32_561,
        epochs=6,
        every_epochs=0.06,
        lrs=(0.02, 0.05, 0.1, 0.2),
        sizes=SWEEP,
    ),
}


@dataclass(frozen=True)
class Method:
    """One method of choosing the batch size."""

    family: str
    """fixed, AdaBatch, DiveBatch, AdaptDL or goodput."""
    batch: Tree
    """The [batch] configuration section."""
    lr: Mapping[str, Any] = field(default_factory=lambda: LINEAR)
    """The [lr] configuration section, without `base`."""

    @property
    def ranks(self) -> int:
        """Number of ranks to simulate; one if a step depends only on its global batch."""
        return 1 if self.batch["kind"] in ("fixed", "adabatch") else RANKS

    @property
    def timed(self) -> bool:
        """True if the method's decisions depend on step times."""
        return self.family in ("AdaptDL", "goodput")


LINEAR = {"kind": "linear", "reference_batch": START}
FIXED_START = f"fixed {START}"


def adaptive_batch_config(kind: str, ranks: int = RANKS, **keys: Any) -> Tree:
    """Return a [batch] section that starts at START and needs no gradient accumulation."""
    bounds = {"batch_global": START, "batch_max": CAP, "micro_batch": CAP // ranks}
    return {"kind": kind} | bounds | keys


def methods_for(task: Task) -> dict[str, Method]:
    """Return all methods that are compared on a task, by name."""
    by_name = {
        f"fixed {size}": Method("fixed", {"kind": "fixed", "batch_global": size})
        for size in task.sizes
    }
    for parts in (20, 10, 5):
        period = task.epochs / parts
        batch = adaptive_batch_config("adabatch", 1, every_epochs=period, lr_factor=1.0)
        by_name[f"AdaBatch, {parts} periods"] = Method("AdaBatch", batch)
    batch = adaptive_batch_config("adabatch", 1, every_epochs=task.epochs / 10)
    by_name["AdaBatch as published"] = Method("AdaBatch", batch, {"kind": "none"})
    for epochs in (1, 2, 3):
        batch = adaptive_batch_config("divebatch", resize_every=epochs, delta=0.1)
        by_name[f"DiveBatch, every {epochs}"] = Method("DiveBatch", batch)
    batch = adaptive_batch_config("divebatch", resize_every=1, delta=0.1)
    by_name["DiveBatch as published"] = Method("DiveBatch", batch, {"kind": "none"})
    # It measures at every step, and scales the learning rate itself.
    batch = adaptive_batch_config(
        "benchmarks.convergence.batch.adaptdl:AdaptDL", measure="on", check_every=1
    )
    by_name["AdaptDL"] = Method("AdaptDL", batch, {"kind": "none"})
    by_name["goodput"] = Method("goodput", adaptive_batch_config("goodput"))
    return by_name
