"""The [data] configuration section: one class per `data.kind`, with one field per TOML key.

This module does not import torch. `builders/data.py` chooses the reader in `sources/`, where the
file format is documented.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from textwrap import shorten
from typing import Annotated, Any, Literal

from pydantic import Field, PrivateAttr, model_validator

from hpctrain.config_base import IMPORT_PATH_RE, Table, TaggedConfigUnion
from hpctrain.data.spec import Task

Partition = Literal["iid", "shard", "dirichlet"]
"""Strategy for dividing the training samples among ranks; see `non_iid_partition.py`."""

_ARRAY_KEYS = ("inputs", "targets", "test_inputs", "test_targets")


class Source(Table):
    """Base class of the dataset configurations, the [data] section of the TOML file.

    It says where the data is and how the training samples are divided among the ranks.
    """

    root: str = ""
    """Base folder for relative paths. By default, relative paths are searched in $HPCTRAIN_DATA,
    then in the working directory.
    """
    partition: Partition = "iid"
    """How the samples are divided among the ranks. "iid" shuffles the whole dataset. With "shard"
    or "dirichlet", each rank keeps a fixed subset of the samples.
    """
    alpha: float | None = Field(default=None, gt=0)
    """Concentration parameter of partition = "dirichlet". A small value gives each rank few
    classes, and a large value gives an even mix of classes.
    """
    drop_last: bool = False
    """Skip the samples at the end of an epoch, or of the run, that do not fill a batch. They still
    count toward the run's length and its schedule, so an epoch keeps its size.
    """
    prefetch: int = Field(default=1, ge=0, le=64)
    """Number of batches that a background thread prefetches; 0 = none. A CPU run reads batches of
    up to 64 KiB directly if the data are in memory.
    """
    limit_train: int | None = Field(default=None, ge=1)
    """Use only the first N training samples, for short runs. With kind = "images", some samples of
    each class are kept.
    """
    limit_test: int | None = Field(default=None, ge=1)
    """Use only the first N validation samples."""
    changed_after_step: int | None = Field(default=None, ge=0)
    """Resume from a checkpoint of this step, or an earlier one, although the data have changed
    since. The refusal of such a resume names the step. A later change is refused again.
    """

    @model_validator(mode="after")
    def _check_partition_and_alpha(self) -> Source:
        if self.partition == "dirichlet" and not self._has_class_labels():
            raise ValueError(
                'partition = "dirichlet" needs class labels, and these data have none; use "shard" '
                'or "iid"'
            )
        if self.drop_last and self.partition != "iid":
            raise ValueError(
                f'drop_last needs partition = "iid", because with "{self.partition}" each rank '
                "runs out of samples at another step; drop one of the two"
            )
        needs_alpha = self.partition == "dirichlet"
        has_alpha = self.alpha is not None
        if needs_alpha != has_alpha:
            raise ValueError(
                'partition = "dirichlet" needs alpha, and the others take none; got partition = '
                f'"{self.partition}" and {"no alpha" if self.alpha is None else "an alpha"}'
            )
        return self

    def with_default_workers(self, processes: int) -> Source:
        """Return this dataset config with a default number of data-loading processes. Local.

        `processes` is per rank and applies only if the user has set no number. This base version
        changes nothing.
        """
        return self

    def with_input_target_pairs(self) -> Source:
        """Return this dataset config, adapted to a model that needs (input, target) pairs. Local.

        This base version changes nothing; custom datasets convert their dictionary items.
        """
        return self

    def format_dataset_summary(self) -> str:
        """Return a one-line description of the dataset, such as its kind and file names. Local.

        It is built from the configuration alone, without any file I/O.
        """
        explicit = {"kind"} | self.model_fields_set
        texts = [
            f"{name} = {json.dumps(value, default=str)}"
            for name, value in self
            if name in explicit and isinstance(value, str | dict | list)
        ]
        return shorten(", ".join(texts), 200, placeholder=" ...")

    def _has_class_labels(self) -> bool:
        """Return True if this dataset can have class labels, as a Dirichlet partition needs."""
        return True


class Images(Source):
    """Base configuration of uint8 image datasets: augmentation and normalization."""

    augment: Literal["none", "crop-flip"] = "none"
    """crop-flip: randomly shift each training image by up to 4 pixels and flip it, in each epoch.
    """
    mean: list[float] = []
    """Mean of each channel on the scale 0 to 1; by default that of a pretrained model's image
    processor, or else that of the training images.
    """
    std: list[Annotated[float, Field(gt=0)]] = []
    """Standard deviation of each channel on the scale 0 to 1; the default comes from the same
    source as the default of `mean`.
    """

    @model_validator(mode="after")
    def _check_mean_std(self) -> Images:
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
    """Base configuration of datasets that are read from disk throughout training."""

    stage: str = ""
    """Node-local folder, such as "$TMPDIR", to which the files are copied before training.
    Up-to-date files are not copied again, and files removed from the source are deleted from the
    copy. The copy is readable only by your user.
    """
    _inspection: dict[str, Any] | None = PrivateAttr(default=None)

    @property
    def inspection(self) -> dict[str, Any]:
        """What rank 0 has found in the files; it is empty until they are inspected."""
        return self._inspection or {}

    def with_inspection(self, inspection: dict[str, Any]) -> OnDisk:
        """Return a copy that holds the result of the files' inspection. Local."""
        source = self.model_copy()
        source._inspection = inspection
        return source

    def with_data_file_paths(self, paths: Mapping[str, str]) -> Source:
        """Return a copy of this dataset config that points to other data files. Local.

        `paths` maps a config key, such as "train", to its new path. It is used after the files have
        been copied to a node-local disk.
        """
        return self.model_copy(update=dict(paths))


class ItemSource(Source):
    """Base configuration of datasets that are indexed like a `torch.utils.data.Dataset`.

    Their items are read one by one and collated into batches.
    """

    kind: str
    workers: int = Field(default=0, ge=0, le=256)
    """Number of data-loading processes per rank, each reading one batch at a time. With 0, the
    rank's main process reads the data. With workers, the global RNGs are seeded for each item from
    the seed, epoch and item index.
    """
    prefetch: int = Field(default=0, ge=0, le=64)
    """Number of batches that a background thread prefetches; 0 = none. Keep 0 if items use the
    global RNGs: a background thread would make the items irreproducible. With workers, at least two
    batches per worker are prefetched.
    """
    collate: Annotated[str, Field(pattern=IMPORT_PATH_RE)] | None = None
    """Function that turns a list of items into a batch, like a DataLoader's `collate_fn`, for
    example to pad sequences. By default items are stacked. A batch other than tensors with one row
    per item is collated for each micro-batch, and needs a model with `per_sample_loss`.
    """
    task: Task | None = None
    """The learning task, which determines the loss. The default is "regression" for float targets,
    "classification" for single integers and label maps, and "language" for rows of integers. If the
    items are not pairs of tensors, the default is "own", which means that the model computes its
    own loss. Classification also accepts float labels such as 1.0, and one-hot rows. The loss is
    the cross-entropy in nats (per token for language). For regression, the loss is half the sum of
    squared errors of a sample, and evaluations also report `rmse`.
    """
    ignore_index: int | None = None
    """A class or token that the loss ignores, such as -100 for padding. The loss is averaged over
    the remaining targets of all ranks.
    """
    n_outputs: int | None = Field(default=None, ge=1)
    """Number of classes, vocabulary size or target length. The default comes from the dataset's
    `classes`, or else is the largest label in the dataset's `targets` plus 1. For regression, the
    default is the length of a target.
    """
    test_fraction: float = Field(default=0.2, gt=0, lt=1)
    """Fraction held out for validation if the function returns one dataset; the split is the same
    for every seed.
    """
    split_in_memory: bool = False
    """Split by a permutation in memory even above ten million samples. That takes 17 bytes per
    sample on every rank, and holds out other samples. A resumed run keeps true.
    """
    _is_for_built_in_model: bool = PrivateAttr(default=False)

    @property
    def is_for_built_in_model(self) -> bool:
        """True if this config is a result of `with_input_target_pairs`."""
        return self._is_for_built_in_model

    def with_input_target_pairs(self) -> Source:
        """Return a copy of this config whose items suit a built-in model. Local.

        Dictionaries become (input, target) pairs, and integer measurements become floats.
        """
        source = self.model_copy()
        source._is_for_built_in_model = True
        return source


class Digits(Source):
    """[data] kind = "digits": bundled 8x8 handwritten digits, scaled to 0 to 1; no download."""

    kind: Literal["digits"] = "digits"
    """The dataset type."""
    test_fraction: float = Field(default=0.2, gt=0, lt=1)
    """Fraction of each class held out for validation; the split is the same for every seed."""


class Idx(Images):
    """[data] kind = "idx": MNIST-style images and labels in four IDX files.

    Each file may also be compressed as .gz, .bz2 or .xz.
    """

    kind: Literal["idx"] = "idx"
    """The dataset type."""
    folder: str = "mnist"
    """Folder of the files, relative to `root`."""
    train_images: str = "train-images-idx3-ubyte"
    """File of the training images: (n, height, width) or (n, channels, height, width) uint8."""
    train_labels: str = "train-labels-idx1-ubyte"
    """File of the training labels: (n,) uint8."""
    test_images: str = "t10k-images-idx3-ubyte"
    """File of the validation images."""
    test_labels: str = "t10k-labels-idx1-ubyte"
    """File of the validation labels."""
    classes: int = Field(default=10, ge=2, le=256)
    """Number of classes; labels are 0 to classes - 1."""


class CifarBinary(Images):
    """[data] kind = "cifar-binary": CIFAR-10 as five training files and one validation file."""

    kind: Literal["cifar-binary"] = "cifar-binary"
    """The dataset type."""
    path: str = ""
    """Folder of the .bin files, or the archive (.tar, .tar.gz, .tar.bz2, .tar.xz); by default the
    official names, in the root or in its folder cifar10."""
    train_files: int = Field(default=5, ge=1)
    """Number of training files: data_batch_1.bin and so on."""
    records_per_file: int = Field(default=10_000, ge=1)
    """Expected number of records per file; a file with another number is rejected as truncated."""


class ImageFolder(OnDisk, Images):
    """[data] kind = "images": image files in one folder per class, FOLDER/CLASS/anything.jpg.

    Classes are numbered alphabetically; hidden folders and folders without images are skipped.
    Files are decoded on demand by `workers` processes per rank and transferred as uint8. An
    unreadable training image is replaced by the next one of its class, with a warning. An
    unreadable validation image is left out, and counted in the metric `unreadable_images`.
    """

    kind: Literal["images"] = "images"
    """The dataset type."""
    train: str
    """Training folder, with one subfolder per class."""
    test: str = ""
    """Validation folder with the same layout; by default `test_fraction` of each class is used."""
    test_fraction: float = Field(default=0.1, gt=0, lt=1)
    """Fraction of the training folder held out for validation if `test` is not given."""
    side: int = Field(default=224, ge=8)
    """Height and width in pixels to which images are resized. A pretrained model that is built for
    one size, such as ViT, has that of its image processor by default.
    """
    augment: Literal["none", "crop-flip"] = "none"
    """crop-flip: random resized crop (8 to 100 % of the area, aspect ratio 3:4 to 4:3) and random
    flip of each training image, in each epoch; none: center crop, as in evaluation.
    """
    mean: list[float] = []
    """Mean of each channel on the scale 0 to 1; `mean` and `std` default to those of a pretrained
    model's image processor, or else to ImageNet's.
    """
    workers: int | None = Field(default=None, ge=0, le=256)
    """Number of image-decoding processes per rank, each reading one batch at a time. With 0, the
    rank's main process reads the data. Default: 2; on a GPU, one per spare core of the rank, up to
    16.
    """
    exif_orientation: bool = True
    """Turn each photo upright as its EXIF orientation says. With false, photos are read as in
    torchvision's ImageFolder. A resumed run keeps false.
    """
    every_folder: bool = False
    """Treat every folder as a class and include hidden image files. A resumed run keeps true."""

    def with_default_workers(self, processes: int) -> Source:
        return self if self.workers is not None else self.model_copy(update={"workers": processes})


class ArrayFiles(OnDisk, ItemSource):
    """[data] kind = "arrays": an input array and a target array, with one row per sample.

    Give FILE.npy, or FILE:NAME for .npz, HDF5, NetCDF and Zarr. FILE may be a pattern such as
    year*.nc, whose files are joined in natural order. Rows are read on demand, except from .npz,
    which each rank loads into memory.
    """

    kind: Literal["arrays"] = "arrays"
    """The dataset type."""
    inputs: str | list[str]
    """Array (N, ...) of the inputs. A list of arrays, even of one, gives floats with a channel
    axis.
    """
    targets: str | list[str]
    """Array (N, ...) of the targets, or a list of arrays as for `inputs`."""
    test_inputs: str | list[str] = ""
    """Array of the validation inputs; by default `test_fraction` of the rows is held out."""
    test_targets: str | list[str] = ""
    """Array of the validation targets; required with `test_inputs`."""
    prefetch: int = Field(default=1, ge=0, le=64)
    """Number of batches that a background thread prefetches; 0 = none."""
    lead: int = Field(default=0, ge=0)
    """Number of rows by which a target lies ahead of its input, for forecasts. Rows are then sorted
    by time, no pair spans a hole, and the last pairs are held out for validation.
    """
    history: int = Field(default=1, ge=1)
    """Number of consecutive rows in a forecast's input. They become channels, the oldest first."""
    predict_change: bool = False
    """Train a forecast on the change since its last input row, scaled by the spread of these
    changes. Errors and predictions stay in the original units. It needs `standardize`, and each
    target must be one of the inputs.
    """
    channels_last: bool | Literal["inputs", "targets"] = False
    """Move the channels from the last axis to the first. True moves them in the inputs and the
    targets, except in class labels and in arrays that have fewer axes than the others.
    """
    standardize: bool = False
    """Scale each channel of the inputs and of regression targets to mean 0 and standard deviation
    1. The statistics come from a sample of the training rows.
    """
    mean: list[float] = []
    """Mean of each input channel, which also fills its gaps; by default measured."""
    std: list[Annotated[float, Field(gt=0)]] = []
    """Standard deviation of each input channel, for `standardize`; by default measured."""
    target_mean: list[float] = []
    """Mean of each target channel, for `standardize`; by default measured."""
    target_std: list[Annotated[float, Field(gt=0)]] = []
    """Standard deviation of each target channel, for `standardize`; by default measured."""
    decode: bool = True
    """Apply the attributes scale_factor, add_offset, _Unsigned, _FillValue and missing_value. If
    false, the stored numbers are used. A resumed run keeps false.
    """
    align: bool = True
    """Match files by their axes, coordinates and times, and take values outside a valid range and
    NetCDF's default fill value for gaps. A new run on other times or grids is refused. If false,
    files are joined and paired as they are stored. A resumed run keeps false.
    """
    _levels_are_channels: bool = PrivateAttr(default=False)
    _trained_fields: dict[str, Any] | None = PrivateAttr(default=None)

    @model_validator(mode="after")
    def _check_arrays_and_statistics(self) -> ArrayFiles:
        if not self.inputs or not self.targets:
            raise ValueError('inputs and targets must each name an array, such as "data.h5:x"')
        if not self.standardize and (self.std or self.target_mean or self.target_std):
            raise ValueError("std, target_mean and target_std need standardize = true")
        return self

    @model_validator(mode="after")
    def _check_forecast(self) -> ArrayFiles:
        if not self.lead and (self.history > 1 or self.predict_change):
            raise ValueError("history and predict_change need a forecast; set lead, or remove them")
        if not self.predict_change:
            return self
        if not self.standardize or self.collate:
            raise ValueError("predict_change needs standardize = true, and no collate function")
        inputs = [self.inputs] if isinstance(self.inputs, str) else self.inputs
        targets = [self.targets] if isinstance(self.targets, str) else self.targets
        for target in targets:
            if target not in inputs:
                raise ValueError(
                    f'predict_change needs the last value of the target "{target}"; add it to '
                    "inputs, or remove predict_change"
                )
        return self

    @property
    def levels_are_channels(self) -> bool:
        """True if the model takes only two axes of space, so that a list's others are channels."""
        return self._levels_are_channels

    @property
    def trained_fields(self) -> dict[str, Any]:
        """The `DataSets.fields` that the run has stored, to which these files are fitted."""
        return self._trained_fields or {}

    @property
    def is_for_stored_run(self) -> bool:
        """True if a model was already trained on these arrays, so that their pairing is settled."""
        return self._trained_fields is not None

    def for_model(self, kind: str, trained_fields: dict[str, Any] | None = None) -> ArrayFiles:
        """Return a copy for a `model.kind`, and for the grid on which it was trained. Local."""
        source = self.model_copy()
        source._levels_are_channels = kind == "unet"
        source._trained_fields = trained_fields
        return source

    def list_arrays(self) -> dict[str, str]:
        """Return the name of each array by its key, such as "targets" or "inputs[1]". Local."""
        arrays = {}
        for key in _ARRAY_KEYS:
            names = getattr(self, key)
            if isinstance(names, list):
                arrays.update({f"{key}[{index}]": name for index, name in enumerate(names)})
            elif names:
                arrays[key] = names
        return arrays

    def with_data_file_paths(self, paths: Mapping[str, str]) -> Source:
        def relocate(key: str, name: str) -> str:
            file, colon, variable = name.partition(":")
            return paths.get(key, file) + colon + variable

        arrays: dict[str, Any] = {}
        for key in _ARRAY_KEYS:
            names = getattr(self, key)
            if isinstance(names, list):
                arrays[key] = [relocate(f"{key}[{n}]", name) for n, name in enumerate(names)]
            else:
                arrays[key] = relocate(key, names)
        return self.model_copy(update=arrays)


class NamedColumns(Source):
    """[data] kind = "table": a CSV, JSONL or Parquet table with named columns, read by pandas.

    Text columns are one-hot encoded. Columns are standardized to mean 0 and standard deviation 1
    over the training rows. The run prints how it interpreted the table; an ambiguous table is
    rejected with the key that resolves it.
    """

    kind: Literal["table"] = "table"
    """The dataset type."""
    train: str | Annotated[list[str], Field(min_length=1)]
    """Training file, folder or pattern, or a list of them. CSV and JSONL may be .gz, .bz2, .xz."""
    test: str | list[str] = ""
    """Validation rows, as for `train`; by default a part of the training rows is held out."""
    test_fraction: float | None = Field(default=None, gt=0, lt=1)
    """Fraction of the rows held out for validation (the same for every seed); by default 0.2
    without `test`.
    """
    targets: str | list[str]
    """Column to be predicted, or several columns of numbers."""
    inputs: list[str] = []
    """Feature columns; by default all other named columns."""
    leave_out: list[str] = []
    """Columns to exclude from the features."""
    drop_empty: bool = False
    """Drop rows with empty cells. If false, such rows are an error."""
    task: Literal["classification", "regression"] | None = None
    """The learning task. The default is "classification" if the target column holds text or up to
    20 distinct integers.
    """
    options: dict[str, Any] = {}
    """Arguments of pandas.read_csv or pandas.read_parquet, such as { decimal = "," }."""
    standardise: bool = True
    """Standardize columns by their mean and standard deviation. If false, the raw values are used.
    """
    mean: list[float] = []
    """Mean of each input; by default that of the training rows."""
    std: list[Annotated[float, Field(gt=0)]] = []
    """Standard deviation of each input; by default that of the training rows."""
    target_mean: list[float] = []
    """Mean of each regression target; by default that of the training rows. A prediction is
    target_mean + target_std * output.
    """
    target_std: list[Annotated[float, Field(gt=0)]] = []
    """Standard deviation of each regression target; by default that of the training rows."""
    words: dict[str, list[str]] = {}
    """Categories of each text column, for one-hot encoding; by default those in the training rows.
    Also list a column of codes such as 01 here. Other values are encoded as all zeros.
    """
    classes: list[str] = []
    """Class names in the order of the model's outputs; by default the target column's values."""
    codes_as_numbers: bool = False
    """Read categories and classes such as 01 as numbers, and name them 1, so that 01 and 1 are
    the same. A resumed run keeps true.
    """

    @model_validator(mode="after")
    def _check_split_and_mean_std(self) -> NamedColumns:
        if self.test and self.test_fraction is not None:
            raise ValueError("give test or test_fraction, not both")
        if len(self.mean) != len(self.std) or len(self.target_mean) != len(self.target_std):
            raise ValueError(
                "give mean and std for the same columns: the two lists must be equally long, and "
                "so must target_mean and target_std"
            )
        return self

    def _has_class_labels(self) -> bool:
        return self.task != "regression"


class TextTable(Source):
    """[data] kind = "text_table": a CSV, JSONL or Parquet table of texts, for a Hugging Face model.

    Its columns define the job. `inputs` and `targets` are classification or regression. `prompt`
    and `answer` are instruction tuning for a decoder, and text to text for an encoder-decoder
    model. `messages` is instruction tuning on whole conversations.
    """

    kind: Literal["text_table"] = "text_table"
    """The dataset type."""
    train: str | Annotated[list[str], Field(min_length=1)]
    """Training files as for kind = "table", or a "module:function" that returns the rows."""
    test: str | list[str] = ""
    """Validation rows, as for `train`; by default a part of the training rows is held out."""
    test_fraction: float | None = Field(default=None, gt=0, lt=1)
    """Fraction of the rows held out for validation (the same for every seed); by default 0.2
    without `test`.
    """
    inputs: str | list[str] = []
    """Column of the text, or two columns for a pair of texts."""
    targets: str | list[str] = []
    """Column of the labels or numbers to be predicted, or several columns of numbers."""
    prompt: str | list[str] = ""
    """Column of the prompts, or several columns whose filled cells are joined by an empty line."""
    answer: str = ""
    """Column of the answers, on which the loss is computed."""
    messages: str = ""
    """Column of conversations, each a list of objects with a `role` and a `content`, or with
    ShareGPT's `from` and `value`. The loss is computed on the turns of the assistant.
    """
    system: str = ""
    """Column of system prompts, for conversations that do not begin with one. It may have gaps."""
    system_prompt: str = ""
    """Text of the system prompt, for rows that have no other."""
    max_tokens: int | None = Field(default=None, ge=1)
    """Number of tokens to which longer rows are cut; by default the model's limit."""
    tokenizer: Annotated[str, Field(min_length=1)] | None = None
    """A tokenizer, as the name or folder that AutoTokenizer.from_pretrained takes; by default the
    model's.
    """
    drop_empty: bool = False
    """Drop rows with empty cells. If false, such rows are an error."""
    task: Literal["classification", "regression"] | None = None
    """The learning task for `targets`. The default is "classification" if the column holds text or
    up to 20 distinct integers.
    """
    classes: list[str] = []
    """Class names in the order of the model's outputs; by default the target column's values."""
    options: dict[str, Any] = {}
    """Arguments of pandas.read_csv or pandas.read_parquet, such as { encoding = "cp1252" }."""

    @property
    def prompt_columns(self) -> list[str]:
        """The columns of `prompt`."""
        return _as_list(self.prompt)

    @property
    def input_columns(self) -> list[str]:
        """The columns that the model needs for a prediction."""
        return _as_list(self.system) + _as_list(self.inputs or self.prompt or self.messages)

    @property
    def text_columns(self) -> list[str]:
        """The columns that training tokenizes."""
        return self.input_columns + _as_list(self.answer)

    @property
    def target_columns(self) -> list[str]:
        """The columns of `targets`."""
        return _as_list(self.targets)

    @model_validator(mode="after")
    def _check_columns(self) -> TextTable:
        given = [
            k for k in ("inputs", "targets", "prompt", "answer", "messages") if getattr(self, k)
        ]
        if given not in (["inputs", "targets"], ["prompt", "answer"], ["messages"]):
            raise ValueError(
                "name the columns in inputs and targets, or in prompt and answer, or in messages; "
                f"got {' and '.join(given) or 'none of these keys'}"
            )
        if self.inputs and (self.system or self.system_prompt):
            raise ValueError("system and system_prompt apply only to conversations; remove them")
        if self.inputs and len(self.input_columns) > 2:
            raise ValueError("inputs takes one column, or two for a pair of texts; join the others")
        columns = self.text_columns + self.target_columns
        if len(set(columns)) < len(columns):
            raise ValueError(f"name each column only once; got {', '.join(columns)}")
        if (self.task or self.classes) and not self.targets:
            raise ValueError("task and classes apply only to targets; remove them")
        if self.classes and self.task == "regression":
            raise ValueError('task = "regression" has no classes; remove one of the two keys')
        if self.test and self.test_fraction is not None:
            raise ValueError("give test or test_fraction, not both")
        return self

    def _has_class_labels(self) -> bool:
        return bool(self.targets) and self.task != "regression"


def _as_list(names: str | list[str]) -> list[str]:
    return [names] if names and isinstance(names, str) else [*names]


class Text(OnDisk):
    """[data] kind = "text": next-token prediction on windows of `context` tokens of a text."""

    kind: Literal["text"] = "text"
    """The dataset type."""
    train: str
    """Text file, plain or .gz, .bz2, .xz; or token ids, as a file or a pattern of shards."""
    test: str = ""
    """Validation text file; by default the last part of the training file."""
    test_fraction: float | None = Field(default=None, gt=0, lt=1)
    """Fraction at the end of the training file held out for validation; by default 0.1 without
    `test`.
    """
    tokens: Literal["byte", "char", "tokenizer", "uint16", "uint32"] = "byte"
    """The vocabulary. "byte" has 256 tokens. "char" has the sorted distinct characters of the
    training file (UTF-8, -16 or -32). "tokenizer" uses the vocabulary of the key `tokenizer`, and
    is the default if that key is set. With "uint16" or "uint32", the files hold token ids of that
    type, raw or as .npy, and are memory-mapped.
    """
    vocabulary_size: int | None = Field(default=None, ge=2)
    """The number of distinct tokens, for files of token ids. `tokenizer` can give it instead."""
    tokenizer: Annotated[str, Field(min_length=1)] | None = None
    """A Hugging Face tokenizer, as the name or folder that AutoTokenizer.from_pretrained takes."""
    context: int = Field(default=64, ge=1)
    """Sequence length, in tokens."""

    @property
    def has_token_ids(self) -> bool:
        """True if the files hold token ids instead of text."""
        return self.tokens in ("uint16", "uint32")

    def describe_missing_tokenizer(self, name: str) -> str:
        """Return the error text for the pretrained model `name` without its tokenizer. Local."""
        return (
            "a pretrained model needs the tokens of its tokenizer, not data.tokens = "
            f'"{self.tokens}": in [data], write tokenizer = "{name}" and leave out tokens'
        )

    @model_validator(mode="before")
    @classmethod
    def _default_tokens_to_tokenizer(cls, keys: Any) -> Any:
        has_tokenizer = isinstance(keys, dict) and keys.get("tokenizer") is not None
        return {"tokens": "tokenizer"} | keys if has_tokenizer else keys

    @model_validator(mode="after")
    def _check_tokenizer(self) -> Text:
        if self.has_token_ids:
            has_size = self.vocabulary_size is not None
            has_tokenizer = self.tokenizer is not None
            if has_size == has_tokenizer:  # both or neither
                raise ValueError(
                    f'tokens = "{self.tokens}" needs either vocabulary_size, such as 50257, or the '
                    "tokenizer that made the ids, but not both"
                )
            return self
        if self.vocabulary_size is not None:
            raise ValueError(
                f'tokens = "{self.tokens}" has its own vocabulary: drop vocabulary_size, or write '
                'tokens = "uint16" or "uint32" for a file of token ids'
            )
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
    def _check_validation_split(self) -> Text:
        if self.test and self.test_fraction is not None:
            raise ValueError("give test or test_fraction, not both")
        return self

    def _has_class_labels(self) -> bool:
        return False


class Libsvm(Source):
    """[data] kind = "libsvm": sparse feature vectors with class labels or regression targets."""

    kind: Literal["libsvm"] = "libsvm"
    """The dataset type."""
    train: str
    """LIBSVM file, plain or .gz, .bz2, .xz."""
    test: str = ""
    """Validation file; by default a part of the training file is held out."""
    test_fraction: float | None = Field(default=None, gt=0, lt=1)
    """Fraction of each class held out for validation (the same for every seed); by default 0.2
    without `test`.
    """
    task: Literal["classification", "regression"] | None = None
    """The learning task. The default is "classification" if the labels are integers or contain
    repeated values.
    """
    n_features: int | None = Field(default=None, ge=1)
    """Number of features; by default the highest index in the files."""
    first_index: Literal[0, 1] = 1
    """Index of the first feature."""

    @model_validator(mode="after")
    def _check_validation_split(self) -> Libsvm:
        if self.test and self.test_fraction is not None:
            raise ValueError("give test or test_fraction, not both")
        return self

    def _has_class_labels(self) -> bool:
        return self.task != "regression"


class Synthetic(Source):
    """[data] kind = "synthetic": random inputs labeled by a random teacher model.

    No file is read. `DataSets.truth` holds the teacher's parameters.
    """

    kind: Literal["synthetic"] = "synthetic"
    """The dataset type."""
    task: Literal["linear", "logistic", "mlp"] = "logistic"
    """Type of the teacher model that generates the targets."""
    n_train: int = Field(default=8192, ge=1)
    """Number of training samples."""
    n_test: int = Field(default=2048, ge=1)
    """Number of validation samples."""
    features: int = Field(default=32, ge=1)
    """Number of input features."""
    outputs: int = Field(default=2, ge=1)
    """Number of classes, or the target length for the linear task."""
    noise: float = Field(default=0.1, ge=0)
    """Strength of the noise in the targets."""
    scale: float = Field(default=1.0, gt=0)
    """Factor on the teacher's weights."""
    hidden: int | None = Field(default=None, ge=1)
    """Width of the mlp teacher's hidden layer, by default 64; the other teachers have none."""
    teacher_seed: int = Field(default=0, ge=0, lt=2**32)
    """Seed of the teacher and the samples. The run's seed does not affect them, so runs are
    comparable.
    """

    @model_validator(mode="after")
    def _check_task_options(self) -> Synthetic:
        if self.task != "linear" and self.outputs < 2:
            raise ValueError(f'task = "{self.task}" needs at least 2 classes; got outputs = 1')
        if self.task != "mlp" and self.hidden is not None:
            raise ValueError(f'hidden applies only to task = "mlp"; got task = "{self.task}"')
        return self

    def _has_class_labels(self) -> bool:
        return self.task != "linear"


class CustomData(ItemSource):
    """[data] kind = "package.module:function": a dataset created by a user-defined function.

    It is called as `function(**args)` on every rank and returns a map-style
    `torch.utils.data.Dataset`, or a pair (train, test) of them. Items are (input, target) pairs, or
    anything else that a model with its own loss accepts: dictionaries, lists, more than two
    tensors. For dictionary items, as in Hugging Face datasets, `inputs` and `targets` select the
    pair. The function sees the same RNG state on all ranks and at every launch. It should
    memory-map large data: anything it loads into memory exists once per rank.
    """

    kind: Annotated[str, Field(pattern=IMPORT_PATH_RE)]
    """The function, as an importable module, a colon and the function's name."""
    args: dict[str, Any] = {}
    """Keyword arguments for the function."""
    inputs: str | list[str] = ""
    """The field of dictionary items that the model receives. Several scalar fields become a vector;
    several other fields become a dictionary, for a model with its own loss. By default a built-in
    model receives the only field other than `label`, `labels`, `target` or `targets`.
    """
    targets: str | list[str] = ""
    """Required with `inputs`: the field to predict, or several scalar fields."""

    @model_validator(mode="after")
    def _check_input_target_fields(self) -> CustomData:
        if bool(self.inputs) != bool(self.targets):
            raise ValueError("inputs and targets name fields of the items: give both or neither")
        if self.inputs and self.collate:
            raise ValueError(
                "a collate function selects the fields of the items itself: drop inputs and "
                "targets, or collate"
            )
        return self


_FileSource = (
    Idx | CifarBinary | ImageFolder | ArrayFiles | NamedColumns | TextTable | Text | Libsvm
)
DataConfig = Annotated[Digits | _FileSource | Synthetic | CustomData, TaggedConfigUnion("data")]
"""The [data] section: the union of all dataset configurations, selected by `kind`."""
