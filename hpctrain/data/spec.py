"""The dataset interface: indexed samples, their shapes and task, and the two splits."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, Protocol, runtime_checkable

if TYPE_CHECKING:
    import numpy as np
    from torch import Tensor

    from hpctrain.data.loading.nested_batch import BatchData

Task = Literal["classification", "language", "regression", "own"]
"""The learning task; with "own", the model computes its own loss from arbitrary items."""


@dataclass(frozen=True)
class Spec:
    """Describes a dataset's learning task, input shape and dtype, and number of outputs.

    A model is built to fit this description.
    """

    task: Task
    input_shape: tuple[int, ...]
    """One sample's inputs: (features,), (channels, height, width) or, for language, (context,)."""
    input_dtype: Literal["float32", "complex64", "int64"]
    n_outputs: int
    """Number of classes, vocabulary size or length of a regression target; 0 if unknown."""
    many_labels: bool = False
    """True if each position of a sample has its own class, as in image segmentation."""
    ignore_index: int | None = None
    """A class or token that the loss ignores."""
    target_mean: tuple[float, ...] = ()
    """Mean of each standardized regression target, or of each channel of a field.

    raw value = target_mean + target_std * target
    """
    target_std: tuple[float, ...] = ()
    """Standard deviation by which each regression target was standardized."""
    form: str = field(default="", compare=False)
    """Description, for error messages, of items that are not tensor pairs, with a remedy."""
    target_shape: tuple[int, ...] = field(default=(), compare=False)
    """The shape of one sample's targets, if they come from arrays or a dataset function."""
    has_gaps: bool = False
    """True if NaN marks a missing regression target, which counts in neither loss nor rmse."""
    channels_last: tuple[str, ...] = ()
    """Holds "inputs" or "targets" if their channels were moved from the last axis to the first."""
    by_name: bool = False
    """True if a batch's inputs are a dictionary of a Hugging Face model's arguments, `labels`
    included, and the model computes the loss. The batch's targets are then empty.
    """
    pad_token_id: int | None = None
    """The token with which such batches are padded, for a model that names none itself."""
    problem_type: str = ""
    """The `problem_type` of a Hugging Face classifier, if `task` does not tell it."""

    @property
    def sample_values(self) -> int:
        """The number of values in a sample's inputs and targets, as far as it is known."""
        return math.prod(self.input_shape) + math.prod(self.target_shape)


class Samples(Protocol):
    """Protocol for a training or validation dataset that returns batches by sample index. Local."""

    @property
    def nbytes(self) -> int:
        """Memory used by the stored samples, in bytes per node."""

    def __len__(self) -> int: ...

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[BatchData, BatchData]:
        """Return newly allocated inputs (B, *input_shape) and targets for the given indices.

        This is a pure function of (indices, epoch): a sample is bitwise identical in any batch and
        on any rank. Indices may have any integer dtype; the sampler's are unsigned. Augmentation,
        if any, happens here. Inputs are float32 or int64. Targets are int64 (B,) for
        classification, int64 (B, context) for language and float32 (B, outputs) for regression. A
        custom dataset keeps float64 and may have other structures.
        """

    def labels(self) -> np.ndarray | None:
        """Return each sample's class as (n,) integers, or None if the task has no classes."""


@runtime_checkable
class CompactDataset(Samples, Protocol):
    """Protocol for datasets that are copied to the GPU in compact form, such as uint8 images.

    `batch` is bitwise identical to `read_raw_batch` followed by `to_model_inputs` on the inputs.
    """

    def read_raw_batch(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        """Return a batch (inputs, targets) with unconverted inputs, such as uint8 images.

        They are smaller than float32 inputs, and so cheaper to copy to the GPU.
        """

    def to_model_inputs(self, inputs: Tensor) -> Tensor:
        """Convert raw inputs, such as uint8 images, to the normalized inputs of the model.

        This happens on the device that they are on, without a host sync.
        """


class Closable(Protocol):
    """Protocol for a resource that is closed with the dataset, such as shared memory."""

    def close(self) -> None: ...


SAME_SPLIT_HINT = "the validation set is the training set"
"""The `DataSets.hint` for a validation set that is the training set."""


@dataclass
class DataSets:
    """A loaded dataset: its training and validation splits, their shapes and task, and metadata."""

    train: Samples
    test: Samples
    spec: Spec
    truth: dict[str, np.ndarray] = field(default_factory=dict)
    """The parameters of the model that labeled a synthetic dataset; empty for other datasets."""
    windows: Sequence[Closable] = field(default_factory=list)
    """Shared-memory windows or data workers that back the samples and are closed with them."""
    processes: int = 0
    """Number of data workers that read batches concurrently; 0 if the rank itself reads."""
    found: dict[str, Any] = field(default_factory=dict)
    """Values of [data] keys that were not configured but inferred from the data."""
    classes: Sequence[str] = ()
    """The class names, if the data has them."""
    class_error: str = ""
    """A message, with a remedy, if the classes look like a mistake, such as folders named train and
    test. It may not matter to a model with its own loss.
    """
    input_columns: Sequence[str] = ()
    """The names of a table's input columns, in the order of the model's inputs."""
    matched_by_value: Sequence[str] = ()
    """The table columns whose cells were matched to categories by numeric value, as 01 to 1."""
    warnings: Sequence[str] = ()
    """Messages, each with a remedy, on data that are probably not read as the user means them."""
    columns: str = ""
    """A summary of the target and feature columns of tabular data."""
    hint: str = ""
    """A hint that the data may be misinterpreted, with the config key that would correct it."""
    unreadable: Collection[str] = ()
    """Files that this rank has failed to read so far, and replaced with others."""
    fields: dict[str, Any] = field(default_factory=dict)
    """The axes, coordinates and units of array files, or a text table's format, as JSON data."""
    is_unseeded: bool = False
    """True if the user's function made a generator without a seed, so its values may be random."""
    tokenizer: Any = None
    """The tokenizer of a text table, as it is exported; only rank 0 has it."""
    first_batch: tuple[BatchData, BatchData] | None = None
    """The first item of a user's dataset, as it was read to infer `spec`."""

    @property
    def nbytes(self) -> int:
        """Memory used by the training and validation sets together, in bytes per node."""
        return self.train.nbytes + self.test.nbytes

    def close(self) -> None:
        """Free the dataset's shared memory and stop its data-loading processes.

        Collective over the node.

        No sample may be read afterwards.
        """
        windows = self.windows
        self.windows = []
        for window in windows:
            window.close()
