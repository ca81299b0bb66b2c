"""Heartbeats are collected by node, and a frozen rank makes no other one look lost."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest

from hpctrain.errors import UsageError
from hpctrain.transport.failure_detection import heartbeat_routes
from hpctrain.transport.failure_detection.node_heartbeat import read_node_timeout_s
from hpctrain.transport.failure_detection.stall_diagnosis import (
    MAX_MISSED_BEATS,
    RankProgressStatus,
)
from hpctrain.transport.topology import Topology

SIZE = 12


class Job:
    """Three nodes of four ranks, whose clock advances by one second with each beat."""

    def __init__(self, order) -> None:
        self.now_s, self.order = 0.0, order
        self.inboxes = [[] for _ in range(SIZE)]
        self.messages = Counter()
        topology = Topology.from_node_labels([rank // 4 for rank in range(SIZE)])
        self.routes = [
            heartbeat_routes.HeartbeatRoutes(
                self.mailbox(rank), topology, rank, 1.0, lambda: self.now_s
            )
            for rank in range(SIZE)
        ]

    def mailbox(self, rank):
        def post(dest, payload):
            self.inboxes[dest].append((rank, payload))
            self.messages[rank, dest] += 1

        def poll():
            arrived, self.inboxes[rank] = self.inboxes[rank], []
            return arrived

        return SimpleNamespace(post=post, poll=poll)

    def beat(self, times, frozen=()):
        for _ in range(times):
            self.now_s += 1
            for rank in self.order:
                if rank not in frozen:
                    self.routes[rank].beat(RankProgressStatus(rank, "compute", -1, 0.0, False, ""))

    def silent_ranks(self):
        statuses = enumerate(self.routes[0].statuses)
        return [rank for rank, (_, at_s) in statuses if self.now_s - at_s >= MAX_MISSED_BEATS]

    def ranks_without_root(self):
        ages_s = (self.now_s - routes.root_beat_at_s for routes in self.routes[1:])
        return [rank for rank, age_s in enumerate(ages_s, 1) if age_s >= MAX_MISSED_BEATS]


@pytest.fixture(params=[range(SIZE), range(SIZE - 1, -1, -1)], ids=["ascending", "descending"])
def job(request):
    job = Job(request.param)
    job.beat(6)
    return job


def test_rank_0_talks_to_its_own_node_and_one_rank_of_each_other(job):
    assert {source for source, dest in job.messages if dest == 0} == {1, 2, 3, 4, 8}
    assert {dest for source, dest in job.messages if source == 0} == {1, 2, 3, 4, 8}
    assert [status.step for status, _ in job.routes[0].statuses] == list(range(SIZE))
    assert job.silent_ranks() == job.ranks_without_root() == []


@pytest.mark.parametrize("frozen", [1, 4, 6])
def test_only_the_frozen_rank_ever_looks_lost(job, frozen):
    for _ in range(10):
        job.beat(1, {frozen})
        assert {*job.silent_ranks(), *job.ranks_without_root()} <= {frozen}
    assert job.silent_ranks() == [frozen]


def test_a_relay_does_not_hide_a_frozen_rank_0(job):
    job.beat(8, {0})
    assert job.ranks_without_root() == list(range(1, SIZE))


@pytest.mark.parametrize(("text", "seconds"), [("", 20), ("2m", 120), ("0", None), ("soon", None)])
def test_the_timeout_of_a_node_can_be_set(monkeypatch, text, seconds):
    monkeypatch.setenv("HPCTRAIN_NODE_TIMEOUT", text)
    if seconds:
        assert read_node_timeout_s() == seconds
    else:
        with pytest.raises(UsageError, match=f"HPCTRAIN_NODE_TIMEOUT={text}: give a duration"):
            read_node_timeout_s()
