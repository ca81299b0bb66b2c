"""An error of rank 0 reaches the other ranks with its class and its message."""

from __future__ import annotations

import json

import pytest

from hpctrain.runs.lock.lease import FolderLockLostError
from hpctrain.transport.failure_detection.failure_kinds import classify_failure
from hpctrain.transport.shared_errors import run_on_rank_zero
from hpctrain.transport.threads import run_threads


def catch_on_two_ranks(error):
    def fail():
        raise error

    def program(comm):
        with pytest.raises(Exception) as caught:  # noqa: PT011, B017 - the caller checks its class
            run_on_rank_zero(comm, fail)
        assert run_on_rank_zero(comm, lambda: comm.rank + 1) == 1
        return caught.value

    return run_threads(2, program)


@pytest.mark.parametrize(
    "error",
    [FolderLockLostError("lost"), FileNotFoundError(2, "gone"), json.JSONDecodeError("bad", "", 0)],
)
def test_the_copy_has_the_class_and_the_message(error):
    original, copy = catch_on_two_ranks(error)
    assert original is error
    assert (type(copy), str(copy)) == (type(error), str(error))


def test_a_local_class_arrives_as_its_base_with_the_original_traceback():
    class LocalError(ValueError):
        pass

    _, copy = catch_on_two_ranks(LocalError("odd"))
    assert type(copy) is ValueError
    assert "in fail" in str(copy.__cause__)


def test_a_gpu_error_blames_only_the_node_of_rank_zero():
    errors = catch_on_two_ranks(RuntimeError("CUDA error: uncorrectable ECC error encountered"))
    assert [classify_failure(error) for error in errors] == ["device", "lost"]
