"""What a table [model] may say: a class per `kind`, whose fields are its keys.

A table loads no torch. It imports what it builds when it builds it; what that is is told there.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, model_validator

from hpctrain.config_base import PATTERN, Kinds, Table
from hpctrain.data.config import Source, Text
from hpctrain.errors import ConfigError

if TYPE_CHECKING:
    from torch import nn

    from hpctrain.data.spec import Spec


class ModelKeys(Table):
    """Keys of every [model] table."""

    start: str = ""
    """Weights to start from: a safetensors file, such as the model.safetensors of a complete run,
    or what torch.save(model.state_dict(), FILE) wrote."""

    def require_fit_to(self, data: Source) -> None:
        """Check what the [data] table alone shows about whether the data fit. Local.

        Raises:
            ValueError: they do not.
        """

    @abstractmethod
    def build(self, spec: Spec) -> nn.Module:
        """The module for `spec`, which maps a batch of inputs to outputs. Local.

        Raises:
            ConfigError: the data do not fit.
        """


class ModelTable(ModelKeys):
    """A [model] table that knows which data its model is for."""

    @classmethod
    def fits(cls, spec: Spec) -> bool:
        """Whether the model can be built for such data: here, float vectors or images. Local."""
        known = spec.task in ("classification", "regression") and not spec.many_labels
        return known and spec.input_dtype == "float32"

    def require_fit(self, spec: Spec) -> None:
        """Check that this model can be built for `spec`. Local.

        Raises:
            ConfigError: it cannot; the message says which built-in ones can.
        """
        if self.fits(spec):
            return
        if spec.form:
            raise ConfigError(
                f'model.kind = "{type(self).model_fields["kind"].default}" takes (input, target) '
                f"pairs of tensors, and items are {spec.form}. A model of your own takes them as "
                'they are: model.kind = "package.module:function"'
            )
        models = ModelTable.__subclasses__()
        kinds = sorted(one.model_fields["kind"].default for one in models if one.fits(spec))
        shape = "x".join(str(n) for n in spec.input_shape)
        tokens = spec.input_dtype == "int64" and spec.task != "language"
        hint = " Integers are taken for tokens: store pixels and measured values as float32."
        raise ConfigError(
            f'model.kind = "{type(self).model_fields["kind"].default}" does not fit the data: the '
            f"task is {spec.task}, one sample is {spec.input_dtype} {shape}. Models that fit: "
            f"{', '.join(kinds) or 'none built in'}; "
            f'or write your own, model.kind = "package.module:function".{hint if tokens else ""}'
        )


class Logistic(ModelTable):
    """[model] kind = "logistic": one linear layer on the flattened inputs."""

    kind: Literal["logistic"] = "logistic"
    """The model."""
    bias: bool = True
    """Whether there is a constant term."""

    def build(self, spec: Spec) -> nn.Module:
        """The module for `spec`. Local.

        Raises:
            ConfigError: the data are not float vectors or images.
        """
        self.require_fit(spec)
        from hpctrain.models.logistic import make_logistic

        return make_logistic(self, spec)


class Mlp(ModelTable):
    """[model] kind = "mlp": linear layers with an activation between them."""

    kind: Literal["mlp"] = "mlp"
    """The model."""
    widths: list[Annotated[int, Field(ge=1)]] = Field(default=[128], min_length=1)
    """Width of each hidden layer, first to last."""
    activation: Literal["relu", "tanh", "gelu"] = "relu"
    """What follows each hidden layer."""
    dropout: float = Field(default=0.0, ge=0.0, lt=1.0)
    """Probability with which a hidden value is zeroed in training."""

    def build(self, spec: Spec) -> nn.Module:
        """The module for `spec`: (B, *input_shape) -> (B, n_outputs). Local.

        Raises:
            ConfigError: the data are not float vectors or images.
        """
        self.require_fit(spec)
        from hpctrain.models.mlp import make_mlp

        return make_mlp(self, spec)


class Cnn(ModelTable):
    """[model] kind = "cnn": convolution blocks and two dense layers."""

    kind: Literal["cnn"] = "cnn"
    """The model."""
    channels: list[Annotated[int, Field(ge=1)]] = Field(default=[16, 32], min_length=1)
    """Channels of each block; each block halves height and width."""
    hidden: int = Field(default=64, ge=1)
    """Width of the dense layer."""
    dropout: float = Field(default=0.0, ge=0.0, lt=1.0)
    """Probability with which a value of the dense layer is zeroed in training."""

    @classmethod
    def fits(cls, spec: Spec) -> bool:
        """Images. Local."""
        return super().fits(spec) and len(spec.input_shape) == 3

    def build(self, spec: Spec) -> nn.Module:
        """The module for `spec`: (B, channels, height, width) -> (B, n_outputs). Local.

        Raises:
            ConfigError: the data are not images, or too small for so many blocks.
        """
        self.require_fit(spec)
        from hpctrain.models.cnn import make_cnn

        return make_cnn(self, spec)


class Resnet20(ModelTable):
    """[model] kind = "resnet20": 20 layers, for images of about 32x32 pixels."""

    kind: Literal["resnet20"] = "resnet20"
    """The model."""
    norm: Literal["group", "batch"] = "group"
    """Normalisation: "group" (results do not depend on the number of ranks) or "batch" (the
    paper's; statistics are each rank's own)."""

    @classmethod
    def fits(cls, spec: Spec) -> bool:
        """Images. Local."""
        return super().fits(spec) and len(spec.input_shape) == 3

    def build(self, spec: Spec) -> nn.Module:
        """The module for `spec`: (B, channels, height, width) -> (B, n_outputs). Local.

        Raises:
            ConfigError: the data are not images of at least 8x8 pixels.
        """
        self.require_fit(spec)
        from hpctrain.models.resnet20 import make_resnet20

        return make_resnet20(self, spec)


class Gpt(ModelTable):
    """[model] kind = "gpt": decoder-only transformer; the data give context and vocabulary."""

    kind: Literal["gpt"] = "gpt"
    """The model."""
    n_layer: int = Field(default=4, ge=1)
    """Number of layers."""
    n_head: int = Field(default=4, ge=1)
    """Attention heads per layer; divides `d_model`."""
    d_model: int = Field(default=128, ge=1)
    """Width of the residual stream."""
    dropout: float = Field(default=0.0, ge=0.0, lt=1.0)
    """Probability with which a value of the embedding, or of what a branch adds, is zeroed."""

    @model_validator(mode="after")
    def _heads_divide(self) -> Gpt:
        if self.d_model % self.n_head:
            raise ValueError(
                f"d_model = {self.d_model} is not a multiple of n_head = {self.n_head}"
            )
        return self

    @classmethod
    def fits(cls, spec: Spec) -> bool:
        """Tokens. Local."""
        return spec.task == "language"

    def build(self, spec: Spec) -> nn.Module:
        """The module for `spec`: int64 (B, T ≤ context) -> (B, T, n_outputs). Local.

        Raises:
            ConfigError: the data are not tokens.
        """
        self.require_fit(spec)
        from hpctrain.models.gpt import make_gpt

        return make_gpt(self, spec)


class CustomModel(ModelKeys):
    """[model] kind = "package.module:function": the function makes the module.

    It is called as `function(spec, **args)` and returns an `nn.Module` that maps a batch of inputs
    to outputs of shape (B, n_outputs), for language (B, context, n_outputs). A module with a
    method `per_sample_loss(inputs, targets)` decides its own loss (see `models/loss.py`). A
    method named `from_pretrained`, as in "transformers:AutoModelForCausalLM.from_pretrained", is
    called with `args` alone.
    """

    kind: Annotated[str, Field(pattern=PATTERN)]
    """Where the function is: a module that Python can import, a colon, the function's name."""
    args: dict[str, Any] = {}
    """Keyword arguments for the function."""

    @property
    def pretrained(self) -> bool:
        """Whether `kind` names a method `from_pretrained`, which takes no `spec`."""
        return self.kind.endswith(".from_pretrained")

    def require_fit_to(self, data: Source) -> None:
        """Refuse to give a pretrained language model other tokens than its tokenizer's. Local."""
        if self.pretrained and isinstance(data, Text) and not data.tokenizer:
            name = self.args.get("pretrained_model_name_or_path", "NAME")
            raise ValueError(
                f"a pretrained model needs the tokens of its tokenizer, not data.tokens = "
                f'"{data.tokens}": in [data], write tokenizer = "{name}" and leave out tokens'
            )

    def build(self, spec: Spec) -> nn.Module:
        """What the user's function returns for `spec`. Local.

        Raises:
            ConfigError: as `make_model`.
        """
        from hpctrain.models.custom_model import make_model

        return make_model(self, spec)


ModelConfig = Annotated[
    Logistic | Mlp | Cnn | Resnet20 | Gpt | CustomModel,
    Kinds("model"),
]
"""The table [model]."""
