"""Warns if a resumed job begins with the inputs with which an earlier job began.

Rank 0 samples the arguments of the first module that each of a job's first steps calls with
gradients. `Module.__call__` is patched only up to that call, because a hook on the model would be
compiled, copied and pickled with it.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import groupby, islice, product
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.custom_loop.core.collectives import hash_tensors
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.core.method_patches import observe_method
from hpctrain.custom_loop.resume.resume_manager import ResumeManager
from hpctrain.data.loading.nested_batch import iter_leaves
from hpctrain.transport.pinned_memory import AsyncHostCopy

_OBSERVED_STEPS = 64
"""More steps are observed than compared, to recognize a cycle through a small dataset."""
_COMPARED_STEPS = 8
_MIN_DISTINCT_INPUTS = 3
_MAX_TENSORS = 4
_MAX_VALUES = 4096
_MAX_EARLIER_JOBS = 3
_WARNING = (
    "the resumed job began with the same inputs as an earlier job. Unless a pass over the data had "
    "just ended, the data starts over at each resume. Give track the DataLoader, or index the data "
    "by the step, as in order[step]"
)


class _JobStart(NamedTuple):
    outer_loop: int
    indices: list[int]
    """The index of the innermost loop in each observed step."""
    checksums: list[Sequence[str]]
    """The first steps' checksums of each argument that does not cycle."""


class RestartedDataCheck:
    """Compares a job's first inputs with those that earlier jobs left in the checkpoint."""

    def __init__(self, manager: ResumeManager, *, is_active: bool) -> None:
        self.is_active = is_active
        self._checkpoints = manager.checkpoints
        self._loops = manager.position.loops
        self._warn = manager.warnings.warn
        self._thread = threading.get_ident()
        stored = json.loads(self._checkpoints.first_inputs or "[]")
        self._earlier = [_JobStart(*fields) for fields in stored[-_MAX_EARLIER_JOBS:]]
        self._start = _JobStart(0, [], [])
        self._samples: list[list[AsyncHostCopy]] = []
        self._n_steps = 0
        self._patch = manager.exit_stack.enter_context(ExitStack())

    def on_batch(self, loader: object) -> None:
        """Await an iteration's inputs, unless a tracked loader provides them."""
        self._patch.close()
        self._n_steps += 1
        if self._n_steps > _OBSERVED_STEPS:
            self.finish()
        elif loader is None:
            self._await_call()

    @never_raises
    def record(self) -> None:
        """Put the inputs so far into the next checkpoint."""
        if not self._samples:
            return
        rows = [list(map(_checksum, samples)) for samples in self._samples]
        by_argument = zip(*rows, strict=False)
        self._start.checksums[:] = [s[:_COMPARED_STEPS] for s in by_argument if not _cycles(s)]
        self._checkpoints.first_inputs = json.dumps([*self._earlier, self._start])

    def finish(self) -> None:
        """Stop observing, and warn if the data has restarted."""
        self.is_active = False
        self._patch.close()
        self.record()
        self._samples.clear()
        if any(_has_restarted(self._start, earlier) for earlier in self._earlier):
            self._warn("data", _WARNING)

    @never_raises
    def _await_call(self) -> None:
        # A compiled function that had traced the patch would be compiled again without it.
        self._patch.enter_context(torch_compat.call_before_compiling(self._give_up))
        self._patch.enter_context(observe_method(nn.Module, "__call__", self._on_call))

    def _give_up(self) -> None:
        self.is_active = False
        self._patch.close()

    def _on_call(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if threading.get_ident() != self._thread:
            return call(*args, **kwargs)
        self._patch.close()
        has_sampled = torch.is_grad_enabled() and self._sample([args, kwargs])
        result = call(*args, **kwargs)
        if not has_sampled:
            self._await_call()
        return result

    @never_raises
    def _sample(self, arguments: object) -> bool:
        """Copy some values of the first tensors without waiting for a GPU; False if it has none."""
        tensors = islice(
            filter(torch_compat.has_readable_values, iter_leaves(arguments)), _MAX_TENSORS
        )
        samples = list(map(_copy_some_values, tensors))
        if samples:
            if not self._samples:
                self._start = _JobStart(self._loops.outer_loop, [], [])
            self._start.indices.append(self._loops.last_loop_index)
            self._samples.append(samples)
        return bool(samples)


def _copy_some_values(tensor: Tensor) -> AsyncHostCopy:
    values = tensor.detach()
    # Flattening would copy all of a tensor that is not contiguous, such as an expanded mask.
    while not values.is_contiguous() and values.numel() > _MAX_VALUES:
        longest_axis = values.shape.index(max(values.shape))
        values = values.movedim(longest_axis, 0)[::2]
    stride = values.numel() // _MAX_VALUES + 1
    return AsyncHostCopy(values.flatten()[::stride].clone())


def _checksum(sample: AsyncHostCopy) -> str:
    return hash_tensors([sample.wait_and_get_tensor()])[:4].hex()


def _cycles(checksums: Sequence[str]) -> bool:
    """Return True if a job's first inputs come again within that job."""
    changes = [checksum for checksum, _ in groupby(checksums)]
    later = (changes[start : start + _MIN_DISTINCT_INPUTS] for start in range(1, len(changes)))
    return any(part == changes[: len(part)] for part in later)


def _has_restarted(job: _JobStart, earlier: _JobStart) -> bool:
    if job.indices[:1] == earlier.indices[:1]:
        # All epochs may have the same order. Only a job that has seen two of them rules that out.
        has_seen_two = any(each.indices[0] in each.indices[1:] for each in (job, earlier))
        if not has_seen_two or job.outer_loop != earlier.outer_loop:
            return False
    for own, other in product(job.checksums, earlier.checksums):
        n_steps = min(len(own), len(other))
        is_varied = len(set(own[:n_steps])) >= _MIN_DISTINCT_INPUTS
        if is_varied and list(own[:n_steps]) == other[:n_steps]:
            return True
    return False
