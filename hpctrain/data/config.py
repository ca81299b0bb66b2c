"""What a table [data] may say: a class per `kind`, whose fields are its keys.

A table loads no torch. It imports what reads the data when it loads them; how is told there.
"""

from __future__ import annotations

import json
import os
from abc import abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from textwrap import shorten
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, PrivateAttr, model_validator

from hpctrain.config_base import PATTERN, Kinds, Table
from hpctrain.data.spec import Task

if TYPE_CHECKING:
    from hpctrain.data.spec import DataSets
    from hpctrain.transport.communicator import Communicator

Partition = Literal["iid", "shard", "dirichlet"]
"""How samples are dealt out to ranks; `partition.py` describes the forms."""


class Source(Table):
    """Where data lie and how they are dealt out to ranks."""

    root: str = ""
    """Folder that relative paths start from; by default they are looked for in $HPCTRAIN_DATA, then
    in the working directory."""
    partition: Partition = "iid"
    """iid: one global random order; shard, dirichlet: a fixed part of the samples for each rank."""
    alpha: float | None = Field(default=None, gt=0)
    """Concentration of partition = "dirichlet": small = few classes per rank, large = even."""
    prefetch: int = Field(default=1, ge=0, le=64)
    """Batches that a background thread makes ahead; 0 = none."""
    limit_train: int | None = Field(default=None, ge=1)
    """Keep only the first so many training samples, for short runs; `images` keeps some of each
    class."""
    limit_test: int | None = Field(default=None, ge=1)
    """The same for held-out samples."""

    @model_validator(mode="after")
    def _partition_fits(self) -> Source:
        if self.partition == "dirichlet" and not self._has_labels():
            raise ValueError(
                'partition = "dirichlet" mixes classes, and these data have none; use "shard" or '
                '"iid"'
            )
        if (self.partition == "dirichlet") != (self.alpha is not None):
            raise ValueError(
                'alpha belongs to partition = "dirichlet", and only to it; got partition = '
                f'"{self.partition}" and {"no alpha" if self.alpha is None else "an alpha"}'
            )
        return self

    @abstractmethod
    def load(self, node: Communicator, seed: int) -> DataSets:
        """Collective over the node. The training and the held-out set.

        Args:
            node: The ranks of one node, which share a copy.
            seed: Of the run.

        Raises:
            DataError: a file is missing, cut short, corrupt or not what it should be.
            ConfigError: a key does not fit the data.
        """

    def read_by(self, processes: int) -> Source:
        """The same data, read by so many processes of each rank where no key says it. Local."""
        return self

    def in_pairs(self) -> Source:
        """The same data, for a model that takes only (input, target) pairs. Local."""
        return self

    def described(self) -> str:
        """The keys that say which data these are, for people; touches no file. Local."""
        given = {"kind"} | self.model_fields_set
        texts = [
            f"{name} = {json.dumps(value, default=str)}"
            for name, value in self
            if name in given and isinstance(value, str | dict)
        ]
        return shorten(", ".join(texts), 200, placeholder=" ...")

    def files(self) -> dict[str, Path]:
        """The file or folder that each key names; of data without any nothing. Local.

        Raises:
            DataError: one is missing.
        """
        from hpctrain.data.required_files import files_of

        return files_of(self)

    def missing(self, environment: Mapping[str, str] = os.environ) -> str | None:
        """Say which files are missing here and how to get them; None if there are none. Local.

        It loads no torch and reads no data. What a user's own function reads is not known.

        Args:
            environment: The environment of the run, for $HPCTRAIN_DATA.
        """
        if isinstance(self, Digits | Synthetic | CustomData):
            return None  # without importing NumPy
        from hpctrain.data.required_files import missing_data

        return missing_data(self, environment)

    def _has_labels(self) -> bool:
        return True


class Images(Source):
    """Keys of sources of uint8 images."""

    augment: Literal["none", "crop-flip"] = "none"
    """crop-flip: shift each training image by up to 4 pixels and mirror it, afresh each epoch."""
    mean: list[float] = []
    """Mean of each channel on the scale 0 to 1; by default that of the training images."""
    std: list[Annotated[float, Field(gt=0)]] = []
    """Standard deviation of each channel on the scale 0 to 1; by default as `mean`."""

    @model_validator(mode="after")
    def _both_or_neither(self) -> Images:
        if len(self.mean) != len(self.std):
            raise ValueError(
                f"give mean and std for the same channels; got {len(self.mean)} and {len(self.std)}"
            )
        if self.mean and max(self.mean) > 1:
            raise ValueError(
                f"mean = {self.mean} is on the scale 0 to 255; divide mean and std by 255"
            )
        return self


class OnDisk(Source):
    """Keys of sources that go on reading their files during training."""

    stage: str = ""
    """Copy the files to this folder on every node first, such as "$TMPDIR", and read them there.
    What is there already is not copied again; what the source has no more is deleted from the
    copy. The copy lies in a folder that only you can open."""

    def moved(self, places: Mapping[str, str]) -> Source:
        """The same data at other places, by key. Local."""
        return self.model_copy(update=dict(places))


class ItemSource(Source):
    """Keys of sources whose items are read one by one, and are of any form."""

    kind: str
    workers: int = Field(default=0, ge=0, le=256)
    """Processes on each rank that read items, as many batches at a time; 0: the rank reads. What
    items draw from the global random generators then follows from seed, epoch and item."""
    prefetch: int = Field(default=0, ge=0, le=64)
    """Batches that a background thread makes ahead; 0 = none. Keep 0 if items draw from the global
    random generators: a thread would make such draws unrepeatable. With workers at least two for
    each."""
    collate: Annotated[str, Field(pattern=PATTERN)] | None = None
    """Function that makes a batch of a list of items, as a DataLoader's `collate_fn`: pads
    sequences of unequal length, for one. By default items are stacked."""
    task: Task | None = None
    """By default regression for float targets, classification for single integers and for maps of
    them, language for rows of integers; own, where items are no pairs of tensors: then the model
    has a loss of its own. Classification also takes classes that are written as 1.0, and one-hot
    rows. The loss is the cross-entropy in nats, for language of a token; of a regression it is half
    the sum of squares over a sample's values, and evaluations show `rmse` beside it."""
    ignore_index: int | None = None
    """A class or token that does not count, such as -100 for padding. The mean then runs over those
    that do, on all ranks together."""
    n_outputs: int | None = Field(default=None, ge=1)
    """Classes, vocabulary or target length; by default the data set's `classes`, else the largest
    label in its `targets` plus 1; the length of a regression target."""
    test_fraction: float = Field(default=0.2, gt=0, lt=1)
    """Share held out where the function returns one data set; the same samples under every seed."""

    @abstractmethod
    def opened(self) -> tuple[Callable[..., tuple[Any, Any]], tuple[Any, ...]]:
        """A function that a module defines, and its arguments; workers call it too.

        It makes the data sets for training and for evaluations, or None in place of the second.
        """

    def load(self, node: Communicator, seed: int) -> DataSets:
        """As `Source.load`."""
        from hpctrain.data.sources.custom_dataset import load

        return load(self, node, seed)


class Digits(Source):
    """[data] kind = "digits": needs no download. Pixels scaled to 0 to 1."""

    kind: Literal["digits"] = "digits"
    """The source."""
    test_fraction: float = Field(default=0.2, gt=0, lt=1)
    """Share of each class that is held out; the same samples under every seed."""

    def load(self, node: Communicator, seed: int) -> DataSets:
        """As `Source.load`."""
        from hpctrain.data.sources.digits import load

        return load(self, node, seed)


class Idx(Images):
    """[data] kind = "idx": four files; each may also be there as .gz, .bz2 or .xz."""

    kind: Literal["idx"] = "idx"
    """The source."""
    folder: str = "mnist"
    """Folder of the files, below the root."""
    train_images: str = "train-images-idx3-ubyte"
    """File of the training images: (n, height, width) or (n, channels, height, width) uint8."""
    train_labels: str = "train-labels-idx1-ubyte"
    """File of the training labels: (n,) uint8."""
    test_images: str = "t10k-images-idx3-ubyte"
    """File of the held-out images."""
    test_labels: str = "t10k-labels-idx1-ubyte"
    """File of the held-out labels."""
    classes: int = Field(default=10, ge=2, le=256)
    """Number of classes; labels are 0 to classes - 1."""

    def load(self, node: Communicator, seed: int) -> DataSets:
        """As `Source.load`."""
        from hpctrain.data.sources.idx import load

        return load(self, node, seed)


class CifarBinary(Images):
    """[data] kind = "cifar-binary": five files of training records and one of held-out ones."""

    kind: Literal["cifar-binary"] = "cifar-binary"
    """The source."""
    path: str = ""
    """Folder of the .bin files, or the archive (.tar, .tar.gz, .tar.bz2, .tar.xz); by default the
    official names, in the root or in its folder cifar10."""
    train_files: int = Field(default=5, ge=1)
    """Number of training files: data_batch_1.bin and so on."""
    records_per_file: int = Field(default=10_000, ge=1)
    """Records in each file; another number means that the file was cut."""

    def load(self, node: Communicator, seed: int) -> DataSets:
        """As `Source.load`."""
        from hpctrain.data.sources.cifar import load

        return load(self, node, seed)


class ImageFolder(OnDisk, Images):
    """[data] kind = "images": FOLDER/CLASS/anything.jpg; classes are numbered by the alphabet.

    Folders that are hidden or hold no images are no classes. Files are read when they are needed,
    by `workers` processes on each rank, and travel as bytes. Photos are read as they lie in the
    file, not turned by their EXIF mark (as in torchvision). In place of an image that cannot be
    read the next one of its class is taken, and the run says so.
    """

    kind: Literal["images"] = "images"
    """The source."""
    train: str
    """Folder with a folder for each class."""
    test: str = ""
    """The same for the held-out set; by default `test_fraction` of each class is held out."""
    test_fraction: float = Field(default=0.1, gt=0, lt=1)
    """Share of the training folder that is held out where `test` is not given."""
    side: int = Field(default=224, ge=8)
    """Height and width that the model gets."""
    augment: Literal["none", "crop-flip"] = "none"
    """crop-flip: of each training image a random part (8 to 100 % of its area, sides 3:4 to 4:3),
    mirrored at random, afresh each epoch; none: its middle, as in evaluations."""
    mean: list[float] = []
    """Mean of each channel on the scale 0 to 1; by default ImageNet's, as of `std`."""
    workers: int | None = Field(default=None, ge=0, le=256)
    """Processes on each rank that read images, as many batches at a time; 0: the rank reads.
    Default: 2; on a GPU as many as the rank has cores beside its own, up to 16."""
    every_folder: bool = False
    """Take every folder for a class, and hidden files for images, as hpctrain 0.1.0 did; a run that
    it began keeps to that by itself."""

    def read_by(self, processes: int) -> Source:
        return self if self.workers is not None else self.model_copy(update={"workers": processes})

    def load(self, node: Communicator, seed: int) -> DataSets:
        """As `Source.load`."""
        from hpctrain.data.sources.image_folder import load

        return load(self, node, seed)


class ArrayFiles(OnDisk, ItemSource):
    """[data] kind = "arrays": one array of inputs, one of targets; a sample is a row of each.

    FILE.npy, FILE.npz:NAME or FILE.h5:PATH/IN/FILE. Rows are read when they are needed, except of
    .npz, of which each rank holds a copy.
    """

    kind: Literal["arrays"] = "arrays"
    """The source."""
    inputs: str
    """Array (N, ...) of the inputs."""
    targets: str
    """Array (N, ...) of the targets."""
    test_inputs: str = ""
    """The same for the held-out set; by default `test_fraction` of the rows is held out."""
    test_targets: str = ""
    """Beside `test_inputs`."""
    prefetch: int = Field(default=1, ge=0, le=64)
    """Batches that a background thread makes ahead; 0 = none."""

    def opened(self) -> tuple[Callable[..., tuple[Any, Any]], tuple[Any, ...]]:
        """As `ItemSource.opened`."""
        from hpctrain.data.sources.array_files import open_arrays

        names = (self.inputs, self.targets, self.test_inputs, self.test_targets)
        return open_arrays, (self.root, *names)

    def moved(self, places: Mapping[str, str]) -> Source:
        inside = {key: "".join(getattr(self, key).partition(":")[1:]) for key in places}
        return super().moved({key: path + inside[key] for key, path in places.items()})


class NamedColumns(Source):
    """[data] kind = "table": CSV and Parquet, whose columns have names; read by pandas.

    Words become a 0 or 1 for each different one. Columns are scaled to mean 0 and deviation 1 over
    the training rows. The start says what was understood; what could be read in two ways is refused
    with the key that decides.
    """

    kind: Literal["table"] = "table"
    """The source."""
    train: str
    """The file; text also as .gz, .bz2, .xz."""
    test: str = ""
    """Held-out file; by default a part of the training file."""
    test_fraction: float | None = Field(default=None, gt=0, lt=1)
    """Share of the rows that is held out (the same under every seed); by default 0.2 without
    `test`."""
    targets: str | list[str]
    """Column to be predicted, or several columns of numbers."""
    inputs: list[str] = []
    """Columns to predict it from; by default all others that have a name."""
    leave_out: list[str] = []
    """Columns that are no inputs."""
    drop_empty: bool = False
    """Leave out rows with empty cells; false: refuse them."""
    task: Literal["classification", "regression"] | None = None
    """By default classification for words and for up to 20 different whole numbers."""
    options: dict[str, Any] = {}
    """Arguments of pandas.read_csv or pandas.read_parquet, such as { decimal = "," }."""
    standardise: bool = True
    """Scale columns by their mean and deviation; false: the model gets them as they are."""
    mean: list[float] = []
    """Mean of each input; by default that of the training rows."""
    std: list[Annotated[float, Field(gt=0)]] = []
    """Standard deviation of each input, as `mean`."""
    target_mean: list[float] = []
    """Mean of each target of a regression, as `mean`. A prediction is target_mean + target_std *
    output."""
    target_std: list[Annotated[float, Field(gt=0)]] = []
    """Standard deviation of each target of a regression, as `mean`."""
    words: dict[str, list[str]] = {}
    """The words of each column of text, which has a 0 or 1 for each; by default those of the
    training rows. Other words are 0 everywhere."""
    classes: list[str] = []
    """What the outputs of a classification stand for, in their order; by default what the column
    holds."""

    @model_validator(mode="after")
    def _fits(self) -> NamedColumns:
        if self.test and self.test_fraction is not None:
            raise ValueError("give test or test_fraction, not both")
        if (len(self.mean), len(self.target_mean)) != (len(self.std), len(self.target_std)):
            raise ValueError("give mean and std for the same columns")
        return self

    def _has_labels(self) -> bool:
        return self.task != "regression"

    def load(self, node: Communicator, seed: int) -> DataSets:
        """As `Source.load`."""
        from hpctrain.data.sources.tabular import load

        return load(self, node, seed)


class Text(OnDisk):
    """[data] kind = "text": windows of `context` tokens, each predicting the next token."""

    kind: Literal["text"] = "text"
    """The source."""
    train: str
    """Text file, plain or .gz, .bz2, .xz."""
    test: str = ""
    """Held-out text file; by default the last part of the training file."""
    test_fraction: float | None = Field(default=None, gt=0, lt=1)
    """Share of the training file, at its end, that is held out; by default 0.1 without `test`."""
    tokens: Literal["byte", "char", "tokenizer"] = "byte"
    """byte: 256 tokens; char: the distinct characters of the training file (UTF-8), sorted;
    tokenizer: those of `tokenizer`, and the default beside that key."""
    tokenizer: Annotated[str, Field(min_length=1)] | None = None
    """A Hugging Face tokenizer, as the name or folder that AutoTokenizer.from_pretrained takes."""
    context: int = Field(default=64, ge=1)
    """Tokens in a window."""

    @model_validator(mode="before")
    @classmethod
    def _tokens_follow_tokenizer(cls, keys: Any) -> Any:
        named = isinstance(keys, dict) and keys.get("tokenizer") is not None
        return {"tokens": "tokenizer"} | keys if named else keys

    @model_validator(mode="after")
    def _tokenizer_fits(self) -> Text:
        if self.tokenizer and self.tokens != "tokenizer":
            raise ValueError(
                f'tokens = "{self.tokens}" uses no tokenizer: write tokens = "tokenizer", or drop '
                "tokenizer"
            )
        if self.tokens == "tokenizer" and not self.tokenizer:
            raise ValueError(
                'tokens = "tokenizer" needs a name or folder, such as tokenizer = '
                '"distilbert/distilgpt2"'
            )
        return self

    @model_validator(mode="after")
    def _one_held_out_set(self) -> Text:
        if self.test and self.test_fraction is not None:
            raise ValueError("give test or test_fraction, not both")
        return self

    def _has_labels(self) -> bool:
        return False

    def load(self, node: Communicator, seed: int) -> DataSets:
        """As `Source.load`."""
        from hpctrain.data.sources.text import load

        return load(self, node, seed)


class Libsvm(Source):
    """[data] kind = "libsvm": classes or values of feature vectors; any set of labels."""

    kind: Literal["libsvm"] = "libsvm"
    """The source."""
    train: str
    """LIBSVM file, plain or .gz, .bz2, .xz."""
    test: str = ""
    """Held-out file; by default a part of the training file."""
    test_fraction: float | None = Field(default=None, gt=0, lt=1)
    """Share of each class that is held out (the same under every seed); by default 0.2 without
    `test`."""
    task: Literal["classification", "regression"] | None = None
    """What labels are; by default classes, where they are whole numbers or repeat."""
    n_features: int | None = Field(default=None, ge=1)
    """Features of an example; by default the highest index in the files."""
    first_index: Literal[0, 1] = 1
    """Index of the first feature."""

    @model_validator(mode="after")
    def _one_held_out_set(self) -> Libsvm:
        if self.test and self.test_fraction is not None:
            raise ValueError("give test or test_fraction, not both")
        return self

    def _has_labels(self) -> bool:
        return self.task != "regression"

    def load(self, node: Communicator, seed: int) -> DataSets:
        """As `Source.load`."""
        from hpctrain.data.sources.libsvm import load

        return load(self, node, seed)


class Synthetic(Source):
    """[data] kind = "synthetic": nothing is read; `DataSets.truth` holds the teacher."""

    kind: Literal["synthetic"] = "synthetic"
    """The source."""
    task: Literal["linear", "logistic", "mlp"] = "logistic"
    """The teacher."""
    n_train: int = Field(default=8192, ge=1)
    """Training samples."""
    n_test: int = Field(default=2048, ge=1)
    """Held-out samples."""
    features: int = Field(default=32, ge=1)
    """Length of an input."""
    outputs: int = Field(default=2, ge=1)
    """Classes, or for linear the length of a target."""
    noise: float = Field(default=0.1, ge=0)
    """Strength of the noise in the targets."""
    scale: float = Field(default=1.0, gt=0)
    """Factor on the teacher's weights."""
    hidden: int | None = Field(default=None, ge=1)
    """Width of the mlp teacher's hidden layer, by default 64; the other teachers have none."""
    teacher_seed: int = Field(default=0, ge=0, lt=2**32)
    """Of teacher and samples; the run's seed leaves them alone, so that runs can be compared."""

    @model_validator(mode="after")
    def _fits(self) -> Synthetic:
        if self.task != "linear" and self.outputs < 2:
            raise ValueError(f'task = "{self.task}" has at least 2 classes; got outputs = 1')
        if self.task != "mlp" and self.hidden is not None:
            raise ValueError(f'hidden belongs to task = "mlp"; got task = "{self.task}"')
        return self

    def _has_labels(self) -> bool:
        return self.task != "linear"

    def load(self, node: Communicator, seed: int) -> DataSets:
        """As `Source.load`."""
        from hpctrain.data.sources.synthetic import load

        return load(self, node, seed)


class CustomData(ItemSource):
    """[data] kind = "package.module:function": the function makes the data set.

    It is called as `function(**args)` on every rank and returns a map-style
    `torch.utils.data.Dataset`, or a pair (train, test) of them. Items are (input, target) pairs, or
    anything else that a model with a loss of its own takes: dictionaries, lists, more than two
    tensors. Of dictionaries, as Hugging Face's data sets have them, `inputs` and `targets` make
    pairs. What the function draws at random is the same on all ranks and at every start. Large
    data should be memory-mapped by the function: what it holds privately exists once per rank.
    """

    kind: Annotated[str, Field(pattern=PATTERN)]
    """Where the function is: a module that Python can import, a colon, the function's name."""
    args: dict[str, Any] = {}
    """Keyword arguments for the function."""
    inputs: str | list[str] = ""
    """Items that are dictionaries: the field that the model gets. Of several fields with a number
    each it gets a vector; of others a dictionary, for a loss of its own. By default a built-in
    model gets the one field beside a `label`, `labels`, `target` or `targets`."""
    targets: str | list[str] = ""
    """Beside `inputs`: the field to be predicted, or several with a number each."""
    _in_pairs: bool = PrivateAttr(default=False)

    @model_validator(mode="after")
    def _both_named(self) -> CustomData:
        if bool(self.inputs) != bool(self.targets):
            raise ValueError("inputs and targets name fields of the items: give both or neither")
        if self.inputs and self.collate:
            raise ValueError(
                "collate makes pairs of items by itself: drop inputs and targets, or collate"
            )
        return self

    def in_pairs(self) -> Source:
        """As `Source.in_pairs`."""
        source = self.model_copy()
        source._in_pairs = self.collate is None and self.task != "own"
        return source

    def opened(self) -> tuple[Callable[..., tuple[Any, Any]], tuple[Any, ...]]:
        """As `ItemSource.opened`."""
        from hpctrain.data.sources.custom_dataset import call

        return call, (self.kind, self.args, self.inputs, self.targets, self._in_pairs)


DataConfig = Annotated[
    Digits
    | Idx
    | CifarBinary
    | ImageFolder
    | ArrayFiles
    | NamedColumns
    | Text
    | Libsvm
    | Synthetic
    | CustomData,
    Kinds("data"),
]
"""The table [data]."""
