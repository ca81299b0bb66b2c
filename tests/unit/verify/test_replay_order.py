"""The replays of `hpctrain verify` all take the first GPU, so only one may run at a time."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace

from hpctrain.verify import single_process_baseline


def test_a_replay_ends_before_the_next_one_starts(tmp_path, monkeypatch):
    pids = count(1)
    running = set()

    def fork():
        assert not running
        running.add(pid := next(pids))
        return pid

    system = SimpleNamespace(fork=fork, waitpid=lambda pid, _: running.remove(pid))
    monkeypatch.setattr(single_process_baseline, "os", system)
    names = {"part-0": [0], "part-1": [1], "whole": [0, 1]}
    assert len(single_process_baseline._fork_script_replays(tmp_path, names, 1.0, [])) == 3
    assert not running
