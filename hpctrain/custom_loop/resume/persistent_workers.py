"""Keeps the loop's random numbers when a resumed script starts a validation loader's workers again.

A `DataLoader` draws a seed from the global generator whenever it starts workers. With persistent
workers it does so only in its first pass, so a resumed script would draw once more than an
uninterrupted one, and all later dropout masks would differ.
"""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from weakref import WeakSet

import torch
from torch.utils.data import DataLoader

from hpctrain import torch_compat
from hpctrain.custom_loop.core.method_patches import observe_method
from hpctrain.custom_loop.resume.loop_record import LoopRecord
from hpctrain.data.loading.worker_signals import IgnoreStopSignals, start_shielded_workers


class PersistentWorkerStarts:
    """Remembers which loaders have started their persistent workers during a run."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()
        self._started: list[str] = []
        """A description of each such loader, by which a later job recognizes it."""
        self._started_earlier: list[str] = []
        """The loaders that earlier jobs have started, and this job has not started yet."""
        self._created_in_loop: WeakSet[Any] = WeakSet()
        self.is_training = False
        """True from the first batch on.

        A loader that is created later draws its seed in every job, and needs no correction.
        """

    def watch(self, patches: ExitStack) -> None:
        """Observe all data loaders until `patches` is closed.

        Their worker processes are also made to ignore the job's stop signals.
        """
        # Only the main thread can handle signals.
        if threading.current_thread() is threading.main_thread():
            kinds: list[type] = [DataLoader]
            if torchdata := sys.modules.get("torchdata.stateful_dataloader"):
                kinds.append(torchdata.StatefulDataLoader)
            # The first observer runs last, so `_start` finds `IgnoreStopSignals` on a loader only
            # if a tracked pass has installed it.
            for kind in kinds:
                shield = observe_method(kind, torch_compat.GET_ITERATOR, start_shielded_workers)
                patches.enter_context(shield)
        patches.enter_context(observe_method(DataLoader, "__init__", self._create))
        patches.enter_context(observe_method(DataLoader, torch_compat.GET_ITERATOR, self._start))

    def checkpoint_entries(self) -> LoopRecord:
        """Return the started loaders for a checkpoint; nothing if there are none."""
        return {"started_loaders": json.dumps(self._started)} if self._started else {}

    def load_record(self, record: LoopRecord) -> None:
        """Read the loaders that earlier jobs have started."""
        self._started = json.loads(record.get("started_loaders", "[]"))
        self._started_earlier = list(self._started)

    def _create(self, create: Callable[..., None], loader: Any, /, *args: Any, **kw: Any) -> None:
        create(loader, *args, **kw)
        if self.is_training and loader.persistent_workers:
            self._created_in_loop.add(loader)

    def _start(self, start: Callable[..., Any], loader: Any, /) -> Any:
        """Start a loader's workers, without the global RNG if an earlier job drew their seed."""
        draws_once = loader.persistent_workers and loader.generator is None
        if not draws_once or threading.get_ident() != self._thread:
            return start(loader)
        # In a training pass, `ResumableLoader` avoids the extra draw itself.
        is_tracked_pass = isinstance(loader.worker_init_fn, IgnoreStopSignals)
        if (is_tracked_pass and torch.is_grad_enabled()) or loader in self._created_in_loop:
            return start(loader)
        name = f"{type(loader.dataset).__name__} in batches of {loader.batch_size}"
        if name not in self._started_earlier:
            self._started.append(name)
            return start(loader)
        self._started_earlier.remove(name)
        loader.generator = torch.Generator()
        try:
            return start(loader)
        finally:
            loader.generator = None
