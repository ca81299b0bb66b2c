"""Which waits of a script end the attempt. The tests call the watchdog in place of its thread."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from hpctrain.custom_loop.core import watchdog as loop_watchdog
from hpctrain.transport import group_timeouts, tensor_collectives
from hpctrain.transport.failure_detection import watchdog
from hpctrain.transport.failure_detection.failure_reports import REPORTS_ENV, read_reports
from hpctrain.transport.failure_detection.stall_diagnosis import RankProgressStatus
from hpctrain.transport.polling import poll_until
from hpctrain.transport.topology import Topology

HOURS_S = 36_000.0


@pytest.fixture
def job(monkeypatch):
    """Return rank 0's watchdog of a job on four nodes, with its clock and what it has done."""
    job = SimpleNamespace(now_s=0.0, codes=[], failed=[])
    for module in (watchdog, loop_watchdog):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: job.now_s))
    monkeypatch.setattr(watchdog, "record_failed_nodes", lambda hosts, _: job.failed.extend(hosts))
    topology = Topology.from_node_labels(range(4), list("abcd"))
    job.comm = Mock(rank=0, size=4, topology=topology, any_thread=False, is_simulated=False)
    job.dog = loop_watchdog.TrainingLoopWatchdog(job.comm, job.codes.append)
    return job


def stall(job, late_wait_s, others_wait_s, *, ended=()):
    """Let the watchdog judge ranks that have made no step for hours. Rank 3 is the late one."""
    job.dog._routes.statuses = [
        (RankProgressStatus(7, "a round", -1, HOURS_S, wait_s > 0, "", wait_s, rank in ended), 0.0)
        for rank, wait_s in enumerate([others_wait_s] * 3 + [late_wait_s])
    ]
    job.dog._report_stall_or_abort(job.dog._detect_stall_on_any_rank())


@pytest.mark.parametrize(
    ("group_s", "abort_s", "late_wait_s", "others_wait_s", "ended", "codes"),
    [
        pytest.param(1800, None, 0, HOURS_S, (), [], id="one rank evaluates"),
        pytest.param(1800, None, 1799, HOURS_S, (), [], id="it has arrived"),
        pytest.param(1800, None, 1800, HOURS_S, (), [71], id="all wait"),
        pytest.param(1e8, None, 1800, 1800, (), [71], id="hpctrain's own group"),
        pytest.param(1800, 2 * HOURS_S, HOURS_S, HOURS_S, (), [], id="abort_s is longer"),
        pytest.param(1800, HOURS_S, 0, 1, (), [71], id="abort_s expires"),
        pytest.param(600, None, 0, 600, (), [71], id="the script's timeout expires"),
        pytest.param(600, None, 0, 599, (), [], id="all have evaluated"),
        pytest.param(7200, None, 3600, 3600, (), [], id="the script's timeout is longer"),
        pytest.param(600, None, 0, HOURS_S, (0, 1, 2), [], id="the others have ended"),
        pytest.param(600, None, 600, 600, (0, 1, 2, 3), [71], id="the end stalls"),
    ],
)
def test_a_timeout_ends_the_attempt_and_blames_no_node(
    group_s, abort_s, late_wait_s, others_wait_s, ended, codes, job
):
    timeout = timedelta(seconds=group_s)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timeout)
    try:
        job.dog.adopt_process_group_timeout()
    finally:
        dist.destroy_process_group()
    job.dog.update_timeouts(abort_s=abort_s)
    stall(job, late_wait_s, others_wait_s, ended=ended)
    assert (job.codes, job.failed) == (codes, [])


def test_a_stalled_round_of_a_configured_run_blames_no_node(job):
    job.dog = watchdog.Watchdog(job.comm, (), 60, 1800, print, job.codes.append)
    stall(job, 0, HOURS_S)
    assert (job.codes, job.failed) == ([71], [])


def test_a_repeated_stall_ends_the_job_after_four_times_the_limit(job, monkeypatch, tmp_path):
    monkeypatch.setenv("HPCTRAIN_STALL", "100")
    monkeypatch.setenv(REPORTS_ENV, str(tmp_path))
    dog = watchdog.Watchdog(job.comm, (), 60, None, print, job.codes.append)
    dog.enforce_stall_limit(lambda place: False)
    status = RankProgressStatus(7, "compute", -1, HOURS_S, False, "train.py:9")
    for lifeless_s, codes in ((100, []), (399, []), (400, [71])):
        dog._routes.statuses = [(replace(status, lifeless_s=lifeless_s), 0.0)] * 4
        dog._abort_if_lifeless()
        assert job.codes == codes
    assert [report.kind for report in read_reports(tmp_path)] == ["permanent"]


def test_the_node_of_a_lost_heartbeat_is_blamed(job):
    job.dog._routes.statuses[2] = (None, -HOURS_S)
    job.dog._report_and_abort(71, *job.dog._find_unresponsive_ranks())
    assert job.failed == ["c"]


def test_the_default_timeouts_match_those_of_torch(monkeypatch):
    assert group_timeouts.torch_timeout_s() == dist.constants.default_pg_timeout.total_seconds()
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    nccl = dist.constants.default_pg_nccl_timeout or timedelta(minutes=10)  # None without NCCL
    assert group_timeouts.torch_timeout_s() == nccl.total_seconds()


def test_each_wait_counts_from_its_own_start(job):
    waits_s = []

    def beat():
        job.now_s += 100
        waits_s.append(job.dog._main_thread_status().wait_s)
        return len(waits_s) % 3 == 0

    for _ in range(2):
        poll_until(beat)
    beat()
    assert waits_s == [0, 100, 200, 0, 100, 200, 0]


@pytest.mark.parametrize("call", [("allreduce",), ("broadcast", 0), ("exchange_rows", [4], [4])])
def test_a_round_that_is_queued_on_the_gpu_counts_as_a_wait(call, job, monkeypatch):
    monkeypatch.setattr(watchdog, "_ACTIVE", {job.dog})
    monkeypatch.setattr(torch.cuda, "current_stream", Mock())
    monkeypatch.setattr(torch.cuda, "set_device", Mock())
    query = torch.cuda.current_stream().record_event().query
    collectives = Mock(comm=job.comm, _device=torch.device("cuda", 1))
    job.now_s = HOURS_S
    method = getattr(tensor_collectives.NcclCollectives, call[0])
    method(collectives, torch.empty(4, device="meta"), *call[1:])
    job.now_s += 700
    query.return_value = False
    assert job.dog._main_thread_status().wait_s == 700
    query.return_value = True
    assert job.dog._main_thread_status().wait_s == 0
