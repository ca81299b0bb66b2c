"""When a script's `MPI.Finalize()` or `hvd.shutdown()` joins the other ranks and takes place."""

from __future__ import annotations

import contextlib
import os
from types import ModuleType
from unittest.mock import Mock

import pytest

from hpctrain.custom_loop.core.finalization import Finalization
from hpctrain.errors import EXIT_STOPPED
from hpctrain.transport.failure_detection.failure_reports import record_exit_code


class Rank:
    """A rank whose library, training and guard only record what they are asked to do."""

    def __init__(self):
        self.events = []
        self.withholds = False
        self.guard = Mock()
        self.library = ModuleType("library")
        self.library.shutdown = lambda: self.events.append("shutdown")
        self.library.finalize = lambda: self.events.append("finalize")
        self.finalization = Finalization(self.guard, lambda: "finalize" in self.events)
        self.finalization.training = self
        self.finalization.intercept([(self.library, "shutdown"), (self.library, "finalize")])
        self.finalize = self.library.finalize

    def join_before_finalize(self):
        self.events.append("join")
        return self.withholds

    def complete_at_exit(self):
        self.events.append("complete")


@pytest.fixture
def rank(monkeypatch):
    monkeypatch.setattr(os, "_exit", Mock())
    record_exit_code(0)
    yield Rank()
    record_exit_code(0)


def throw(kind, *arguments):
    raise kind(*arguments)


def in_finally(finalize, *error):
    try:
        throw(*error)
    finally:
        finalize()


def in_exit_method(finalize, *error):
    with contextlib.ExitStack() as stack:
        stack.callback(finalize)
        throw(*error)


def in_context_manager(finalize, *error):
    @contextlib.contextmanager
    def session():
        try:
            yield
        finally:
            finalize()

    with session():
        throw(*error)


def in_generator(finalize, *error):
    def batches():
        try:
            yield
        finally:
            finalize()

    for _ in batches():
        throw(*error)


def before_raise(finalize, *error):
    try:
        throw(*error)
    except BaseException:
        finalize()
        raise


def before_another_error(finalize, *error):
    try:
        throw(LookupError)
    except LookupError:
        finalize()
        throw(*error)


def before_later_raise(finalize, *error):
    try:
        throw(*error)
    except BaseException as caught:
        kept = caught
        finalize()
    raise kept


def in_nested_handler(finalize, *error):
    try:
        throw(*error)
    finally:
        try:
            throw(LookupError)
        except LookupError:
            finalize()


@pytest.mark.parametrize(
    "error",
    [(ValueError,), (KeyboardInterrupt,), (SystemExit, 1), (SystemExit, "message")],
    ids=["exception", "interrupt", "exit code", "exit message"],
)
@pytest.mark.parametrize(
    "script",
    [
        in_finally,
        in_exit_method,
        in_context_manager,
        in_generator,
        before_raise,
        before_another_error,
        before_later_raise,
        in_nested_handler,
    ],
)
def test_a_failing_rank_neither_joins_nor_finalizes(rank, script, error):
    with pytest.raises(error[0]):
        script(rank.finalize, *error)
    assert rank.events == []


@pytest.mark.parametrize("code", [None, 0, EXIT_STOPPED])
@pytest.mark.parametrize("script", [in_finally, in_exit_method, in_context_manager, before_raise])
def test_a_success_or_a_stop_joins_at_the_call(rank, script, code):
    with pytest.raises(SystemExit):
        script(rank.finalize, SystemExit, code)
    assert rank.events == ["join", "finalize"]


def test_an_except_block_joins_when_it_has_handled_its_exception(rank):
    try:
        throw(LookupError, "no more data")
    except LookupError as error:
        print(error)
        rank.library.shutdown()
        rank.library.finalize()
    assert rank.events == ["join", "shutdown", "finalize"]


def test_a_caller_that_catches_the_error_can_still_exit_with_a_code(rank):
    try:
        in_finally(rank.finalize, ValueError)
    except ValueError:
        print("the script will exit with code 1")
    assert rank.events == []
    rank.finalization.finish_at_exit()
    assert rank.events == ["complete", "finalize"]


def test_an_error_of_the_postponed_join_ends_the_job(rank):
    rank.join_before_finalize = Mock(side_effect=OSError)
    try:
        throw(LookupError)
    except LookupError:
        rank.finalize()
    rank.guard.abort_with_exception.assert_called_once()


def test_an_atexit_handler_does_not_join_after_an_error_code(rank):
    record_exit_code(3)
    rank.finalize()
    assert rank.events == []


def test_mpi_outlives_a_withheld_checkpoint_and_is_finalized_once(rank):
    os_exit = os._exit
    rank.withholds = True
    rank.library.finalize()
    rank.library.shutdown()
    rank.finalization.finish_at_exit()
    assert rank.events == ["join", "join", "complete", "finalize"]
    assert os._exit is os_exit


@pytest.mark.parametrize(("code", "events"), [(0, ["join", "complete", "finalize"]), (1, [])])
def test_os_exit_shows_the_error_and_finalizes_only_a_success(rank, code, events, capsys):
    os_exit = os._exit
    with pytest.raises(ValueError, match="damaged"):
        in_finally(lambda: (rank.finalize(), os._exit(code)), ValueError, "damaged")
    assert rank.events == events
    assert "ValueError: damaged" in capsys.readouterr().err
    os_exit.assert_called_once_with(code)
