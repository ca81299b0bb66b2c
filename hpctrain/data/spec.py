"""What a data set is to the other rooms: samples by number, and what they ask of a model."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, Protocol, runtime_checkable

if TYPE_CHECKING:
    import numpy as np
    from torch import Tensor

    from hpctrain.data.nested_batch import Part

Task = Literal["classification", "language", "regression", "own"]
"""own: the model computes its loss from whatever the data are."""


@dataclass(frozen=True)
class Spec:
    """Shapes and types of one sample, without the batch dimension."""

    task: Task
    input_shape: tuple[int, ...]
    """One sample's inputs: (features,), (channels, height, width) or, for language, (context,)."""
    input_dtype: Literal["float32", "complex64", "int64"]
    n_outputs: int
    """Number of classes, size of the vocabulary, or length of a regression target; 0: not known."""
    many_labels: bool = False
    """Classification: whether every position of a sample has a class of its own, as pixels have."""
    ignore_index: int | None = None
    """A class or token that does not count."""
    target_mean: tuple[float, ...] = ()
    """Regression: where the data scale targets, a value is target_mean + target_std * target."""
    target_std: tuple[float, ...] = ()
    """As `target_mean`, for each output."""
    form: str = field(default="", compare=False)
    """For messages: what items are that are no (input, target) pairs of tensors, and the remedy."""


class Samples(Protocol):
    """Numbered samples of one split. Every method is local."""

    @property
    def nbytes(self) -> int:
        """Bytes of the stored samples: one copy per node."""
        ...

    def __len__(self) -> int: ...

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[Part, Part]:
        """Inputs (B, *input_shape) and targets of these samples, in fresh memory.

        A pure function of (indices, epoch): a sample comes out bitwise equal in whatever batch and
        on whatever rank. The indices are integers of any type: those of a `SampleOrder` are
        unsigned. Augmentation, if any, happens here. Inputs are float32 or int64; targets
        are int64 (B,) for classification, int64 (B, context) for language and float32 (B, outputs)
        for regression. A data set of one's own that holds float64 stays so, and may have other
        forms.
        """
        ...

    def labels(self) -> np.ndarray | None:
        """Each sample's class, (n,) integers; None where the task has none."""
        ...


@runtime_checkable
class StoredSamples(Samples, Protocol):
    """Samples that travel to a GPU as they are stored, such as images as bytes.

    `batch` returns (expand(inputs), targets) of what `stored` does, bit by bit.
    """

    def stored(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        """As `batch`, with compact inputs."""
        ...

    def expand(self, inputs: Tensor) -> Tensor:
        """What the model takes, on the device of `inputs`, without waiting for it."""
        ...


class Closable(Protocol):
    """What must be ended with the data."""

    def close(self) -> None: ...


THE_SAME = "held out are the training samples themselves"
"""A `DataSets.question`."""


@dataclass
class DataSets:
    """The training set, the held-out set and what they ask of a model."""

    train: Samples
    test: Samples
    spec: Spec
    truth: dict[str, np.ndarray] = field(default_factory=dict)
    """Synthetic sets: the teacher's parameters. Empty for the others."""
    windows: Sequence[Closable] = field(default_factory=list)
    """Shared memory, or processes, behind the samples."""
    processes: int = 0
    """How many of these read batches at a time; 0: the rank does."""
    found: dict[str, Any] = field(default_factory=dict)
    """Keys of [data] that were not given, as the data themselves say."""
    classes: Sequence[str] = ()
    """Their names, where the data have some."""
    doubt: str = ""
    """Why nobody wants to tell these classes apart, and what to do. Who trains a model by its own
    loss may not care."""
    columns: str = ""
    """Of a table: what is predicted from which columns."""
    question: str = ""
    """What a person may have meant otherwise, with the key that says so."""
    unreadable: Collection[str] = ()
    """Files that this rank could not read so far; others stand in for them."""

    @property
    def nbytes(self) -> int:
        """Bytes of both splits: one copy per node."""
        return self.train.nbytes + self.test.nbytes

    def close(self) -> None:
        """Collective over the node. Free the shared memory; no sample may be read afterwards."""
        windows, self.windows = self.windows, []
        for window in windows:
            window.close()
