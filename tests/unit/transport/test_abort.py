"""The abort guard reports a failure once, and ends all ranks with the right exit code."""

from __future__ import annotations

import io
import sys
import threading
from types import SimpleNamespace

import pytest

from hpctrain.errors import BackendError, DataError, UsageError
from hpctrain.transport.failure_detection.abort import AbortAllRanksGuard
from hpctrain.transport.failure_detection.failure_kinds import exit_code_for_exception


def fake_exits(is_shared):
    return SimpleNamespace(
        is_open=True,
        wait_for_same_error=lambda text, timeout_s: is_shared(text),
        announce_code=lambda code: None,
        receive_neighbor_code=lambda: 0,
    )


class Fake:
    def __init__(self, *, all_leave: bool = False) -> None:
        self.codes: list[int] = []
        self.guard = AbortAllRanksGuard(
            label="rank 0/2 here",
            rank=0,
            abort_all=self.codes.append,
            exits=fake_exits(lambda word: all_leave),
        )


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (SystemExit(), 0),
        (SystemExit(75), 75),
        (SystemExit("text"), 1),
        (DataError("x"), 65),
        (BackendError("x"), 69),
        (KeyboardInterrupt(), 130),
        (ZeroDivisionError(), 70),
    ],
)
def test_each_exception_type_maps_to_its_exit_code(error: BaseException, code: int) -> None:
    assert exit_code_for_exception(error) == code


def test_an_exception_ends_all_ranks(capsys: pytest.CaptureFixture[str]) -> None:
    fake = Fake()
    codes: list[int] = []
    fake.guard.before_abort.append(codes.append)
    with pytest.raises(SystemExit), fake.guard.abort_on_error():
        raise ZeroDivisionError("boom")
    assert fake.codes == codes == [70]
    lines = capsys.readouterr().err.splitlines()
    assert all(line.startswith("[rank 0/2 here] ") for line in lines)
    assert lines[0].endswith("Traceback (most recent call last):")
    assert lines[-1].endswith("ZeroDivisionError: boom")


@pytest.mark.parametrize(("rank", "waits_s"), [(0, 0.0), (1, 5.0), (900, 5.0)])
def test_rank_0_reports_a_common_error_first(monkeypatch, rank, waits_s):
    waited: list[float] = []
    monkeypatch.setattr("time.sleep", waited.append)
    guard = AbortAllRanksGuard(
        label="", rank=rank, abort_all=lambda _: None, exits=fake_exits(lambda word: False)
    )
    with pytest.raises(SystemExit), guard.abort_on_error():
        raise DataError("all ranks read the same file")
    assert waited == [waits_s]


def test_a_rank_stops_waiting_once_its_lost_peer_is_reported_killed(monkeypatch, tmp_path):
    pauses = []

    def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == 2:
            (tmp_path / "killed").touch()

    monkeypatch.setattr("time.sleep", sleep)
    monkeypatch.setenv("HPCTRAIN_REPORTS", str(tmp_path))
    fake = Fake()
    with pytest.raises(SystemExit):
        fake.guard.abort_with_exception(RuntimeError("NCCL communicator was aborted"))
    assert (pauses, fake.codes) == ([0.1, 0.1, 0], [71])


def test_an_error_with_a_remedy_has_no_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    fake = Fake()
    with pytest.raises(SystemExit), fake.guard.abort_on_error():
        raise DataError("file x ends early\nfetch it again")
    assert fake.codes == [65]
    assert capsys.readouterr().err.splitlines() == [
        "[rank 0/2 here] DataError: file x ends early",
        "[rank 0/2 here] fetch it again",
    ]


@pytest.mark.parametrize("rank", [0, 1])
def test_a_user_error_on_all_ranks_prints_once_without_an_abort(rank, capsys):
    codes = []
    guard = AbortAllRanksGuard(
        label="",
        rank=rank,
        abort_all=codes.append,
        exits=fake_exits(lambda word: word == "DataError: x"),
    )
    guard.before_abort.append(lambda code: codes.append(-code))
    with pytest.raises(SystemExit) as left, guard.abort_on_error():
        raise DataError("x")
    assert (left.value.code, codes) == (65, [-65])
    assert capsys.readouterr().err.count("x") == (rank == 0)


def test_a_callback_that_fails_does_not_stop_the_abort() -> None:
    fake = Fake()
    fake.guard.before_abort.append(lambda code: 1 // 0)  # type: ignore[arg-type, return-value]
    with pytest.raises(SystemExit):
        fake.guard.abort_all_ranks(3)
    assert fake.codes == [3]


@pytest.mark.parametrize(("code", "all_leave"), [(0, False), (None, False), (75, True)])
def test_a_clean_exit_or_an_exit_of_all_ranks_causes_no_abort(
    code: int | None, all_leave: bool
) -> None:
    fake = Fake(all_leave=all_leave)
    with pytest.raises(SystemExit) as caught, fake.guard.abort_on_error():
        sys.exit(code)
    assert caught.value.code == code
    assert fake.codes == []


def test_an_exit_of_one_rank_aborts_all_ranks(capsys: pytest.CaptureFixture[str]) -> None:
    fake = Fake()
    with pytest.raises(SystemExit), fake.guard.abort_on_error():
        sys.exit(75)
    assert fake.codes == [75]
    assert "exits with code 75 while other ranks continue" in capsys.readouterr().err


def test_hooks_catch_uncaught_exceptions(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    monkeypatch.setattr(threading, "excepthook", threading.__excepthook__)
    fake = Fake()
    fake.guard.install_excepthooks()

    def body() -> None:
        raise OSError("gone")

    thread = threading.Thread(target=body, name="loader")
    thread.start()
    thread.join()
    assert fake.codes == [70]
    assert "in thread loader" in capsys.readouterr().err
    other = Fake()
    other.guard.install_excepthooks()
    with pytest.raises(SystemExit):
        sys.excepthook(DataError, DataError("bad"), None)
    assert other.codes == [65]


def test_the_traceback_bypasses_the_stderr_buffer_of_torchs_excepthook(monkeypatch) -> None:
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    monkeypatch.setattr(sys, "__stderr__", terminal := io.StringIO())
    Fake().guard.install_excepthooks()
    with pytest.raises(SystemExit):
        sys.excepthook(OSError, OSError("gone"), None)
    assert "OSError: gone" in terminal.getvalue()


def test_higher_ranks_let_lower_ones_print_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """So an error that all ranks have is printed by rank 0, whose abort ends the others."""
    pauses: list[float] = []
    monkeypatch.setattr("time.sleep", pauses.append)
    for rank in (0, 1, 2, 1000):
        guard = AbortAllRanksGuard(
            label="", rank=rank, abort_all=id, exits=fake_exits(lambda word: False)
        )
        with pytest.raises(SystemExit):
            guard.abort_all_ranks(1)
    assert pauses[0] == 0
    assert 0 < pauses[1] < pauses[2] <= pauses[3] <= 1


def test_a_clean_exit_exception_acts_like_sys_exit(monkeypatch):
    fake, hooks = Fake(), (sys.excepthook, threading.excepthook)
    monkeypatch.setattr("threading.Timer.start", lambda timer: None)
    fake.guard.is_clean_exit = lambda error: isinstance(error, NameError)
    try:
        fake.guard.install_excepthooks()
        with pytest.raises(SystemExit) as left:
            sys.excepthook(NameError, NameError("loss"), None)
    finally:
        sys.excepthook, threading.excepthook = hooks
    assert (left.value.code, fake.codes) == (0, [])


@pytest.mark.parametrize("ending", [lambda: None, lambda: 1 / 0, sys.exit])
@pytest.mark.parametrize("owner", [sys, threading])
def test_the_scripts_excepthook_runs_before_the_abort(owner, ending, monkeypatch):
    fake = Fake()
    monkeypatch.setattr(owner, "excepthook", lambda *_: (fake.codes.append(-1), ending()))
    fake.guard.install_excepthooks()
    failure = (KeyError, KeyError("label"), None)
    arguments = failure if owner is sys else [threading.ExceptHookArgs((*failure, None))]
    with pytest.raises(SystemExit):
        owner.excepthook(*arguments)
    assert fake.codes == [-1, 70]


def test_a_hook_that_hangs_does_not_prevent_the_abort(monkeypatch):
    guard = Fake().guard
    aborted = threading.Event()
    waits = []
    monkeypatch.setattr("hpctrain.transport.failure_detection.abort._HOOK_TIMEOUT_S", 0.01)
    monkeypatch.setattr(guard, "abort_with_exception", lambda error: aborted.set())
    monkeypatch.setattr(sys, "excepthook", lambda *_: waits.append(aborted.wait(60)))
    guard.install_excepthooks()
    sys.excepthook(KeyError, KeyError("label"), None)
    assert waits == [True]


@pytest.mark.parametrize("has_own_hook", [False, True])
def test_torchs_excepthook_neither_hides_a_user_hook_nor_prints_twice(
    has_own_hook, monkeypatch, capsys
):
    import torch.distributed as dist

    monkeypatch.setattr(sys, "excepthook", print if has_own_hook else sys.__excepthook__)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    dist.destroy_process_group()
    Fake().guard.install_excepthooks()
    with pytest.raises(SystemExit):
        sys.excepthook(KeyError, KeyError("label"), None)
    output = capsys.readouterr()
    assert (output.out.count("label"), output.err.count("label")) == (has_own_hook, 1)


@pytest.mark.parametrize("text", ["0", "-1", "soon"])
def test_a_wrong_exit_timeout_is_refused(text, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_EXIT_TIMEOUT", text)
    with pytest.raises(UsageError, match=f"HPCTRAIN_EXIT_TIMEOUT={text}: give a duration"):
        Fake()
