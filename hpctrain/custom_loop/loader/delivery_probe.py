"""Observes when a wrapper around a data loader hands its first batches to the training loop.

A wrapper may be any generator or object, and hpctrain sees only its requests to the loader. The
requests look the same for a wrapper that prefetches and for a loop that skips a batch. The
difference is whether a batch has reached the loop in between, which only Python's profile hook can
tell. The hook is set from the first batch of a pass until the loop begins to compute, so later
steps have no overhead. If a profiler uses the profile hook, the trace hook is used instead.
"""

from __future__ import annotations

import inspect
import sys
import threading
from types import CodeType, FrameType
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain.data.loading.nested_batch import iter_leaves
from hpctrain.transport.failure_detection.thread_stacks import iter_stack, read_variables

_NEXT_METHODS = ("__next__", "next")
_TRAINING_CALLS = frozenset({"backward", "grad", "compile_wrapper", "_fn"})
"""Functions of torch that show training. The last two enter compiled code, depending on the
version, where the hook must be off because it would be compiled too.
"""


class _ProfileHook(threading.local):
    """Shares a thread's profile hook among the probes of several loaders."""

    def __init__(self) -> None:
        self.probes: list[DeliveryProbe] = []

    def add(self, probe: DeliveryProbe) -> bool:
        """Install the profile hook, or else the trace hook; return False if both are in use."""
        self._release()
        self.probes.append(probe)
        if sys.getprofile() is None:
            sys.setprofile(self._dispatch)
        elif sys.gettrace() is None:
            sys.settrace(self._dispatch)
            # `settrace` affects only new calls, so trace the running frames explicitly.
            for frame in iter_stack(sys._getframe()):
                frame.f_trace = self._dispatch
        else:
            return False
        return True

    def remove(self, probe: DeliveryProbe) -> None:
        if probe in self.probes:
            self.probes.remove(probe)
            if not self.probes:
                self._release()

    def _release(self) -> None:
        """Remove the hook, unless a profiler or a debugger has replaced it meanwhile."""
        if sys.getprofile() == self._dispatch:
            sys.setprofile(None)
        if sys.gettrace() == self._dispatch:
            sys.settrace(None)

    def _dispatch(self, frame: FrameType, event: str, value: Any) -> Any:
        # A profiler may reinstall this hook after all probes have been removed.
        if not self.probes:
            self._release()
            return None
        if event == "return" and value is not None:  # also a `yield`
            for probe in list(self.probes):
                probe.on_return(frame, value)
        elif event == "call" and _begins_training(frame):
            for probe in list(self.probes):
                probe.on_training(frame)
        if not self.probes:
            # Before Python 3.13, the hook leaves a copy of each frame's variables, which keeps
            # deleted objects alive. `read_variables` drops that copy. The copy for `frame` itself
            # must stay, since Python writes it back.
            for caller in iter_stack(frame.f_back):
                read_variables(caller)
        return self._dispatch  # as a trace hook, it must ask for the frame's further events


_HOOK = _ProfileHook()


class DeliveryProbe:
    """Records how many batches had been fetched each time the loop received one."""

    def __init__(self) -> None:
        self.num_fetched = 0
        self.has_delivered = False
        """True if a batch has reached the loop since the last call of `watch`."""
        self.has_trained = False
        """True once the loop has begun to compute, which identifies the loop's function."""
        self._has_missed_loop = False
        self._loop: CodeType | None = None
        self._counts: dict[CodeType, list[int]] = {}
        """For each function, the values of `num_fetched` at which it received a batch."""
        self._fetchers: set[CodeType] = set()
        self._fetcher_objects: set[int] = set()
        self._first_addresses: set[int] = set()
        self._newest: Any = None

    @property
    def counts(self) -> list[int]:
        """The number of batches that had been fetched at each delivery to the loop."""
        # Other functions that received batches are wrappers on the way to the loop.
        return self._counts.get(self._loop, []) if self._loop else []

    def record_fetch(self, batch: Any, frame: FrameType) -> None:
        """Count a batch that `frame` is about to yield, and record the calling functions."""
        self.num_fetched += 1
        self._newest = batch
        if self.num_fetched == 1:
            self._first_addresses = _tensor_addresses(batch)
        frames = list(iter_stack(frame))
        self._fetchers.update(caller.f_code for caller in frames)
        self._fetcher_objects.update(id(_owner(caller)) for caller in frames)
        if not self.has_trained:
            # Guess the loop's function until `on_training` identifies it.
            loop = next((caller for caller in frames if not _is_iterator_code(caller)), frames[-1])
            self._loop = loop.f_code

    def watch(self) -> bool:
        """Set a hook until the loop gets a batch or begins to compute; False if none is free."""
        self.has_delivered = False
        return _HOOK.add(self)

    def pause(self) -> None:
        """Remove the profile hook."""
        _HOOK.remove(self)
        self._newest = None

    def on_return(self, frame: FrameType, value: Any) -> None:
        """Record a value that a function returns or yields, if it may be a batch."""
        code = frame.f_code
        is_next = code.co_name in _NEXT_METHODS and id(_owner(frame)) in self._fetcher_objects
        passes_batches_on = is_next or code in self._fetchers
        if frame.f_back is None or not passes_batches_on or _is_iterator(value):
            return
        counts = self._counts.setdefault(frame.f_back.f_code, [])
        if not counts and self._holds_newest_batch(value):
            # Earlier batches were dropped or delivered with this one, so none is held back.
            counts.append(1)
        elif self.num_fetched not in counts:
            counts.append(self.num_fetched)
        if frame.f_back.f_code is self._loop:
            self.has_delivered = True
            if self.has_trained:
                self.pause()

    def on_training(self, frame: FrameType) -> None:
        """Identify the training loop as the innermost running function that received a batch."""
        if not self.has_trained:
            codes = (caller.f_code for caller in iter_stack(frame))
            self._loop = next((code for code in codes if code in self._counts), None)
            if self._loop is None and not self._has_missed_loop:
                # A prefetcher may be created long before the loop takes its first batch.
                self._has_missed_loop = True
                self.pause()
                return
        self.has_trained = self.has_delivered = True
        self.pause()

    def _holds_newest_batch(self, value: Any) -> bool:
        newest = _tensor_addresses(self._newest) - self._first_addresses
        return value is self._newest or not newest.isdisjoint(_tensor_addresses(value))


def _owner(frame: FrameType) -> Any:
    """Return the object whose method a frame runs, or None."""
    is_method = frame.f_code.co_varnames[:1] == ("self",)
    return frame.f_locals.get("self") if is_method else None


def _is_iterator(value: Any) -> bool:
    return any(hasattr(type(value), name) for name in _NEXT_METHODS)


def _is_iterator_code(frame: FrameType) -> bool:
    """Return True for the frame of a generator, or of a method of an iterable or an iterator."""
    owner = _owner(frame)
    is_generator = bool(frame.f_code.co_flags & inspect.CO_GENERATOR)
    return is_generator or _is_iterator(owner) or hasattr(type(owner), "__iter__")


def _begins_training(frame: FrameType) -> bool:
    """Return True for a call of a trainable module, of autograd or of compiled code."""
    if frame.f_code.co_name == "forward":
        module = _owner(frame)
        parameters = module.parameters() if isinstance(module, nn.Module) else ()
        return torch.is_grad_enabled() and any(p.requires_grad for p in parameters)
    is_torch = str(frame.f_globals.get("__name__")).startswith("torch.")
    return is_torch and frame.f_code.co_name in _TRAINING_CALLS


def _tensor_addresses(batch: Any) -> set[int]:
    tensors = (leaf for leaf in iter_leaves(batch) if type(leaf) is Tensor)
    dense = (t for t in tensors if t.layout == torch.strided and not t.is_nested)
    return {tensor.data_ptr() for tensor in dense} - {0}  # an empty tensor has the address 0
