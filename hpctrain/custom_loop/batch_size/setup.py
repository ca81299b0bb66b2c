"""Builds the measurement or the adaptive batch size that a script's arguments ask for."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from hpctrain.custom_loop.batch_size.adaptation import AdaptiveBatchSize
from hpctrain.custom_loop.batch_size.arguments import BatchOptions
from hpctrain.custom_loop.batch_size.measurement import DiversityMeasurement, ScriptLoop
from hpctrain.custom_loop.model.checkpointed_model import is_sharded
from hpctrain.errors import UsageError
from hpctrain.params.dtensor import fsdp2_modules

__all__ = ["ScriptLoop", "plan_measurement"]


def plan_measurement(
    loop: ScriptLoop, arguments: dict[str, Any], *, n_models: int
) -> Callable[..., DiversityMeasurement] | None:
    """Check `batch=` and `diversity=`, and return a function that builds them from the loaders.

    Returns None if the arguments ask for nothing.

    Raises:
        UsageError: The arguments do not fit the script; the message names an alternative.
    """
    model = loop.model
    sharded = is_sharded(loop.model.user_model)
    options = BatchOptions.from_arguments(model.optimizer, is_sharded=sharded, **arguments)
    if options and sharded and not fsdp2_modules(model.user_model):
        raise UsageError(
            "batch= and diversity= cannot see the gradients inside FullyShardedDataParallel, or of "
            "a tensor-parallel model. Shard the model with torch.distributed.fsdp.fully_shard"
        )
    if options is None:
        return None
    if options.policy is None:
        return partial(DiversityMeasurement, loop, options)
    if n_models > 1:
        raise UsageError(
            "batch= accumulates the gradients of one model, and this script has given hpctrain "
            f"{n_models}. Give them as one, nn.ModuleList([one, other]), or only measure: "
            "diversity=True"
        )
    if model.flat is None and model.ddp is None and not sharded and loop.comm.size > 1:
        raise UsageError(
            "batch= must turn gradient averaging off while it accumulates, and cannot tell who "
            "averages the gradients of this model. Give track the model with its "
            "DistributedDataParallel wrapper, or use hpctrain.attach and its track(batch=...)"
        )
    return partial(AdaptiveBatchSize, loop, options)
