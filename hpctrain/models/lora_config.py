"""The configuration of the [lora] section. Importing it loads neither torch nor peft."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import Field

from hpctrain.config_base import Table


class Lora(Table):
    """[lora]: freezes a Hugging Face model, and trains low-rank adapters with peft.

    The keys are arguments of `peft.LoraConfig`, and one that is not set has peft's default.
    """

    r: int = Field(default=8, ge=1)
    """Rank of the adapters."""
    lora_alpha: int | float = Field(default=8, gt=0)
    """An adapter's output is multiplied by `lora_alpha / r`."""
    lora_dropout: float = Field(default=0.0, ge=0.0, lt=1.0)
    """Dropout probability on an adapter's input."""
    target_modules: list[str] | str | None = None
    """The layers that get an adapter: a list of names, a regular expression, or "all-linear". By
    default peft's choice for the architecture, or "all-linear" if peft has none.
    """
    exclude_modules: list[str] | str | None = None
    """Layers that get no adapter."""
    modules_to_save: list[str] | None = None
    """Layers that are trained in full. A classifier's head and the layers that the pretrained
    model lacks are always among them.
    """
    init_lora_weights: bool | str | None = None
    """How the adapters are initialized, such as "gaussian", "pissa" or "olora"."""
    use_dora: bool | None = None
    """Train each weight's magnitude separately (DoRA)."""
    use_rslora: bool | None = None
    """Divide by the square root of `r` instead of `r` (rank-stabilized LoRA)."""
    bias: Literal["none", "all", "lora_only"] | None = None
    """Which biases of the pretrained model are trained."""
    lora_bias: bool | None = None
    """Give each adapter a bias."""
    task_type: str | None = None
    """peft's name of the task, such as "CAUSAL_LM". By default it follows from the model."""
    fan_in_fan_out: bool | None = None
    """The layers store their weights transposed, as in GPT-2. peft detects this itself."""
    layers_to_transform: list[int] | int | None = None
    """The numbers of the blocks that get adapters."""
    layers_pattern: list[str] | str | None = None
    """The name of the list of blocks that `layers_to_transform` refers to."""
    rank_pattern: dict[str, int] | None = None
    """Another `r` for the layers that match a name."""
    alpha_pattern: dict[str, int | float] | None = None
    """Another `lora_alpha` for the layers that match a name."""
    target_parameters: list[str] | None = None
    """Parameters outside of linear layers that get an adapter, such as stacked experts."""
    trainable_token_indices: list[int] | dict[str, list[int]] | None = None
    """The tokens whose embeddings are trained."""
    ensure_weight_tying: bool | None = None
    """Keep tied layers tied if they are adapted or trained."""
    layer_replication: list[list[int]] | None = None
    """Ranges of blocks that are stacked to a deeper model, with shared base weights."""
    alora_invocation_tokens: list[int] | None = None
    """The tokens after which the adapters act (activated LoRA)."""
    args: dict[str, Any] | None = None
    """Further arguments of `peft.LoraConfig`."""

    def peft_arguments(self) -> dict[str, Any]:
        """Return the keyword arguments for `peft.LoraConfig` that this section sets."""
        return (self.args or {}) | self.model_dump(exclude_none=True, exclude={"args"})
