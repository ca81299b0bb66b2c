"""Generates synthetic datasets: Gaussian inputs with targets from a known teacher model.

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

from hpctrain.data.array_dataset import InMemoryArrayDataset
from hpctrain.data.shared_memory import ArrayLoadPlan, load_into_shared_memory
from hpctrain.data.sources.base import cap_sample_count
from hpctrain.data.spec import DataSets, Spec, Task
from hpctrain.data.stateless_rng import RngPurpose, make_seeded_generator
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import Synthetic

_BLOCK_ROWS = 1024
_HIDDEN = 64
_SPLITS = ("train", "test")


def generate_synthetic_dataset(config: Synthetic, node: Communicator, seed: int) -> DataSets:
    """Generate a random dataset, labeled by a random teacher model, in shared memory.

    Collective over the node.

    The data depends on `teacher_seed`, not on `seed`.
    """
    shared = load_into_shared_memory(node, lambda: _plan_synthetic_arrays(config))
    train = InMemoryArrayDataset(shared.arrays["train_inputs"], shared.arrays["train_targets"])
    test = InMemoryArrayDataset(shared.arrays["test_inputs"], shared.arrays["test_targets"])
    task: Task = "regression" if config.task == "linear" else "classification"
    spec = Spec(task, (config.features,), "float32", config.outputs)
    return DataSets(train, test, spec, sample_teacher_weights(config), shared.windows)


def sample_teacher_weights(config: Synthetic) -> dict[str, np.ndarray]:
    """Draw the float64 weights of the teacher model that labels the synthetic dataset. Local.

    They are determined by `teacher_seed`.

    They are W (outputs or hidden, features), b, and for the MLP also V (outputs, hidden).
    """
    rng = make_seeded_generator(RngPurpose.TEACHER, config.teacher_seed)
    hidden = config.hidden or _HIDDEN
    rows = hidden if config.task == "mlp" else config.outputs
    weights = rng.standard_normal((rows, config.features)) * config.scale / config.features**0.5
    truth = {"W": weights, "b": rng.standard_normal(rows) * config.scale}
    if config.task == "mlp":
        weights = rng.standard_normal((config.outputs, hidden)) * config.scale
        truth["V"] = weights / hidden**0.5
    return truth


def _plan_synthetic_arrays(config: Synthetic) -> ArrayLoadPlan:
    """Work out the shapes of the synthetic dataset's arrays, before allocating shared memory.

    Returns them with a function that fills the allocated arrays with random samples.
    """
    counts = {
        "train": cap_sample_count(config.n_train, config.limit_train),
        "test": cap_sample_count(config.n_test, config.limit_test),
    }
    shapes: dict[str, tuple[tuple[int, ...], Any]] = {}
    linear = config.task == "linear"
    for split, count in counts.items():
        shapes[f"{split}_inputs"] = ((count, config.features), np.float32)
        shape = (count, config.outputs) if linear else (count,)
        shapes[f"{split}_targets"] = (shape, np.float32 if linear else np.int64)

    def fill(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
        truth = sample_teacher_weights(config)
        for number, split in enumerate(_SPLITS):
            inputs = arrays[f"{split}_inputs"]
            targets = arrays[f"{split}_targets"]
            for block, start in enumerate(range(0, counts[split], _BLOCK_ROWS)):
                # Each block has its own generator, so a dataset with a sample limit begins like the
                # full dataset.
                rng = make_seeded_generator(RngPurpose.EXAMPLES, config.teacher_seed, number, block)
                rows = inputs[start : start + _BLOCK_ROWS]
                rng.standard_normal(dtype=np.float32, out=rows)
                targets[start : start + _BLOCK_ROWS] = _generate_targets(config, rows, truth, rng)
        return {}

    return ArrayLoadPlan(shapes, fill)


def _generate_targets(
    config: Synthetic, inputs_BF: np.ndarray, truth: dict[str, np.ndarray], rng: np.random.Generator
) -> np.ndarray:
    """Label synthetic inputs with the teacher model (the ground truth), adding random noise."""
    values = inputs_BF.astype(np.float64) @ truth["W"].T + truth["b"]
    if config.task == "linear":
        noisy: np.ndarray = values + config.noise * rng.standard_normal(values.shape)
        return noisy
    if config.task == "mlp":
        values = np.tanh(values) @ truth["V"].T
    labels: np.ndarray = np.argmax(values + config.noise * rng.gumbel(size=values.shape), axis=1)
    return labels
