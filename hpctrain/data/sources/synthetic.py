"""Teacher tasks with known answers: random inputs, targets made by a known function of them.

    x ~ N(0, I)
    linear:    y = W·x + b + noise·N(0, I)                          regression
    logistic:  y = argmax(W·x + b + noise·Gumbel)                    classification
    mlp:       y = argmax(V·tanh(W·x + b) + noise·Gumbel)            classification

With noise = 1 the logistic teacher is the softmax model itself, P(y) = softmax(W·x + b); with noise
= 0 labels are certain. The best possible loss of `linear` is ½·noise²·outputs. Entries of W and V
have variance 1 / (number of inputs they see), times scale².
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.array_dataset import ArraySamples
from hpctrain.data.shared_memory import Survey, load_once
from hpctrain.data.sources.base import at_most
from hpctrain.data.spec import DataSets, Spec
from hpctrain.data.stateless_rng import Purpose, generator
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import Synthetic

_BLOCK_ROWS = 1024
_HIDDEN = 64
_SPLITS = ("train", "test")


def load(table: Synthetic, node: Communicator, seed: int) -> DataSets:
    """Collective over the node. `seed` plays no part, see `teacher_seed`."""
    shared = load_once(node, lambda: _survey(table))
    splits = [
        ArraySamples(shared.arrays[f"{split}_inputs"], shared.arrays[f"{split}_targets"])
        for split in _SPLITS
    ]
    spec = Spec(
        "regression" if table.task == "linear" else "classification",
        (table.features,),
        "float32",
        table.outputs,
    )
    return DataSets(splits[0], splits[1], spec, teacher_of(table), shared.windows)


def teacher_of(table: Synthetic) -> dict[str, np.ndarray]:
    """W (outputs or hidden, features), b, and for mlp V (outputs, hidden); float64. Local."""
    rng = generator(Purpose.TEACHER, table.teacher_seed)
    hidden = table.hidden or _HIDDEN
    rows = hidden if table.task == "mlp" else table.outputs
    weights = rng.standard_normal((rows, table.features)) * table.scale / table.features**0.5
    truth = {"W": weights, "b": rng.standard_normal(rows) * table.scale}
    if table.task == "mlp":
        weights = rng.standard_normal((table.outputs, hidden)) * table.scale
        truth["V"] = weights / hidden**0.5
    return truth


def _survey(table: Synthetic) -> Survey:
    counts = {
        "train": at_most(table.n_train, table.limit_train),
        "test": at_most(table.n_test, table.limit_test),
    }
    shapes: dict[str, tuple[tuple[int, ...], Any]] = {}
    for split, count in counts.items():
        shapes[f"{split}_inputs"] = ((count, table.features), np.float32)
        linear = table.task == "linear"
        target: tuple[tuple[int, ...], Any] = (
            ((count, table.outputs), np.float32) if linear else ((count,), np.int64)
        )
        shapes[f"{split}_targets"] = target

    def fill(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
        truth = teacher_of(table)
        for number, split in enumerate(_SPLITS):
            inputs, targets = arrays[f"{split}_inputs"], arrays[f"{split}_targets"]
            for block, start in enumerate(range(0, counts[split], _BLOCK_ROWS)):
                # A block has its own stream: a limited set is the beginning of the whole one.
                rng = generator(Purpose.EXAMPLES, table.teacher_seed, number, block)
                rows = inputs[start : start + _BLOCK_ROWS]
                rng.standard_normal(dtype=np.float32, out=rows)
                targets[start : start + _BLOCK_ROWS] = _answer(table, rows, truth, rng)
        return {}

    return Survey(shapes, fill)


def _answer(
    table: Synthetic, inputs_BF: np.ndarray, truth: dict[str, np.ndarray], rng: np.random.Generator
) -> np.ndarray:
    values = inputs_BF.astype(np.float64) @ truth["W"].T + truth["b"]
    if table.task == "linear":
        noisy: np.ndarray = values + table.noise * rng.standard_normal(values.shape)
        return noisy
    if table.task == "mlp":
        values = np.tanh(values) @ truth["V"].T
    labels: np.ndarray = np.argmax(values + table.noise * rng.gumbel(size=values.shape), axis=1)
    return labels
