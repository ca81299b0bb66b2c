"""A job answers every request, and nothing that goes wrong in a profile reaches its loop."""

import errno
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import torch

from hpctrain.cli.profile_run import profile
from hpctrain.control import stop_request
from hpctrain.custom_loop.core import watchdog
from hpctrain.errors import BackendError, DataError, UsageError
from hpctrain.profiling import client, job_profiler, recording_limit, request
from hpctrain.profiling.flops import count_flops
from hpctrain.profiling.request import ProfileRequest, write_request
from hpctrain.profiling.trace import read_trace
from hpctrain.runs.run_folder import RunFolder
from hpctrain.runs.status import RunStatus
from hpctrain.torch_compat import is_profiler_enabled
from hpctrain.transport import profile_marks
from hpctrain.transport.communicator import TrafficCounter
from hpctrain.transport.communicator_base import time_communication
from hpctrain.transport.failure_detection.watchdog import HEARTBEAT_TIMEOUT_ENV
from hpctrain.transport.threads import run_threads

REQUEST = ProfileRequest(1, 3)


def multiply():
    torch.ones(2, 2) @ torch.ones(2, 2)


class Job:
    """The loop of a single rank."""

    def __init__(self, run):
        self.run = run
        self.profiler = job_profiler.JobProfiler(RunFolder(run), 0, 1)
        self.set_state("running")

    def set_state(self, state):
        status = RunStatus(state, 0, 0, 0.0, 1, None, 1, None, "elsewhere", None, time.time())
        (self.run / "status.json").write_text(status.to_json())

    def ask(self, wanted=REQUEST, attempt=1, time_left_s=1e9, timeouts_s=None):
        write_request(self.run, attempt, wanted)
        self.profiler.look_for_request(time_left_s, timeouts_s or {})

    def train(self, batches, work=multiply, accumulation=1):
        for batch in range(1, batches + 1):
            self.profiler.begin_batch()
            work()
            if batch % accumulation == 0:
                self.profiler.note_update()
            self.profiler.receive(self.profiler.code_for_allreduce)
            self.profiler.end_batch()

    def trace(self):
        self.profiler.close()
        return read_trace(REQUEST.trace_file(self.run, 0))

    def error(self):
        self.profiler.close()
        assert {file.suffix for file in REQUEST.folder(self.run).iterdir()} == {".error"}
        return client.read_error(self.run, REQUEST, 0)


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "_POLL_S", 0.005)
    monkeypatch.setattr(job_profiler, "_STARTUP_STEPS", 1)
    job = Job(tmp_path)
    yield job
    job.profiler.close()
    assert not is_profiler_enabled()


def test_the_command_profiles_a_job_twice(job, monkeypatch, capsys):
    monkeypatch.setattr(stop_request, "_FILE_POLL_S", 0.01)
    look = partial(job.profiler.look_for_request, timeouts_s={})
    watcher = stop_request.StopRequestWatcher(None, job.run / "STOP", on_file_poll=look)
    with watcher, ThreadPoolExecutor() as pool:
        for number in (1, 2):
            command = pool.submit(profile, job.run)
            while not command.done() or profile_marks.distorts_times:
                job.train(1)
                time.sleep(0.002)
            command.result()
            text = capsys.readouterr().out
            assert "(mean of 5)" in text
            assert "(16 FLOP per step)" in text
            profile(ProfileRequest(number, 5).trace_file(job.run, 0))
            assert capsys.readouterr().out == text


def test_the_command_explains_bad_options_and_a_busy_or_ended_job(job):
    for options in ({"rank": "3-1"}, {"rank": "0-64"}, {"rank": "x"}, {"peak_tflops": 0.0}):
        with pytest.raises(UsageError, match="give"):
            profile(job.run, **options)
    with pytest.raises(DataError, match="not a whole trace"):
        profile(job.run / "status.json")
    with pytest.raises(BackendError, match="has not taken the request"):
        profile(job.run, timeout="0.01")
    assert not (job.run / "PROFILE").exists()
    write_request(job.run, 1, REQUEST)
    with pytest.raises(UsageError, match="another request"):
        profile(job.run)
    job.set_state("failed")
    with pytest.raises(BackendError, match="the job ended"):
        client.wait_for_answers(job.run, 1, REQUEST, 600)
    with pytest.raises(UsageError, match=r"not running \(failed\)"):
        profile(job.run)


def test_the_largest_request_encodes_exactly_in_a_float64():
    largest = ProfileRequest(*(greatest for _, greatest in request._FIELD_RANGES))
    assert largest.encode() < 2**53
    assert ProfileRequest.decode(largest.encode()) == largest


def test_stale_and_damaged_requests_are_removed(job):
    job.ask(attempt=0)
    for text in ("", "[1]", '{"attempt": 1, "number": 1, "steps": 1e99}'):
        (job.run / "PROFILE").write_text(text)
        job.profiler.look_for_request(1e9, {})
        assert not job.profiler.code_for_allreduce
        assert not (job.run / "PROFILE").exists()


def test_a_missing_rank_and_a_near_time_limit_are_refused(job):
    job.ask(ProfileRequest(1, 3, 0, 2))
    assert "only the ranks 0 to 0" in job.error()
    job.ask(time_left_s=100)
    assert "the job ends in" in job.error()


@pytest.mark.parametrize("seconds", [20, 60])
@pytest.mark.parametrize("name", ["abort_s", HEARTBEAT_TIMEOUT_ENV, "the process group's timeout"])
def test_profiling_is_refused_if_its_pause_could_exceed_a_timeout(name, seconds, job, monkeypatch):
    def read_timeouts(comm):
        with closing(watchdog.TrainingLoopWatchdog(comm, pytest.fail)) as watching:
            watching.adopt_process_group_timeout()
            watching.update_timeouts(abort_s=seconds if name == "abort_s" else None)
            return watching.timeouts_s

    if name == HEARTBEAT_TIMEOUT_ENV:
        monkeypatch.setenv(name, f"{seconds}s")
    elif name != "abort_s":
        monkeypatch.setattr(watchdog, "chosen_timeout_s", lambda: seconds)
    job.ask(timeouts_s=run_threads(2, read_timeouts)[0])
    if seconds == 20:
        assert job.error().startswith(f"{name} is 20 s, so")
    else:
        assert job.profiler.code_for_allreduce == REQUEST.encode()


def test_a_profiled_step_includes_all_accumulated_batches(job):
    job.ask()
    job.train(20, accumulation=4)
    assert count_flops(job.trace()).per_step == 4 * 16


def test_a_loop_without_optimizer_steps_is_profiled_by_batches(job):
    job.ask()
    job.train(300, accumulation=1000)
    assert count_flops(job.trace()).per_step == 16


def test_a_profile_cut_short_by_the_end_of_the_loop_keeps_its_complete_steps(job):
    job.ask()
    job.train(4)
    job.profiler.begin_batch()
    job.profiler.finish("the training loop ended")
    assert len(job.trace().steps) == 2


def test_a_crash_drops_the_recording(job):
    job.ask()
    job.train(3)
    assert "the job ended" in job.error()


@pytest.mark.parametrize("warms_up", [False, True])
def test_an_active_profiler_of_the_script_is_left_alone(warms_up, job):
    schedule = torch.profiler.schedule(wait=0, warmup=1, active=5) if warms_up else None
    with torch.profiler.profile(schedule=schedule) as own:
        job.ask()
        job.train(6)
        own.step()
        multiply()
    assert "aten::mm" in {event.name for event in own.events()}
    assert "own profiler is active" in job.error()


def test_recording_ends_when_the_script_starts_its_own_profiler(job):
    job.ask()
    job.train(3)
    job.profiler.begin_batch()
    own = torch.profiler.profile()
    with torch.profiler.record_function("spans both profilers"):
        own.start()
    job.train(5)
    own.stop()
    assert [event.name for event in own.events()].count("aten::mm") == 5
    assert job.trace().ended_early == "the script started its own profiler"


@pytest.mark.parametrize("blocks", [False, True])
def test_recording_ends_when_another_thread_starts_a_profiler(blocks, job):
    def profile_a_product():
        with torch.profiler.profile() as own:
            multiply()
        return [event.name for event in own.events()]

    job.ask()
    job.train(3)
    job.profiler.begin_batch()
    with ThreadPoolExecutor() as pool:
        names = pool.submit(profile_a_product)
        while not blocks and not names.done():
            torch.ones(2).sum()
            time.sleep(0.001)
        assert names.result().count("aten::mm") == 1
    assert "in another thread" in job.trace().ended_early


def test_a_long_evaluation_is_not_recorded_to_its_end(job, monkeypatch):
    job.ask()
    job.train(3)
    job.profiler.begin_batch()
    monkeypatch.setattr(recording_limit, "MAX_S", 0.0)
    deadline_s = time.monotonic() + 120
    while profile_marks.mark is torch.profiler.record_function and time.monotonic() < deadline_s:
        time.sleep(0.01)
    assert "limit" in job.trace().ended_early


def test_a_full_run_folder_is_reported(job, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(shutil, "copyfileobj", fail)
    monkeypatch.setattr(job_profiler, "write_atomic", fail)
    job.ask()
    job.train(8)
    assert "full" in job.error()


def test_a_full_temporary_folder_is_reported(job, monkeypatch):
    def write_a_part(_, path):
        Path(path).write_text('{"traceEvents": [{}')

    monkeypatch.setattr(torch.profiler.profile, "export_chrome_trace", write_a_part)
    job.ask()
    job.train(8)
    assert "TMPDIR" in job.error()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning:torch", "ignore::DeprecationWarning:torch")
def test_profiling_neither_recompiles_a_model_nor_changes_its_weights(job):
    from torch._dynamo.utils import counters

    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    traffic = TrafficCounter()

    def communicate():
        with time_communication(traffic):  # as a collective inside the model does
            pass

    @torch.compile(backend="aot_eager")
    def loss_of(inputs):
        communicate()
        return model(inputs).square().mean()

    def step():
        optimizer.zero_grad()
        loss_of(torch.randn(8, 4)).backward()
        optimizer.step()

    def train():
        torch.manual_seed(0)
        model[0].reset_parameters()
        job.train(8, step)
        return model[0].weight.tolist(), counters["stats"]["unique_graphs"]

    plain = train()
    job.ask()
    with torch._dynamo.config.patch(error_on_recompile=True):
        assert train() == plain
    trace = job.trace()
    assert any("CompiledFunction" in event.name for event in trace.host)
    assert count_flops(trace).per_step == 4 * 8 * 4 * 4
