"""The record of node-hours is written rarely, because each write syncs a shared file system."""

import queue

from hpctrain.runs import node_hours
from hpctrain.runs.account.attempt_times import AttemptTimes


def test_node_hours_are_written_at_the_start_on_request_and_at_the_end(tmp_path, monkeypatch):
    assert node_hours._WRITE_INTERVAL_S >= 30
    writes = queue.Queue()
    monkeypatch.setattr(node_hours, "_WRITE_INTERVAL_S", 3600)
    monkeypatch.setattr(node_hours, "write_atomic", lambda path, data: writes.put(data))
    times = AttemptTimes(1, 0, 0)
    job = node_hours.JobNodeUsage("", 1, 0, 0)
    with node_hours.NodeHourMeter(tmp_path, job, lambda: times) as meter:
        assert b'"last_step": 0' in writes.get_nowait()
        times.last_step = 1
        meter.request_write()
        assert b'"last_step": 1' in writes.get(timeout=60)
        times.last_step = 2
    assert b'"last_step": 2' in writes.get(timeout=60)
    assert writes.empty()
