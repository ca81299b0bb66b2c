"""`hpctrain.submit`: the job script that it writes, and the job handle that it returns."""

from __future__ import annotations

import json
import re
import time
from dataclasses import fields
from pathlib import Path

import pytest
from typer.main import get_command
from typer.testing import CliRunner

import hpctrain
from hpctrain.cli.main import app
from hpctrain.errors import BackendError, UsageError
from hpctrain.launch.job_request import build_job_from_request
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.site_profile import Site
from hpctrain.launch.submit_options import (
    JobResourceOptions,
    iter_option_specs,
    make_submit_request,
)
from hpctrain.runs.schedulers.registry import SCHEDULERS
from tests.support.job_fakes import FakePrograms

pytestmark = pytest.mark.slow

RUN = {
    "name": "mine",
    "data": {"kind": "digits"},
    "model": {"kind": "cnn"},
    "lr": {"base": 0.1},
    "train": {"epochs": 2},
}
STATUS = {
    "step": 5, "samples": 9, "epoch": 1.0, "attempt": 1, "exit_code": 0, "pid": 1, "pid_start": 1,
    "host": "n1", "job_id": "41", "updated_s": time.time(), "format": 1,
}  # fmt: skip


@pytest.fixture
def fakes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakePrograms:
    stubs = FakePrograms(tmp_path / "fakes")
    for name, response in {
        "sbatch": "41\n",
        "squeue": "",
        "qsub": "5.s\n",
        "qselect": "",
    }.items():
        stubs.add(name)
        (stubs.folder / f"{name}-says").write_text(response)
    for name, value in stubs.batch_environment(HOME=tmp_path / "home").items():
        monkeypatch.setenv(name, value)
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return stubs


def write_status(run: Path, state: str, **extra: object) -> None:
    run.mkdir(parents=True, exist_ok=True)
    (run / "status.json").write_text(json.dumps(STATUS | {"state": state} | extra))


def test_dict_config_is_stored_with_the_script_and_the_handle_tracks_the_run(fakes):
    write_status(Path("runs/mine"), "stopped")  # by an earlier job
    job = hpctrain.submit(RUN, scheduler="slurm", nodes=2, time="4h", set=["lr.base=0.2"])
    assert (job.id, job.folder) == ("41", Path("runs/mine"))
    text = job.script.read_text()
    assert "#SBATCH --nodes=2\n" in text
    assert " train runs/mine.job/config-001.toml --set=lr.base=0.2 " in text
    line = "hpctrain submit runs/mine.job/config-001.toml --scheduler=slurm --nodes=2 --time=4h"
    assert line in text, "who finds the script can type it"
    assert 'kind = "cnn"' in Path("runs/mine.job/config-001.toml").read_text()
    (fakes.folder / "squeue-says").write_text("PENDING\n")
    assert (job.state, job.log) == ("waiting", "")
    assert {"--me", "--name=mine"} <= set(fakes.recorded_argv("squeue"))
    (fakes.folder / "squeue-says").write_text("RUNNING\n")
    assert job.state == "running"
    assert job.results == {}
    (fakes.folder / "squeue-says").write_text("")
    assert job.state == "failed", "what an earlier job wrote is not its result"
    write_status(job.folder, "stopped", step=7)
    assert job.wait(every_s=0) == "stopped"
    write_status(job.folder, "complete")
    line = {"kind": "eval", "step": 9, "loss": 0.5, "accuracy": 0.9, "format": 1}
    (job.folder / "metrics.jsonl").write_text(json.dumps(line) + "\n")
    (job.script.parent / "slurm-41.log").write_text("said\n")
    assert (job.state, job.results, job.log) == (
        "complete",
        {"loss": 0.5, "accuracy": 0.9},
        "said\n",
    )


def test_state_is_queried_on_the_cluster_that_accepted_the_job(fakes):
    (fakes.folder / "sbatch-says").write_text("41;wice\n")
    script = 'case "$*" in *--clusters=wice*) echo PENDING ;; esac\n'
    fakes.add("squeue", f"#!/bin/bash\n{script}")
    job = hpctrain.submit(RUN, scheduler="slurm", directive=["--clusters=wice"])
    assert (job.id, job.cluster, job.state) == ("41", "wice", "waiting")


def test_profile_supplies_defaults_for_gpus_and_arrays(fakes):
    Path("mine.toml").write_text('scheduler = "slurm"\ngpu_kind = "a100"\nat_once = 2\n')
    options = {"gpus_per_node": 4, "site": "mine.toml"}
    text = hpctrain.submit(RUN, **options).script.read_text()
    assert "#SBATCH --ntasks-per-node=4\n" in text
    assert "#SBATCH --gpus-per-node=a100:4\n" in text
    text = hpctrain.submit(RUN, **options | {"gpus_per_node": "v100:2"}).script.read_text()
    assert "#SBATCH --gpus-per-node=v100:2\n" in text
    assert (
        "#SBATCH --gpus-per-node" not in hpctrain.submit(RUN, site="mine.toml").script.read_text()
    )
    _, job = build_job_from_request(make_submit_request({"site": "mine.toml", "seeds": "1-3"}))
    assert job.job_array_index_range == "0-2%2"
    _, job = build_job_from_request(
        make_submit_request({"site": "mine.toml", "seeds": "1-3", "at_once": 0})
    )
    assert job.job_array_index_range == "0-2"


def test_every_job_option_is_a_profile_key_that_the_user_can_override(fakes):
    """One row of a table makes the option, the argument and the key."""
    Path("mine.toml").write_text('scheduler = "slurm"\nqueue = "gpu"\naccount = "p1"\nnodes = 3\n')
    text = hpctrain.submit(RUN, site="mine.toml", account="p2").script.read_text()
    assert "#SBATCH --partition=gpu\n#SBATCH --account=p2\n" in text
    assert "#SBATCH --nodes=3\n" in text
    command = get_command(app).commands["submit"]
    for name in (row.name for row in iter_option_specs(JobResourceOptions)):
        assert name in {member.name for member in command.params}
        assert name in Site.model_fields
        assert name in {member.name for member in fields(BatchJob)}


def test_a_user_script_is_submitted_to_pbs_and_its_state_is_reported(fakes):
    job = hpctrain.submit(command=["python", "train.py"], scheduler="pbs", mem="8G")
    assert (job.id, job.name) == ("5.s", "train")
    assert "mem=8gb" in job.script.read_text()
    assert job.state == "failed"
    (fakes.folder / "qselect-says").write_text("6.s\n")
    assert job.state == "running"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"node": 2}, r"submit\(node=...\): no such option; the options are .*nodes"),
        ({"seeds": "1-3"}, "once per run"),
        ({"set": "lr.base=1"}, r"a list of strings, such as \['lr.base=1'\]"),
        ({"scheduler": None}, "--scheduler slurm or pbs"),
        ({"nodes": "4"}, r"submit\(nodes='4'\): give a whole number"),
        ({"time": 3600}, "write 3600m or 3600s"),
        ({"mem": 1.5, "site": Path("generic-slurm"), "out": None}, "--mem '1.5'"),
        ({"config": {key: RUN[key] for key in RUN if key != "name"}}, "give it a name"),
        ({"config": None, "command": "python a.py"}, r"a list of words: \['python', 'a.py'\]"),
    ],
)
def test_an_invalid_option_raises_an_error_and_submits_nothing(options, message, fakes):
    with pytest.raises(UsageError, match=message):
        hpctrain.submit(**{"config": RUN, "scheduler": "slurm"} | options)
    assert fakes.recorded_argv("sbatch") == []


def test_wait_survives_a_scheduler_error(fakes):
    job = hpctrain.submit(RUN, scheduler="slurm")
    (fakes.folder / "squeue-code").write_text("1")
    with pytest.raises(BackendError, match="squeue ended with 1"):
        _ = job.state
    fakes.add("squeue", '#!/bin/bash\n[ -e "$FAKE/asked" ] || { touch "$FAKE/asked"; exit 1; }\n')
    write_status(job.folder, "complete")
    assert job.wait(every_s=0) == "complete"


def test_second_submission_warns_about_the_queued_job(fakes):
    (fakes.folder / "squeue-says").write_text("40 40 RUNNING, start N/A, None\n")
    with pytest.warns(UserWarning, match="called mine .* already: 40 RUNNING.* runs/mine too"):
        assert hpctrain.submit(RUN, scheduler="slurm").id == "41"


def test_scheduler_commands_are_called_only_from_scheduler_modules():
    package = Path(hpctrain.__file__).parent
    commands = r'"(squeue|sinfo|sacctmgr|scancel|scontrol|sbatch|qstat|qselect|qsub|qdel)"'
    files = package.rglob("*.py")
    result = {file.relative_to(package) for file in files if re.search(commands, file.read_text())}
    scripts = {Path(f"launch/job_script/{name}.py") for name in SCHEDULERS}
    assert result - scripts == {Path(f"runs/schedulers/{name}.py") for name in SCHEDULERS}


@pytest.mark.parametrize("name", ["min_nodes", "at_least"])
def test_min_nodes_and_its_alias_work_as_keyword_profile_key_and_flag(name, fakes):
    Path("mine.toml").write_text(f'scheduler = "slurm"\nlauncher = "srun"\n{name} = 2\n')
    by_keyword = hpctrain.submit(RUN, scheduler="slurm", nodes=4, **{name: 2}).script.read_text()
    by_profile = hpctrain.submit(RUN, site="mine.toml", nodes=4).script.read_text()
    flag = f"--{name.replace('_', '-')}"
    argv = ["submit", "--dry-run", "--scheduler", "slurm", "--nodes", "4", flag, "2"]
    by_flag = CliRunner().invoke(app, argv).stdout
    for script in (by_keyword, by_profile, by_flag):
        assert "\nmin_nodes=2 " in script


def test_min_nodes_together_with_its_alias_is_refused(fakes):
    with pytest.raises(UsageError, match="at_least is another name for min_nodes"):
        hpctrain.submit(RUN, scheduler="slurm", nodes=4, min_nodes=2, at_least=3)
