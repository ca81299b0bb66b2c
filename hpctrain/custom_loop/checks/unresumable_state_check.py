"""Refuses a new run whose first step creates state that no resume could load.

`track` restores a checkpoint into the objects that exist when it is called. Without this check, the
second job would fail, after the first one has used its time.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from hpctrain.custom_loop.resume.script_state import ScriptCheckpointState
from hpctrain.custom_loop.resume.state_adapters import AttributesAsStateful, DictAsStateful
from hpctrain.errors import UsageError
from hpctrain.params.module_state import UNSAVED_KEY

_WAY_OUT = 'If the run is never resumed, pass ignore_warnings=["state"]'


def refuse_additions(state: ScriptCheckpointState, added: Sequence[str]) -> None:
    """Raise `UsageError` if a tracked object has grown, or parameters were `added`. Local."""
    plain = (DictAsStateful, AttributesAsStateful)
    for name, adapter in state.adapters.items():
        if isinstance(adapter.obj, plain) and UNSAVED_KEY in adapter.state().counters:
            raise UsageError(
                f"{name} holds an object that did not exist when track was called, so a resume "
                "would fail. Create the object before track, or keep its state_dict() in its "
                f"place. {_WAY_OUT}"
            )
    # A load method of the script's own may add the layers when it restores their count.
    own = [obj for name, obj in state.objects.items() if name not in state.loaders]
    if added and not any(map(_has_own_load_method, own)):
        raise UsageError(
            f"the parameter {added[0].partition('/')[2]} did not exist when track was called, "
            "so a resume would fail. Add, prune or parametrize all layers before track. "
            f"{_WAY_OUT}"
        )


def _has_own_load_method(value: object) -> bool:
    """Return True if a restore of this object runs code other than PyTorch's."""
    if isinstance(value, dict):
        return any(map(_has_own_load_method, value.values()))
    method = getattr(value, "load_state_dict", None)
    is_own = method is not None and not method.__module__.startswith("torch.")
    # The parameters of a model are compared before its own load method runs.
    return is_own and not isinstance(value, nn.Module)
