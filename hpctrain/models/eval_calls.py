"""Tells a user's own calls of `eval()` from those of a library that loads a model.

A loaded model is in eval mode already, so the user's call leaves no trace unless it is observed.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from torch import nn

# The call count is stored in this attribute of each module, so that deep copies keep it.
_COUNT = "_hpctrain_eval_calls"
_LIBRARIES = ("transformers", "peft", "sentence_transformers", "torchinfo", "hpctrain")

# Ranks that run as threads build their models concurrently, and share one patch of
# `nn.Module.train`.
_lock = threading.Lock()
_n_recorders = 0
_original_train = nn.Module.train


@contextmanager
def record_eval_calls() -> Iterator[None]:
    """Count the user's calls of `eval()` and `train(False)` on each module in this block."""
    global _n_recorders, _original_train
    module_class: Any = nn.Module
    with _lock:
        if not _n_recorders:
            _original_train = module_class.train
            module_class.train = _train_and_count
        _n_recorders += 1
    try:
        yield
    finally:
        with _lock:
            _n_recorders -= 1
            if not _n_recorders:
                module_class.train = _original_train


def count_eval_calls(module: nn.Module) -> int:
    """Return the number of user `eval()` calls on a module since its last `train()`."""
    return int(vars(module).get(_COUNT, 0))


def _train_and_count(self: nn.Module, mode: bool = True) -> nn.Module:
    if mode:
        vars(self).pop(_COUNT, None)
    elif _is_users_call(sys._getframe(1)):
        vars(self)[_COUNT] = count_eval_calls(self) + 1
    return _original_train(self, mode)


def _is_users_call(frame: FrameType | None) -> bool:
    """Return True if user code, rather than a library, requested eval mode.

    The search up the stack skips torch, and the `train` and `eval` methods that only forward the
    call.
    """
    while frame is not None:
        code = frame.f_code
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        is_method = code.co_varnames[:1] == ("self",)
        passes_on = is_method and code.co_name in ("train", "eval", _train_and_count.__name__)
        if package != "torch" and not passes_on:
            return package not in _LIBRARIES and code.co_name != "from_pretrained"
        frame = frame.f_back
    return False
