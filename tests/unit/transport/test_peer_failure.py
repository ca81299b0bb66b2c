"""Errors that report the loss of another process get exit code 71; the user's own keep 70."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest
import torch.distributed as dist

from hpctrain.errors import RendezvousTimeoutError
from hpctrain.runs.run_folder import RunFolder, make_write_error
from hpctrain.runs.status import read_status
from hpctrain.transport.failure_detection.failure_kinds import exit_code_for_exception

HorovodError = type(
    "HorovodInternalError", (RuntimeError,), {"__module__": "horovod.common.exceptions"}
)


def raised_from(cause):
    error = ValueError("training failed")
    error.__cause__ = cause
    return error


def raised_in(module, error):
    names = {"__name__": module, "error": error}
    with pytest.raises(type(error)):
        exec("raise error", names)
    return error


@pytest.mark.parametrize(
    "error",
    [
        RuntimeError("[gloo/transport/tcp/pair.cc:534] Connection closed by peer [10.0.0.2]:1"),
        RuntimeError("[../gloo/transport/tcp/unbound_buffer.cc:81] Timed out waiting 5000ms"),
        dist.DistBackendError("NCCL error: remote process exited or there was a network error"),
        dist.DistNetworkError("Failed to recv, got 0 bytes. Connection was likely closed."),
        HorovodError("Horovod has been shut down. This was caused by an exception on one rank"),
        RuntimeError("DataLoader worker (pid 17) is killed by signal: Killed. "),
        RuntimeError("DataLoader worker (pid(s) 17, 18) exited unexpectedly"),
        raised_in("torch.multiprocessing.reductions", ConnectionResetError(104, "reset by peer")),
        RuntimeError("DataLoader timed out after 60 seconds"),
        RendezvousTimeoutError("a rank is late"),
        make_write_error(Path("run"), OSError(errno.ETIMEDOUT, "timed out")),
        raised_from(dist.DistStoreError("wait timeout after 600000ms")),
    ],
    ids=lambda error: str(error)[:40],
)
def test_the_loss_of_another_process_can_be_retried(error):
    assert exit_code_for_exception(error) == 71


@pytest.mark.parametrize(
    "error",
    [
        RuntimeError("mat1 and mat2 shapes cannot be multiplied"),
        RuntimeError("Caught RuntimeError in DataLoader worker process 0."),
        RuntimeError("[enforce fail at gloo/transport/tcp/pair.cc:456] op.preamble.length"),
        dist.DistBackendError("NCCL error: ncclInvalidUsage: Duplicate GPU detected"),
        HorovodError("Mismatched ALLREDUCE tensor shapes"),
        raised_in("my_logger", ConnectionResetError(104, "Connection reset by peer")),
    ],
    ids=lambda error: str(error)[:40],
)
def test_errors_that_would_recur_are_final(error):
    assert exit_code_for_exception(error) == 70


@pytest.mark.parametrize("order", [(70, 71), (71, 70)])
@pytest.mark.parametrize("ranks", [(0, 1), (1, 0), (1, 2)])
def test_the_status_keeps_the_original_failure_and_not_the_peers_errors(order, ranks, tmp_path):
    """One rank raises an exception, and the others may notice that before it has aborted."""
    folder = RunFolder(tmp_path)
    folder.update_status(5, 0, 0.0)
    for rank, code in zip(ranks, order, strict=True):
        folder.record_abort(rank, code) if rank else folder.write_final_status(
            "failed", 5, 0, 0.0, code
        )
    assert read_status(tmp_path).exit_code == 70
