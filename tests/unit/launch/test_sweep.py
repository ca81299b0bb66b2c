"""Grid search: expanding a grid, and running it as a job array or with `hpctrain sweep`."""

from __future__ import annotations

import json
import sys
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from hpctrain.cli.main import app
from hpctrain.errors import EXIT_STOPPED, UsageError
from hpctrain.launch.job_script.slurm import render_slurm_script
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.site_profile import Site
from hpctrain.launch.sweep import run_sweep
from hpctrain.launch.sweep_grid import expand_search_grid
from tests.support.job_fakes import FakePrograms

pytestmark = pytest.mark.cold  # their processes need no torch, so a fork server would not pay

JOB = BatchJob("a", "runs/a", "runs/a.job", "runs/a.job/job.sh", 3600, "requeue")


def test_every_combination_has_a_name_and_its_settings():
    result = expand_search_grid(["lr.base=0.05,0.1", "model.widths=[16,32],[64]"], [7])
    assert [variant.name for variant in result] == [
        f"base-{lr}-widths-{widths}-seed-7" for lr in ("0.05", "0.1") for widths in ("16_32", "64")
    ]
    assert result[0].overrides == ("lr.base=0.05", "model.widths=[16,32]", "seed=7")
    assert expand_search_grid([], [1, 2])[1].name == "seed-2"
    clash = expand_search_grid(["sync.every=1", "regulariser.every=2"])
    assert clash[0].name == "sync.every-1-regulariser.every-2"
    odd = expand_search_grid(["name='a b','a,b'"])
    assert len({variant.name for variant in odd}) == 2


@pytest.mark.parametrize(
    ("grid", "wrong"),
    [
        (["lr.base"], "write table.key=value"),
        (["lr.base=0.1,"], "write table.key=value"),
        (["lr.base=1,1"], "once"),
        (["lr.base=1", "lr.base=2"], "once"),
        ([f"{key}=" + ",".join(map(str, range(40))) for key in "ab"], "1,600 runs"),
    ],
)
def test_invalid_grid_is_refused(grid, wrong):
    with pytest.raises(UsageError, match=wrong):
        expand_search_grid(grid)


def test_each_task_of_an_array_has_its_settings(tmp_path):
    fakes = FakePrograms(tmp_path / "fakes")
    fakes.add("scontrol")
    job = replace(JOB, grid=expand_search_grid(["lr.base=0.1,0.2", "name='it is',b"]))
    script = render_slurm_script(job, Site(scheduler="slurm", launcher="srun"))
    assert "#SBATCH --array=0-3\n" in script
    fakes.plan(0)
    code, output = fakes.run(script, tmp_path, SLURM_ARRAY_JOB_ID=7, SLURM_ARRAY_TASK_ID=2)
    assert code == 0, output
    argv = fakes.arguments()
    assert argv[1:3] == ["--set=lr.base=0.2", "--set=name='it is'"]
    assert "--out=runs/a-base-0.2-name-it_is" in argv


FAKE = """
import json, os, pathlib, sys
out = pathlib.Path(next(w for w in sys.argv if w.startswith("--out="))[6:])
code = json.load(open(sys.argv[1])).get(out.name, 0)
out.mkdir(exist_ok=True)
state = {0: "complete", 75: "stopped"}.get(code, "failed")
told = {"state": state, "step": 1, "samples": 1, "epoch": 0.1, "attempt": 1, "exit_code": code}
told |= {"pid": 1, "pid_start": None, "host": "n", "job_id": None, "updated_s": 0.0}
(out / "status.json").write_text(json.dumps(told))
(out / "metrics.jsonl").write_text(json.dumps({"kind": "eval", "step": 1, "loss": 1.0}) + "\\n")
with open(sys.argv[1] + ".log", "a") as log:
    print(out.name, file=log)
sys.exit(code)
"""


def test_sweep_resumes_where_it_stopped(tmp_path):
    (tmp_path / "fake.py").write_text(FAKE)
    plan = tmp_path / "plan"
    launcher = [sys.executable, str(tmp_path / "fake.py"), str(plan)]
    codes = []
    for ends in ({"a-seed-1": 70, "a-seed-2": 75}, {}):
        plan.write_text(json.dumps(ends))
        code, folders = run_sweep(
            tmp_path / "a.toml",
            expand_search_grid([], [1, 2, 3]),
            tmp_path / "a",
            launcher=launcher,
            settings=[],
            log=lambda _: None,
        )
        codes.append((code, len(folders)))
    assert codes == [(EXIT_STOPPED, 2), (0, 3)]
    tried = (tmp_path / "plan.log").read_text().split()
    assert tried == ["a-seed-1", "a-seed-2", "a-seed-1", "a-seed-2", "a-seed-3"]


def test_sweep_gives_mpirun_a_private_session_directory(tmp_path):
    mpirun = tmp_path / "mpirun"
    mpirun.write_text(f'#!/bin/sh\nstat -c %a "$PRTE_MCA_prte_tmpdir_base" >>{tmp_path}/modes\n')
    mpirun.chmod(0o755)
    launcher = [str(mpirun), "-n", "4"]
    variants = expand_search_grid([], [1, 2])
    run_sweep(
        tmp_path / "a.toml", variants, tmp_path / "a", launcher=launcher, settings=[], log=print
    )
    assert (tmp_path / "modes").read_text() == "700\n700\n"


def test_an_earlier_stop_does_not_hide_a_failure(tmp_path):
    """In the second sweep, the runs fail before they write a status."""
    (tmp_path / "fake.py").write_text(FAKE)
    plan = tmp_path / "plan"
    plan.write_text('{"a-seed-1": 75}')
    result = []
    for launcher in (
        [sys.executable, str(tmp_path / "fake.py"), str(plan)],
        ["sh", "-c", "exit 65"],
    ):
        variants = expand_search_grid([], [1, 2])
        out = tmp_path / "a"
        code, _ = run_sweep(
            tmp_path / "a.toml", variants, out, launcher=launcher, settings=[], log=result.append
        )
        result.append(code)
    assert result == [
        f"1/2  {tmp_path}/a-seed-1",
        "stopped; run the same command again to resume",
        EXIT_STOPPED,
        f"1/2  {tmp_path}/a-seed-1",
        f"{tmp_path}/a-seed-1 ended with 65",
        f"2/2  {tmp_path}/a-seed-2",
        f"{tmp_path}/a-seed-2 ended with 65",
        65,
    ]


def test_invalid_last_value_is_reported_before_any_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.toml").write_text(
        '[data]\nkind = "digits"\n[lr]\nbase = 0.1\n[model]\nkind = "mlp"\n[train]\nsteps = 3\n'
    )
    for command in (["sweep"], ["submit", "--scheduler=slurm", "--dry-run"]):
        argv = [*command, str(tmp_path / "a.toml"), "--grid", "lr.base=0.1,-1"]
        done = CliRunner().invoke(app, argv)
        assert done.exit_code != 0
        assert "lr.base" in str(done.exception)
    for launcher, wrong in (
        ("mpirun '-n", "No closing quotation"),
        ("nosuch", "cannot be started"),
    ):
        argv = ["sweep", str(tmp_path / "a.toml"), "--seeds=1,2", "--launch", launcher]
        assert wrong in str(CliRunner().invoke(app, argv).exception)
