"""Limits that both the [exchange] configuration and the exchanges check; imports no torch."""

from __future__ import annotations

WARMUP_STAGE_RATIO = 0.25
"""Top-k density of the first warm-up stage, and the ratio of each stage to the previous one."""


def check_dtype_is_float32(kind: str, dtype: str) -> None:
    """Check that the configured dtype is float32, as gradient compression requires.

    `kind` names the method in the error message.

    Raises:
        ValueError: `dtype` is not "float32".
    """
    if dtype != "float32":
        raise ValueError(
            f'exchange.kind = "{kind}" sends float32 gradients, but train.dtype = "{dtype}"; use '
            '"float32", or exchange.kind = "dense" with wire_dtype = "native"'
        )
