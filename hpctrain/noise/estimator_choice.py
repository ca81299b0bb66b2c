"""Choose how a run measures its gradient noise, given the gradient exchange and the replicas.

groups   each rank's gradient is one group. Its squared norm is added to the step's control
         message and the exchange leaves the mean, so this costs no extra message or pass
pieces   on a single rank: every 8th step uses its micro-batches as groups, and splits a
         single micro-batch in two
sketch   if no rank has the mean gradient (sparse or lossy exchanges, several replicas): random
         sketches of all ranks' gradients are all-reduced every 4 steps, or every 8 with several
         replicas. Replicas have different parameters, and that difference counts as noise
"""

from __future__ import annotations

from typing import Literal

from hpctrain.errors import ConfigError

NoiseEstimatorKind = Literal["off", "groups", "pieces", "sketch"]


def choose_noise_estimator(
    measure: Literal["auto", "on", "off"],
    *,
    needed: bool,
    exact: bool,
    ranks: int,
    replicas: int,
    asynchronous: bool,
) -> NoiseEstimatorKind:
    """Choose how to measure the gradient noise in this training setup, or "off". Pure.

    Args:
        measure: `batch.measure`; "auto" measures if that costs no extra message or pass.
        needed: True if the batch size policy or the learning rate needs the noise.
        exact: True if the gradient exchange leaves the exact mean gradient on every rank.
        ranks: Number of ranks.
        replicas: Number of model replicas.
        asynchronous: True if replicas may take different numbers of steps.

    Raises:
        ConfigError: the noise is needed but cannot be measured.
    """
    if measure == "off":
        return "off"
    if exact and replicas == 1 and ranks > 1:
        return "groups"  # nearly free, so it is used even if nothing needs the result
    # The other estimators cost a further backward pass or message.
    if not needed and measure != "on":
        return "off"
    if ranks == 1:
        return "pieces"  # there is no other rank's gradient to compare with
    if asynchronous:
        raise ConfigError(
            "the gradient noise cannot be measured with asynchronous [[sync]] rules, because "
            "the ranks take different steps and their gradients cannot be compared: "
            "set batch.measure = "
            '"off" with batch.kind = "fixed" and another lr.kind than "adascale", or '
            "make the rules synchronous (asynchronous = false)"
        )
    return "sketch"
