"""How `hpctrain verify` waits for what it starts."""

import os

from hpctrain.verify import runner


def test_a_launcher_that_stays_when_all_is_written_is_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "_LEAVES_S", 0.2)
    trace = tmp_path / "rank-0"
    command = ["bash", "-c", f"echo done; touch {trace}; exec sleep 60"]
    assert runner._run(command, dict(os.environ), tmp_path, [trace]) == "done\n"
