"""The requeue conditions of the hand-written scripts jobs/minimal-*.sh."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.job_fakes import FakePrograms

JOBS = Path(__file__).resolve().parents[3] / "jobs"


@pytest.mark.slow
@pytest.mark.parametrize("scheduler", ["slurm", "pbs"])
@pytest.mark.parametrize(
    ("ending", "start", "code", "continued"),
    [
        ("75", 1, 75, True),
        ("75", 19, 75, True),
        ("75", 20, 75, False),
        ("stop:75", 1, 75, False),
        ("0", 1, 0, False),
        ("70", 1, 70, False),
        ("kill", 1, 137, False),
    ],
)
def test_only_an_early_stop_queues_another_job(scheduler, ending, start, code, continued, tmp_path):
    fakes = FakePrograms(tmp_path / "fakes")
    for command in ("scontrol", "qsub", "qstat"):
        fakes.add(command)
    fakes.plan(ending)
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/activate").touch()
    (tmp_path / "nodes").write_text("n1\nn2\n")
    job = {"PBS_JOBID": "7.s", "PBS_O_WORKDIR": tmp_path, "PBS_NODEFILE": tmp_path / "nodes"}
    if start > 1:
        job |= {"HPCTRAIN_ATTEMPT": start, "SLURM_RESTART_COUNT": start - 1}
    script = (JOBS / f"minimal-{scheduler}.sh").read_text()
    assert fakes.run(script, tmp_path, **job)[0] == code
    copy = str(fakes.folder / "script")
    variables = f"HPCTRAIN_ATTEMPT={start + 1},HPCTRAIN_SUCCEEDS=7.s"
    request = {
        "slurm": ["requeue", "7"],
        "pbs": ["-W", "depend=afterany:7.s", "-v", variables, copy],
    }
    assert fakes.recorded_argv("scontrol") + fakes.recorded_argv("qsub") == (
        request[scheduler] if continued else []
    )
