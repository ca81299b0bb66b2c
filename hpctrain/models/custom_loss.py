"""Checks and converts what a model's own `per_sample_loss` returns."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from hpctrain.errors import ConfigError

LossTerms = dict[str, Tensor]
"""The entries of a loss's dictionary that are only logged, by name; each (B,) and detached."""
_ALLOWED = (
    "it must return one loss for each sample, a pair of that and each sample's accuracy, or a "
    'dictionary such as {"loss": energy + force, "force": force}'
)

COUNTS_ADVICE = (
    "return each sample's sum over its tokens, and give the model a method counts, which takes the "
    "arguments of per_sample_loss and returns each sample's number of tokens"
)
_MEAN_ADVICE = (
    " Return a mean over the samples as loss.expand(n_samples). That would give a mean over tokens "
    f"the wrong weight; instead, {COUNTS_ADVICE}."
)


def split_custom_loss(
    returned: Any, n_samples: int, dtype: torch.dtype, counts: Tensor | None
) -> tuple[Tensor, Tensor, LossTerms]:
    """Return the (B,) losses, the (B,) correctness and the further terms of a custom loss.

    The correctness is NaN if the model does not report it.

    Args:
        returned: The result of the model's `per_sample_loss`.
        n_samples: B.
        dtype: The dtype of the results.
        counts: The result of the model's `counts`, if it has that method.

    Raises:
        ConfigError: The result has another type or shape.
    """
    loss_B, correct_B = returned, None
    terms: LossTerms = {}
    if isinstance(returned, Mapping) and "loss" in returned:
        loss_B = returned["loss"]
    elif isinstance(returned, tuple) and len(returned) == 2:
        loss_B, correct_B = returned
    _check_per_sample("a loss", loss_B, n_samples)
    if isinstance(returned, Mapping):
        for name, value in returned.items():
            if name != "loss":
                term_B = _spread_over_samples(name, value, loss_B, counts)
                terms[str(name)] = term_B.detach().to(dtype)
        correct_B = terms.pop("accuracy", None)
    if correct_B is None:
        correct_B = torch.full((n_samples,), torch.nan, dtype=dtype, device=loss_B.device)
    _check_per_sample("a correctness", correct_B, n_samples)

    loss_B = loss_B.to(dtype)
    if counts is not None:
        # A sample without valid targets may have a NaN loss (an empty mean), so set its loss to 0.
        is_valid_B = counts.to(loss_B.device) > 0
        loss_B = loss_B.where(is_valid_B, 0)
        for name, term_B in terms.items():
            terms[name] = term_B.where(is_valid_B | term_B.isfinite(), 0)
    return loss_B, correct_B.detach().to(dtype), terms


def describe_value(value: Any) -> str:
    """Describe what a user's method has returned, as in "a tuple of 3 values"."""
    if isinstance(value, Mapping):
        return f"a dictionary with the keys {list(value)}"
    if isinstance(value, tuple | list):
        return f"a {type(value).__name__} of {len(value)} values"
    return "None" if value is None else f"a value of type {type(value).__name__}"


def _spread_over_samples(name: str, value: Any, loss_B: Tensor, counts: Tensor | None) -> Tensor:
    """Return a dictionary's entry as (B,). A single number is taken for the mean of the pass."""
    if isinstance(value, int | float):
        value = loss_B.new_full((), value)
    if isinstance(value, Tensor) and not value.ndim:
        value = value.to(loss_B.device).expand(len(loss_B))
        if counts is not None:  # the samples' values are then sums over their tokens
            value = value * counts.sum().to(loss_B.device) / len(loss_B)
    _check_per_sample(f'an entry "{name}"', value, len(loss_B))
    term_B: Tensor = value.to(loss_B.device)
    return term_B


def _check_per_sample(what: str, value: Any, n_samples: int) -> None:
    """Raise ConfigError unless `value` is a real tensor with one element for each sample."""
    if not isinstance(value, Tensor):
        raise ConfigError(
            f"the model's per_sample_loss returned {describe_value(value)} as {what}; {_ALLOWED}"
        )
    if value.is_complex():
        raise ConfigError(
            "the model's per_sample_loss returned complex numbers; a loss must be real, such as "
            "(outputs - targets).abs().square()"
        )
    if value.shape != (n_samples,):
        advice = "" if value.ndim else _MEAN_ADVICE
        raise ConfigError(
            f"the model's per_sample_loss returned {what} of shape {tuple(value.shape)} for "
            f"{n_samples} samples; it must return one value per sample, shape ({n_samples},)."
            f"{advice}"
        )
