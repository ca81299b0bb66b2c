"""Chooses between the numba kernels and their slower fallbacks, and reports a fallback.

Both give bitwise identical results. numba is imported only when a kernel is chosen. Compiled
kernels are cached outside the installation (`kernel_store.py`), so the installation may be
read-only.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from hpctrain.errors import BackendError, ConfigError, warn_user

if TYPE_CHECKING:
    from hpctrain.transport.communicator import Communicator

log = logging.getLogger(__name__)

Kernel = Literal["auto", "numpy", "numba"]
"""The requested implementation; "numpy" is the fallback, which needs no compiler."""
ChosenKernel = Literal["numpy", "numba"]
REMEDY = (
    "Run `pip install --upgrade numba` in the environment of every node, and leave "
    "NUMBA_DISABLE_JIT unset"
)


@dataclass(frozen=True)
class NumbaKernelSpec:
    """Description of an operation that has both a numba kernel and a slower fallback."""

    name: str
    module: str
    """The module of the kernels."""
    main_kernel: str
    """A kernel that the operation always calls. It is loaded before training, so that a compiler
    which does not work leads to the fallback. Any other kernel is loaded at its first call.
    """
    min_elements: int
    """Minimum vector length for the kernel; below it, loading numba costs more than it saves."""
    cost: str
    """Text for the warning that states how much slower the fallback is."""


# At `min_elements`, the kernel saves 0.8 ms in each step.
INT4 = NumbaKernelSpec(
    name="4-bit quantization",
    module="hpctrain.compress.int4.codec_numba",
    main_kernel="encode_sum",
    min_elements=1 << 14,
    cost="takes over 20 times as long, which can double the time of a training step",
)
# At `min_elements`, the kernel saves 0.1 ms in each step.
TOPK = NumbaKernelSpec(
    name="top-k selection",
    module="hpctrain.compress.topk.select_numba",
    main_kernel="_add_and_scan",
    min_elements=1 << 18,
    cost="makes selection and the optimizer's update take up to five times as long",
)

_fallbacks: ContextVar[dict[str, str]] = ContextVar("fallbacks")
"""The warning for each operation that fell back on this rank, inside `warn_on_numba_fallback`."""
_reported: set[str] = set()
"""The operations about which this process has warned."""


def numba_import_error(module: str = "numba", kernel: str = "") -> str:
    """Import numba and `module`, and load its `kernel`. Return why that failed, or "". Local."""
    try:
        if importlib.import_module("numba").config.DISABLE_JIT:
            return "NUMBA_DISABLE_JIT turns off numba's compiler"  # kernels would be Python loops
        kernels = importlib.import_module(module)
        if kernel:
            getattr(kernels, kernel).load()
    except Exception as error:  # a broken NumPy, LLVM or compiler pass may raise any type
        if isinstance(error, ModuleNotFoundError) and error.name == "numba":
            return "numba is not installed here"
        cause = error.__cause__ if isinstance(error, BackendError) else error
        first_line = str(cause).strip().partition("\n")[0]
        return f"numba cannot be loaded ({type(cause).__name__}: {first_line})"
    return ""


def choose_numba_or_numpy(
    operation: NumbaKernelSpec, n: int, kernel: Kernel = "auto"
) -> ChosenKernel:
    """Choose between the numba kernel and its NumPy fallback, and load its main kernel. Local.

    The choice is for vectors of at most `n` elements; short ones are not worth compiling for.

    Raises:
        ConfigError: "numba" is requested and cannot be used.
    """
    if kernel == "numpy" or (kernel == "auto" and n < operation.min_elements):
        return "numpy"
    problem = numba_import_error(operation.module, operation.main_kernel)
    if not problem:
        return "numba"
    if kernel == "numba":
        raise ConfigError(
            f'exchange.kernel = "numba", but {problem}. {REMEDY}; or set kernel = "numpy" (slower) '
            'or "auto"'
        )
    # Outside `warn_on_numba_fallback`, the warning goes to a dictionary that is discarded.
    warnings = _fallbacks.get({})
    warnings[operation.name] = (
        f"{problem}. The fallback gives the same results but {operation.cost}. {REMEDY}."
    )
    return "numpy"


def check_kernels() -> None:
    """Load a kernel of 4 bits and of top-k, or raise ConfigError. Images test numba with it."""
    for operation in (INT4, TOPK):
        choose_numba_or_numpy(operation, operation.min_elements, "numba")


@contextlib.contextmanager
def warn_on_numba_fallback(comm: Communicator, *, prints: bool = True) -> Iterator[None]:
    """Context manager that warns if any rank could not load a numba kernel in it. Collective.

    Rank 0 prints one warning per kernel, which says that a slower fallback is used.

    Args:
        comm: The ranks that build an exchange or a synchronization method in the block.
        prints: False where rank 0 of another communicator prints the warning.
    """
    warnings: dict[str, str] = {}
    token = _fallbacks.set(warnings)
    try:
        yield
    finally:
        _fallbacks.reset(token)
    by_rank = comm.allgather_json(warnings)
    if comm.rank != 0 or not prints:
        return
    failed_anywhere = {name for failed in by_rank for name in failed}
    for name in sorted(failed_anywhere - _reported):
        _reported.add(name)
        ranks = [rank for rank, failed in enumerate(by_rank) if name in failed]
        where = "" if len(ranks) == comm.size else f" on {_format_host_names(comm, ranks)}"
        text = f"{name} runs without its fast kernel{where}, because {by_rank[ranks[0]][name]}"
        warn_user(text)
        log.info("%s", text)


def _format_host_names(comm: Communicator, ranks: list[int]) -> str:
    """Format the hosts of `ranks` for a warning, as in "node1 and 2 more node(s)". Local."""
    first, *others = dict.fromkeys(comm.topology.hosts[rank] for rank in ranks)
    return f"{first} and {len(others)} more node(s)" if others else first
