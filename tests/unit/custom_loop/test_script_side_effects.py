"""`track` leaves a script's profiler, loaders and children alone, and warns without patches."""

from __future__ import annotations

import cProfile
import gc
import multiprocessing
import signal
import sys
import time
from contextlib import contextmanager

import pytest
import torch
from torch.utils.data import DataLoader

from hpctrain.control.stop_request import StopRequestWatcher
from hpctrain.custom_loop.resume import instance_finder
from hpctrain.runs.resume_warnings import read_resume_warnings
from tests.support import stoppable_job
from tests.support.omitted_state import OMISSIONS, Hidden, once
from tests.support.prefetchers import Ahead, counted, inner, job
from tests.support.resuming import Script

FORK = multiprocessing.get_context("fork")
forks = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


def ignore(*_):
    pass


@contextmanager
def python_profiler():
    sys.setprofile(ignore)
    try:
        yield
    finally:
        sys.setprofile(None)


@pytest.mark.slow
@pytest.mark.parametrize("profiler", [python_profiler, cProfile.Profile])
def test_a_users_profiler_stays_installed_and_a_prefetcher_still_resumes_exactly(
    tmp_path, profiler
):
    def loop(track, loader, train):
        sys.settrace(None)  # of a coverage tool, in this rank's thread
        with profiler():
            hook = sys.getprofile()

            def checked(*args):
                assert sys.getprofile() is hook
                train(*args)

            counted(track, loader, checked)
        assert sys.gettrace() is None

    parts = [job(tmp_path / "parts", loop, stop, Ahead) for stop in (2, 3, None)]
    assert sum(parts, []) == job(tmp_path / "whole", counted, give=Ahead)
    assert not read_resume_warnings(tmp_path / "parts")


def test_a_profiler_that_starts_at_the_first_batch_is_not_removed(tmp_path):
    def loop(track, loader, train):
        batches = iter(loader)
        train_on = next(batches)
        with python_profiler():
            train(train_on)
            train(next(batches))
            assert sys.getprofile() is ignore

    job(tmp_path, loop)


def test_a_profiler_and_a_debugger_together_cause_a_resume_warning(tmp_path):
    def loop(track, loader, train):
        sys.settrace(ignore)
        with python_profiler():
            counted(track, loader, train)
            assert sys.gettrace() is sys.getprofile() is ignore

    job(tmp_path, loop, give=Ahead)
    assert "both a profiler and a debugger" in read_resume_warnings(tmp_path)[0][1]


@pytest.mark.slow
def test_a_prefetching_loop_after_a_plain_loop_resumes_exactly(tmp_path):
    def loop(*args):
        counted(*args)
        inner(*args)

    parts = [job(tmp_path / "parts", loop, stop) for stop in (14, None)]
    assert sum(parts, []) == job(tmp_path / "whole", loop)


def test_the_class_of_a_tracked_loader_makes_ordinary_loaders(tmp_path):
    def loop(track, loader, train):
        class Derived(type(loader)):
            pass

        for kind, expected in ((type(loader), DataLoader), (Derived, Derived)):
            other = kind([7, 8], batch_size=None)
            assert (type(other), list(other)) == (expected, [7, 8])

    job(tmp_path, loop)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "created_at", "stop_at"),
    [
        ("ReduceLROnPlateau", 0, 7),
        ("LambdaLR", 0, 7),
        ("LambdaLR", 6, 6),
        ("AveragedModel", 0, 6),
        ("AveragedModel", 6, 6),
        ("GradScaler", 0, 6),
        ("GradScaler", 6, None),
    ],
)
def test_a_hidden_object_that_is_first_used_late_causes_a_warning(
    tmp_path, name, created_at, stop_at
):
    category, make, act = OMISSIONS[name]

    class Late(Script):
        def batch(self, inputs, step):
            super().batch(inputs, step)
            if step == created_at:
                self.extra = Hidden(make(self))
            if step >= 6:
                act(self.extra.value, self)

    script = Late()
    script.given["scheduler"] = torch.optim.lr_scheduler.StepLR(script.optimizer, 1)
    if not created_at:
        script.extra = Hidden(make(script))
    once(script, tmp_path, stop_at)
    ((reported, text),) = read_resume_warnings(tmp_path)
    assert (reported, name in text) == (category, True)


def test_the_heap_is_searched_only_if_there_may_be_a_new_instance(monkeypatch):
    class Thing:
        pass

    finder = instance_finder.InstanceFinder(Thing)
    for _ in range(2):  # the second one replaces the first
        held = [Thing()]
        assert finder.find_new() == held
    monkeypatch.delattr(instance_finder, "gc")
    assert finder.find_new() == []


def test_an_instance_is_found_after_gc_freeze():
    class Thing:
        pass

    thing = Thing()
    gc.collect()
    gc.freeze()
    assert instance_finder.InstanceFinder(Thing).find_new() == [thing]


@forks
def test_a_forked_child_gets_the_original_signal_handlers(request):
    def check():
        assert [signal.getsignal(number) for number in numbers] == before
        assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == mask

    of_pytest = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, of_pytest))
    numbers = signal.SIGTERM, signal.SIGINT, signal.SIGUSR1
    before = [signal.getsignal(number) for number in numbers]
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    children = FORK.Process(target=check), FORK.Process(target=time.sleep, args=(60,))
    with StopRequestWatcher(), StopRequestWatcher():
        for child in children:
            child.start()
        children[1].terminate()
    for child in children:
        child.join()
    assert [child.exitcode for child in children] == [0, -signal.SIGTERM]
    check()


@forks
def test_a_multiprocessing_pool_can_still_kill_its_busy_worker():
    with StopRequestWatcher(), FORK.Pool(1, time.sleep, (60,)) as pool:
        (worker,) = pool._pool
    assert worker.exitcode == -signal.SIGKILL


@pytest.mark.slow
@pytest.mark.usefixtures("saves_variables")
@pytest.mark.parametrize("stop_at", [None, 2], ids=["first job", "resumed"])
def test_break_ends_a_wrapped_loop_without_the_garbage_collector(stop_at, tmp_path):
    """If hpctrain kept the wrapper's frame in a cycle, the loop would outlive its `break`."""

    def progress_bar(items):
        for item in items:  # noqa: UP028 - `yield from` would close the loop itself
            yield item

    def request_checkpoint(checkpointer):
        checkpointer._tasks.wait_for_current_task()
        checkpointer._overdue = True

    def script(job):
        scheduler = torch.optim.lr_scheduler.StepLR(job.optimizer, 2)
        with job.track() as track:
            manager = track._context.resume_manager
            for epoch in progress_bar(track.epochs(8)):
                request_checkpoint(manager._run_manager.checkpointer)
                job.train()
                scheduler.step()
                if epoch == 1:
                    break
            after_epochs = manager.position.loops.depth
            for step in progress_bar(track.steps(8)):
                request_checkpoint(manager._run_manager.checkpointer)
                job.loss(torch.ones(2, 4)).backward()
                job.optimizer.step()
                if step == 3:
                    break
            assert (after_epochs, manager.position.loops.depth) == (0, 0)

    gc.disable()
    try:
        if stop_at:
            assert stoppable_job.launch(script, tmp_path, stop_at) == [None]
        complete = stoppable_job.launch(script, tmp_path)
        assert stoppable_job.launch(script, tmp_path) == complete
    finally:
        gc.enable()
