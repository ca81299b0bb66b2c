"""Configuration classes of the [model] section: one class per `kind`, whose fields are its keys.

Importing this module does not load torch. `builders/models.py` creates the model, and each model's
module documents it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, model_validator

from hpctrain.config_base import IMPORT_PATH_RE, Table, TaggedConfigUnion
from hpctrain.data.config import Source, Text, TextTable
from hpctrain.errors import ConfigError

if TYPE_CHECKING:
    from hpctrain.data.spec import Spec


class ModelKeys(Table):
    """Base class of all model configurations, the [model] section of the TOML file."""

    start: str = ""
    """Initial weights (warm start): a safetensors file, such as the model.safetensors of a
    finished run, or a file written by torch.save(model.state_dict(), FILE).
    """

    def check_data_config(self, data: Source) -> None:
        """Check that the [data] section suits this model, before any data are loaded.

        Raises:
            ValueError: It does not.
        """
        if isinstance(data, TextTable):
            raise ValueError(
                'data.kind = "text_table" needs a Hugging Face model; in [model], write a line '
                'such as kind = "transformers:AutoModelForSequenceClassification.from_pretrained"'
            )


class ModelTable(ModelKeys):
    """Base class of the configurations of the built-in models, such as the MLP, CNN and GPT.

    Each subclass declares which datasets its model supports.
    """

    @classmethod
    def supports_data(cls, spec: Spec) -> bool:
        """Return True if this model can be trained on the dataset that `spec` describes.

        By default that means classification or regression on float vectors or images.
        """
        supported = spec.task in ("classification", "regression") and not spec.many_labels
        return supported and spec.input_dtype == "float32"

    def require_fit(self, spec: Spec) -> None:
        """Check that this model can be trained on the dataset that `spec` describes.

        Raises:
            ConfigError: It does not. The message lists the built-in models that do.
        """
        if self.supports_data(spec):
            return
        if spec.form:
            raise ConfigError(
                f'model.kind = "{type(self).model_fields["kind"].default}" takes (input, target) '
                f"pairs of tensors, and items are {spec.form}. A custom model takes them as "
                'they are: model.kind = "package.module:function"'
            )
        models = ModelTable.__subclasses__()
        kinds = sorted(m.model_fields["kind"].default for m in models if m.supports_data(spec))
        shape = "x".join(str(n) for n in spec.input_shape)
        raise ConfigError(
            f'model.kind = "{type(self).model_fields["kind"].default}" does not fit the data: the '
            f"task is {spec.task}, one sample is {spec.input_dtype} {shape}. Models that fit: "
            f"{', '.join(kinds) or 'none built in'}; "
            f'or write your own, model.kind = "package.module:function".{self._hint(spec)}'
        )

    def _hint(self, spec: Spec) -> str:
        """Return model-specific advice to append to the error message of `require_fit`."""
        return ""


class Logistic(ModelTable):
    """[model] kind = "logistic": one linear layer on the flattened inputs."""

    kind: Literal["logistic"] = "logistic"
    """Selects logistic, softmax or linear regression."""
    bias: bool = True
    """Add a bias (intercept) term."""


class Mlp(ModelTable):
    """[model] kind = "mlp": linear layers with an activation between them."""

    kind: Literal["mlp"] = "mlp"
    """Selects the multi-layer perceptron."""
    widths: list[Annotated[int, Field(ge=1)]] = Field(default=[128], min_length=1)
    """Width of each hidden layer, first to last."""
    activation: Literal["relu", "tanh", "gelu"] = "relu"
    """Activation function after each hidden layer."""
    dropout: float = Field(default=0.0, ge=0.0, lt=1.0)
    """Dropout probability after each hidden layer."""


class Cnn(ModelTable):
    """[model] kind = "cnn": convolution blocks and two dense layers."""

    kind: Literal["cnn"] = "cnn"
    """Selects the small convolutional network."""
    channels: list[Annotated[int, Field(ge=1)]] = Field(default=[16, 32], min_length=1)
    """Channels of each block; each block halves height and width."""
    hidden: int = Field(default=64, ge=1)
    """Width of the dense layer."""
    dropout: float = Field(default=0.0, ge=0.0, lt=1.0)
    """Dropout probability after the dense layer."""

    @classmethod
    def supports_data(cls, spec: Spec) -> bool:
        """Return True if a CNN suits the dataset: float images (channels, height, width)."""
        return super().supports_data(spec) and len(spec.input_shape) == 3


class Resnet20(ModelTable):
    """[model] kind = "resnet20": a ResNet with 20 layers, for images of about 32x32 pixels."""

    kind: Literal["resnet20"] = "resnet20"
    """Selects ResNet-20."""
    norm: Literal["group", "batch"] = "group"
    """Normalization layer: "group" (results do not depend on the number of ranks) or "batch" (as
    in the paper; statistics are computed per rank).
    """

    @classmethod
    def supports_data(cls, spec: Spec) -> bool:
        """Return True if ResNet-20 suits the data: float images (channels, height, width)."""
        return super().supports_data(spec) and len(spec.input_shape) == 3


class Unet(ModelTable):
    """[model] kind = "unet": a U-Net that predicts values or a class for each point of a grid."""

    kind: Literal["unet"] = "unet"
    """Selects the U-Net."""
    channels: list[Annotated[int, Field(ge=1)]] = Field(default=[16, 32, 64], min_length=1)
    """Channels of each level; each level after the first halves height and width."""

    @classmethod
    def supports_data(cls, spec: Spec) -> bool:
        """Return True for float fields whose targets have the same height and width."""
        inputs = spec.input_shape
        targets = spec.target_shape
        return (
            (spec.task == "regression" or spec.many_labels)
            and spec.input_dtype == "float32"
            and len(inputs) in (2, 3)
            and len(targets) in (2, 3)
            and inputs[-2:] == targets[-2:]
        )

    def _hint(self, spec: Spec) -> str:
        hint = (
            " The U-Net needs inputs and targets of shape (channels, height, width) or (height, "
            "width), on the same grid."
        )
        inputs = spec.input_shape
        targets = spec.target_shape
        if targets:
            hint += f" The targets have shape {targets}."
        # The grid is the first two axes if the channels come last, and else the last two.
        common_grids = {inputs[:2], inputs[-2:]} & {targets[:2], targets[-2:]}
        if len(targets) > 1 and common_grids:
            hint += " If the channels are on the last axis, set data.channels_last."
        return hint


class Gpt(ModelTable):
    """[model] kind = "gpt": a decoder-only transformer, sized for the data's vocabulary."""

    kind: Literal["gpt"] = "gpt"
    """Selects the GPT-style language model."""
    n_layer: int = Field(default=4, ge=1)
    """Number of layers."""
    n_head: int = Field(default=4, ge=1)
    """Attention heads per layer; divides `d_model`."""
    d_model: int = Field(default=128, ge=1)
    """Width of the residual stream."""
    dropout: float = Field(default=0.0, ge=0.0, lt=1.0)
    """Dropout probability on the embeddings and on the output of each residual branch."""

    @model_validator(mode="after")
    def _check_heads_divide_width(self) -> Gpt:
        """Check that `d_model` is a multiple of `n_head`."""
        if self.d_model % self.n_head:
            raise ValueError(
                f"d_model = {self.d_model} is not a multiple of n_head = {self.n_head}"
            )
        return self

    @classmethod
    def supports_data(cls, spec: Spec) -> bool:
        """Return True if GPT suits the dataset: language modeling on token sequences."""
        return spec.task == "language"


class CustomModel(ModelKeys):
    """[model] kind = "package.module:function": a user-defined function builds the model.

    It is called as `function(spec, **args)` and returns an `nn.Module` that maps a batch of inputs
    to outputs of shape (B, n_outputs), for language (B, context, n_outputs). A module with a
    method `per_sample_loss(inputs, targets)` decides its own loss (see `models/loss.py`). A
    method named `from_pretrained`, as in "transformers:AutoModelForCausalLM.from_pretrained", is
    called with `args` alone. So is a class or function that has no parameter for `spec`, such as
    "neuralop.models:FNO". For "transformers:AutoModelForCausalLM.from_config", `args` are the keys
    of a config.json, and `vocab_size` is by default that of the data.
    """

    kind: Annotated[str, Field(pattern=IMPORT_PATH_RE)]
    """Import path of the function: an importable module, a colon, and the function's name."""
    args: dict[str, Any] = {}
    """Keyword arguments for the function."""

    @property
    def uses_from_pretrained(self) -> bool:
        """True if the model is loaded by a `from_pretrained` method, as in Hugging Face.

        Such a method is called without `spec`, the description of the dataset.
        """
        return self.kind.endswith(".from_pretrained")

    def check_data_config(self, data: Source) -> None:
        """Check that text for a pretrained model is tokenized by a named tokenizer.

        Failing here avoids downloading the model. A model that a user's function builds is checked
        after it is built.
        """
        if self.uses_from_pretrained and isinstance(data, Text) and not data.tokenizer:
            name = self.args.get("pretrained_model_name_or_path", "NAME")
            raise ValueError(data.describe_missing_tokenizer(name))
        is_named = "pretrained_model_name_or_path" in self.args
        if isinstance(data, TextTable) and not (is_named or data.tokenizer):
            raise ValueError(
                "the texts need a tokenizer: in [model], write args = "
                '{ pretrained_model_name_or_path = "NAME" }, or name one in data.tokenizer'
            )


_BuiltInModel = Logistic | Mlp | Cnn | Resnet20 | Unet | Gpt
ModelConfig = Annotated[_BuiltInModel | CustomModel, TaggedConfigUnion("model")]
"""The configuration of the [model] section: one of the classes above, selected by `kind`."""
