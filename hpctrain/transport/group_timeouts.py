"""The timeouts of torch.distributed, which hpctrain applies to its own collectives too."""

from __future__ import annotations

import torch
import torch.distributed as dist

from hpctrain import torch_compat

NO_TIMEOUT_S = 1e8
"""The timeout of a process group whose hangs are left to the watchdog."""
_NCCL_DEFAULT_S = 600.0
_GLOO_DEFAULT_S = 1800.0


def chosen_timeout_s() -> float | None:
    """Return the default process group's timeout if the user has set one, else None."""
    # A timeout that equals a default of torch is taken as not set by the user.
    timeouts_s = _default_group_timeouts_s()
    # Lightning and Hugging Face's Trainer pass Gloo's default timeout to NCCL too.
    timeouts_s.discard(_GLOO_DEFAULT_S)
    if timeouts_s and dist.get_backend() != "gloo":
        timeouts_s.discard(_NCCL_DEFAULT_S)
    return max(timeouts_s, default=None)


def torch_timeout_s() -> float:
    """Return the timeout that PyTorch applies, or would apply with a process group."""
    without_group_s = _NCCL_DEFAULT_S if torch.cuda.is_initialized() else _GLOO_DEFAULT_S
    return max(_default_group_timeouts_s(), default=without_group_s)


def _default_group_timeouts_s() -> set[float]:
    if not (dist.is_available() and dist.is_initialized()):
        return set()
    timeouts = torch_compat.process_group_timeouts(dist.group.WORLD)
    return {timeout.total_seconds() for timeout in timeouts} - {NO_TIMEOUT_S}
