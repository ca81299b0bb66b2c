"""Classifies an uncaught exception, which gives the exit code and tells whether a retry can help.

The patterns need not be complete. An exception that none of them knows is an ordinary "error", and
a job script retries it until it recurs (launch/restart/decision.py).
"""

from __future__ import annotations

import re
from typing import Literal

from hpctrain import errors
from hpctrain.transport.failure_detection.peer_failure_detection import is_peer_failure

FailureKind = Literal[
    "device", "gpu", "call", "io", "later", "permanent", "memory", "nan", "error", "exit", "lost",
    "crash",
]  # fmt: skip
"""The kinds of failure. If the ranks report several, the earliest in this list is the cause.

- device: This rank's own GPU has failed, is busy or is missing.
- gpu: A GPU's kernel or library has failed, which the program or the device may have caused.
- call: CUDA has refused a call. That is the program's fault, unless the node fails its probe.
- io: A file system or a connection has failed.
- later: Only a later job may succeed, because the quota is full or the GPUs are of mixed models.
- permanent: Wrong usage or settings, changed data, `sys.exit` in training, or a repeated stall.
- memory: The host or a GPU is out of memory.
- nan: The loss, a gradient or the state holds inf or NaN.
- error: Any other exception.
- exit: The program has ended by itself before it trained, with a code that Python does not tell.
- lost: Another process has died, or a wait has timed out.
- crash: This rank has died of a signal such as SIGABRT, with which NCCL answers a GPU fault.
"""

KERNEL_ADVICE = (
    "The likely cause is an index out of range, such as a token id or a label, or too little GPU "
    "memory. CUDA_LAUNCH_BLOCKING=1 or a run on the CPU shows where"
)

_EXIT_INTERRUPTED = 130  # 128 + SIGINT, as in a shell
_GPU_ERROR = re.compile(
    r"\b(CUDA|HIP|ROCm)( driver| runtime| unknown)? (error|failure)|Triton Error \[(CUDA|HIP)\]"
    r"|(CUBLAS|CUDNN|HIPBLAS|ROCBLAS)_STATUS_(EXECUTION_FAILED|INTERNAL_ERROR)|HSA_STATUS_ERROR"
    r"|No (CUDA|HIP) GPUs are available|no GPUs found|Found no NVIDIA driver|uncorrectable ECC"
    r"|CUDA driver initialization failed|Unexpected error from (cuda|hip)GetDeviceCount",
    re.IGNORECASE,
)
_GPU_MISUSE = re.compile(
    # torch appends advice on "device-side assertions" to every CUDA error, hence "triggered".
    r"device-side assert triggered|HSA_STATUS_ERROR_EXCEPTION|invalid (configuration )?argument"
    r"|no kernel image|invalid device function|too many resources|stream is capturing"
    r"|_STATUS_(INVALID_VALUE|NOT_SUPPORTED|BAD_PARAM)|driver version is insufficient"
)
"""GPU errors that the program or its installation causes, and that say nothing about the node."""
_REFUSED_CALL = re.compile(
    r"\bcaptur(e|ed|ing)\b|initialization error|invalid (device (ordinal|context)|resource handle)"
    r"|unsupported toolchain|PTX JIT|kernel image is invalid|symbol not found|peer access"
    r"|insufficient resources|operation not (supported|permitted)|(already|not) (mapped|registered)"
)
_KERNEL_ERROR = re.compile(
    r"launch failure|illegal (memory access|instruction)|misaligned address|unhandled \w+ error"
    r"|(BLAS|CUDNN)_STATUS_|HSA_STATUS_ERROR_MEMORY"
)
"""GPU errors that follow a bad index or a lack of memory, but also a fault of the device."""
_DISK_FULL = re.compile("Disk quota exceeded|No space left on device")
_OUT_OF_MEMORY = re.compile(r"out of memory|DefaultCPUAllocator|_STATUS_ALLOC_FAILED")


def classify_failure(error: BaseException) -> FailureKind:
    """Return the kind of an uncaught exception."""
    if not isinstance(error, Exception):
        return "permanent"  # SystemExit and KeyboardInterrupt
    chain = list(errors.exception_chain(error))
    if text := " ".join(map(errors.exception_text, filter(_is_own_device_error, chain))):
        # All ranks raise a copy of rank 0's error, which says nothing about their own nodes.
        if any(isinstance(link, errors.RankZeroError) for link in chain):
            return "lost"
        if _REFUSED_CALL.search(text) and not re.search("uncorrectable|GetDeviceCount", text):
            return "call"
        return "gpu" if _KERNEL_ERROR.search(text) and "uncorrectable" not in text else "device"
    if isinstance(error, errors.TransientIOError | errors.WriteTimeoutError):
        return "io"
    # Check this before the I/O errors, because a lost peer often shows as a connection error.
    if _is_lost_process(error):
        return "lost"
    if errors.is_transient_io_error(error):
        return "io"
    is_disk_full = isinstance(error, errors.WriteError) and _DISK_FULL.search(str(error))
    if is_disk_full or isinstance(error, errors.MixedGpusError):
        return "later"
    if any(map(_is_out_of_memory, chain)):
        return "memory"
    if isinstance(error, errors.NonFinite):
        return "nan"
    if isinstance(error, errors.DataMismatchError):
        return "permanent"
    # Any other DataError may wrap an error of the user's dataset, which may not happen again.
    if isinstance(error, errors.HpctrainError) and not isinstance(error, errors.DataError):
        return "permanent"
    return "error"


def is_hidden_by_exit(error: BaseException) -> bool:
    """Return True if `sys.exit(1)` in an exception's handler only passes that exception on.

    Hydra and other frameworks end like that. But an ordinary error that the script has caught
    itself, or one that stands for an exit code, as Click's do, leads to a deliberate exit.
    """
    kind = classify_failure(error)
    if kind in ("device", "gpu", "call", "io", "later", "lost"):
        return True
    trace = error.__traceback__  # a traceback begins at the frame that caught the exception
    is_caught_by_script = trace and trace.tb_frame.f_globals.get("__name__") == "__main__"
    is_exit = kind == "permanent" or getattr(error, "exit_code", None) == 1
    return not (is_caught_by_script or is_exit)


def exit_code_for_exception(error: BaseException) -> int:
    """Return the process exit code that corresponds to an exception."""
    if isinstance(error, SystemExit):
        if error.code is None or isinstance(error.code, int):
            return error.code or 0
        return 1  # Python's code for sys.exit("message")
    if isinstance(error, KeyboardInterrupt):
        return _EXIT_INTERRUPTED
    if classify_failure(error) in ("device", "io", "lost"):
        return errors.EXIT_PROCESS_LOST
    if isinstance(error, errors.HpctrainError):
        return error.exit_code
    return errors.EXIT_INTERNAL


def _is_own_device_error(error: BaseException) -> bool:
    if isinstance(error, errors.MissingGpuError):
        return error.is_own
    # An HpctrainError may quote another rank's GPU error, so ignore its text. A GPU error of this
    # rank appears separately in the exception chain.
    if isinstance(error, errors.HpctrainError) or _is_out_of_memory(error):
        return False
    text = errors.exception_text(error)
    return bool(_GPU_ERROR.search(text)) and not _GPU_MISUSE.search(text)


def _is_lost_process(error: BaseException) -> bool:
    if isinstance(error, errors.HpctrainError):
        return error.exit_code == errors.EXIT_PROCESS_LOST
    # An NCCL error can also wrap this rank's own device-side assertion or out-of-memory error.
    if _is_out_of_memory(error) or "device-side assert triggered" in errors.exception_text(error):
        return False
    return is_peer_failure(error)


def _is_out_of_memory(error: BaseException) -> bool:
    if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
        return True
    text = errors.exception_text(error)
    return isinstance(error, RuntimeError) and bool(_OUT_OF_MEMORY.search(text))
