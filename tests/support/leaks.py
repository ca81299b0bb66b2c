"""Finds the global hooks, patches and threads that a test leaves behind for later tests."""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import sys
import threading
import time
from collections.abc import Iterator

import pytest

LASTING_THREADS = (
    "kernels_", "autograd_", "tqdm_monitor", "Dummy-", "zarr_io", "asyncio_", "hpctrain-loader",
)  # fmt: skip
"""Prefixes of the threads that may outlive a test.

All but the last serve the whole process. A training that fails does not close its loader.
"""


def _installed_hooks() -> dict[object, str]:
    """Return a description of each global hook of torch, and of each patch by hpctrain."""
    found: dict[object, str] = {}
    for module in map(sys.modules.get, ("torch.optim.optimizer", "torch.nn.modules.module")):
        for name, hooks in vars(module).items() if module else ():
            if name.startswith("_global_") and name.endswith("_hooks"):
                found |= {key: f"{hook!r} in {name}" for key, hook in hooks.items()}
    if module := sys.modules.get("hpctrain.custom_loop.core.method_patches"):
        for (cls, name), (_, observers) in module._PATCHES.items():
            found |= dict.fromkeys(observers, f"a patch of {cls.__name__}.{name}")
    return found


@contextlib.contextmanager
def forbidden(grace_s: float = 20.0) -> Iterator[None]:
    """Fail if a block leaves a hook, a patch, or a thread that does not end within `grace_s`."""
    hooks_before = _installed_hooks()
    threads_before = set(threading.enumerate())
    yield
    threads = [
        thread
        for thread in set(threading.enumerate()) - threads_before
        if not thread.name.startswith(LASTING_THREADS)
    ]
    deadline_s = time.monotonic() + grace_s
    for thread in threads:
        thread.join(0.05)
        while thread.is_alive() and time.monotonic() < deadline_s:
            gc.collect()  # the threads of a pool end when the pool is collected
            thread.join(0.5)
    leaked = [text for key, text in _installed_hooks().items() if key not in hooks_before]
    leaked += [f"the thread {thread.name!r}" for thread in threads if thread.is_alive()]
    if leaked:
        pytest.fail(f"the test has left behind: {'; '.join(leaked)}", pytrace=False)


def _open_handles() -> list:
    module = sys.modules.get("hpctrain.custom_loop.handles.base_loop_handle")
    contexts = list(module._CONTEXTS.items()) if module else []
    return [handle for comm, context in contexts if comm.is_simulated for handle in context.handles]


@contextlib.contextmanager
def closing_handles() -> Iterator[None]:
    """Close the handles that simulated ranks leave open in a block.

    A script may stop, fail or end without `join`, and its hooks then end with its process. A rank
    that is a thread has no such end, so its hooks would run in every later optimizer step.
    """
    before = _open_handles()
    yield
    handles = [handle for handle in _open_handles() if handle not in before]
    if handles and multiprocessing.active_children():
        end_data_workers(gc.get_objects())
    for handle in reversed(handles):
        with contextlib.suppress(Exception):  # the test may have broken it on purpose
            handle._close(1, collective=False)


def end_data_workers(objects: list) -> None:
    """End the workers of the `DataLoader` iterators among these objects.

    The garbage collector would close their queues first, and then wait 10 s for each worker.
    """
    from torch.utils.data.dataloader import _BaseDataLoaderIter

    for item in objects:
        if issubclass(type(item), _BaseDataLoaderIter) and hasattr(item, "_workers_status"):
            item._shutdown_workers()
