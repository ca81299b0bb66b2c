"""Which exceptions count as faults of the hardware, and which as the program's."""

import errno
import os

import pytest
import torch

from hpctrain import errors
from hpctrain.transport.failure_detection.failure_kinds import (
    classify_failure,
    exit_code_for_exception,
)

ADVICE = "\nCompile with `TORCH_USE_CUDA_DSA` to enable device-side assertions."


def os_error(code):
    return OSError(code, os.strerror(code), "shard.tar")


def wrapped(error, context):
    error.__context__ = context
    return error


@pytest.mark.parametrize(
    ("error", "kind", "code"),
    [
        (RuntimeError("CUDA error: uncorrectable ECC error encountered" + ADVICE), "device", 71),
        (RuntimeError("CUDA error: CUDA-capable device(s) is/are busy"), "device", 71),
        (RuntimeError("CUDA error: invalid device ordinal" + ADVICE), "call", 70),
        (RuntimeError("CUDA error: initialization error"), "call", 70),
        (RuntimeError("CUDA error: operation failed due to an error during capture"), "call", 70),
        (RuntimeError("CUDA error: PTX was compiled with an unsupported toolchain."), "call", 70),
        (RuntimeError("Triton Error [CUDA]: device kernel image is invalid"), "call", 70),
        (RuntimeError("CUDA error: insufficient resources when calling cusparseSpMM"), "call", 70),
        (RuntimeError("CUDA error: a text that is not known" + ADVICE), "device", 71),
        (
            RuntimeError("Unexpected error from cudaGetDeviceCount(): invalid device ordinal"),
            "device",
            71,
        ),
        (RuntimeError("HIP error: unspecified launch failure"), "gpu", 70),
        (RuntimeError("CUDA error: an illegal memory access was encountered" + ADVICE), "gpu", 70),
        (RuntimeError("CUDA error: CUBLAS_STATUS_NOT_INITIALIZED in cublasCreate"), "gpu", 70),
        (RuntimeError("cuDNN error: CUDNN_STATUS_EXECUTION_FAILED"), "gpu", 70),
        (RuntimeError("NCCL error in: x.cpp:1, unhandled cuda error"), "gpu", 70),
        (RuntimeError("NCCL error: unhandled cuda error: uncorrectable ECC error"), "device", 71),
        (errors.MixedGpusError("A100, H200"), "later", 69),
        (errors.WriteError(f"cannot write: {os.strerror(errno.EDQUOT)}"), "later", 73),
        (errors.WriteError(f"cannot write: {os.strerror(errno.ENOSPC)}"), "later", 73),
        (errors.WriteError(f"cannot write: {os.strerror(errno.EACCES)}"), "permanent", 73),
        (RuntimeError("No CUDA GPUs are available"), "device", 71),
        (wrapped(errors.BackendError("x"), RuntimeError("CUDA unknown error")), "device", 71),
        (RuntimeError("CUDA error: device-side assert triggered" + ADVICE), "error", 70),
        (RuntimeError("NCCL error: Cuda failure 'device-side assert triggered'"), "error", 70),
        (RuntimeError("NCCL error: remote process exited"), "lost", 71),
        (RuntimeError("[gloo/transport/tcp] Connection timed out"), "lost", 71),
        (RuntimeError("CUDA error: out of memory"), "memory", 70),
        (torch.cuda.OutOfMemoryError("Tried to allocate 2 GiB"), "memory", 70),
        (MemoryError(), "memory", 70),
        (os_error(errno.EIO), "io", 71),
        (os_error(errno.ESTALE), "io", 71),
        (OSError("Caught OSError in DataLoader worker.\nOSError: [Errno 5] disk"), "io", 71),
        (wrapped(errors.DataError("cannot be read"), os_error(errno.EIO)), "io", 71),
        (os_error(errno.ENOENT), "error", 70),
        (os_error(errno.EACCES), "error", 70),
        (errors.DataError("truncated"), "error", 65),
        (errors.ConfigError("lr.base"), "permanent", 78),
        (errors.NonFinite("loss"), "nan", 70),
        (wrapped(SystemExit(3), os_error(errno.EIO)), "permanent", 3),
    ],
)
def test_each_error_gets_its_failure_kind_and_exit_code(error, kind, code):
    assert (classify_failure(error), exit_code_for_exception(error)) == (kind, code)
