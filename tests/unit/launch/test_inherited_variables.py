"""No variable of a job script changes what the program or a follow-up job inherits."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from hpctrain.launch.job_script.restart_logic import read_functions
from hpctrain.launch.site_profile import Site
from hpctrain.launch.submit import render_job_script
from tests.support.golden_jobs import ROOT
from tests.support.job_fakes import FakePrograms
from tests.support.scripted_job import CHAIN

pytestmark = pytest.mark.slow

SCHEDULERS = ("slurm", "pbs")
JOB_VARIABLES = {
    "PBS_O_WORKDIR": ".",
    "PBS_NODEFILE": "nodes",
    "PBS_JOBID": "7",
    "PBS_ARRAY_INDEX": "0",
    "SLURM_NTASKS_PER_NODE": "1",
    "SLURM_ARRAY_JOB_ID": "7",
    "SLURM_ARRAY_TASK_ID": "0",
}
# These fakes have no variables of their own, which would hide the inherited ones.
RECORDER = '#!/bin/bash\nenv -0 >"$FAKE/environment-${0##*/}"\necho "$*" >"$FAKE/argv"\nexit CODE'


@pytest.fixture
def fakes(tmp_path):
    (tmp_path / "nodes").write_text("n1\nn2\n")
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/activate").touch()
    (tmp_path / CHAIN.folder).mkdir(parents=True)
    fakes = FakePrograms(tmp_path / "fakes")
    for launcher in ("srun", "mpirun"):
        fakes.add(launcher, RECORDER.replace("${0##*/}", "ranks").replace("CODE", "75"))
    for command in ("sbatch", "qsub"):
        fakes.add(command, '#!/bin/bash\nenv -0 >"$FAKE/environment-next"')
    fakes.add("qstat")
    (fakes.folder / "squeue-says").write_text("10:00\n")
    (fakes.folder / "qstat-says").write_text("    Resource_List.walltime = 00:10:00\n")
    return fakes


def read_script(kind: str, scheduler: str) -> str:
    if kind == "generated":
        return render_job_script(replace(CHAIN, seeds=(4, 5)), Site(scheduler=scheduler))
    template = (ROOT / f"jobs/{scheduler}.sh").read_text()
    return template.replace("after_stop=requeue", "after_stop=chain")


def name_every_variable(text: str) -> dict[str, str]:
    """Return a variable for each word of a script that could be one of its own."""
    names = re.findall(r"\b(?:[a-z][a-z0-9_]*|EXIT_\w+)\b", text)
    parameters_of_fakes = ("self", "script", "scheduler", "lines", "cwd")
    return {name: f"the user's {name}" for name in names if name not in parameters_of_fakes}


@pytest.mark.cross_product
@pytest.mark.parametrize("scheduler", SCHEDULERS)
@pytest.mark.parametrize("kind", ["generated", "template"])
def test_the_ranks_and_the_next_job_inherit_every_variable(kind, scheduler, fakes, tmp_path):
    script = read_script(kind, scheduler)
    given = name_every_variable(script + read_functions(scheduler))
    code, log = fakes.run(script, tmp_path, **JOB_VARIABLES, **given)
    assert code == 75, log
    for heir in ("ranks", "next"):
        inherited = fakes.environment(heir)
        assert {name: inherited.get(name) for name in given} == given


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_a_minimal_script_leaves_common_names_alone(scheduler, fakes, tmp_path):
    script = (ROOT / f"jobs/minimal-{scheduler}.sh").read_text()
    given = {name: "3" for name in name_every_variable(script) if not name.startswith("hpctrain_")}
    assert fakes.run(script, tmp_path, **JOB_VARIABLES, **given)[0] == 75
    assert given.items() <= fakes.environment("ranks").items()


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_a_given_variable_reaches_the_ranks_and_is_no_setting(scheduler, fakes, tmp_path):
    given = {"out": "a b", "state": "Ohio", "nodes": "many", "train_nodes": "few"}
    script = render_job_script(replace(CHAIN, environment=given), Site(scheduler=scheduler))
    code, log = fakes.run(script, tmp_path, **JOB_VARIABLES, out="inherited")
    assert code == 75, log
    assert given.items() <= fakes.environment("ranks").items()
    assert f"--out={CHAIN.out} " in (fakes.folder / "argv").read_text()


def test_what_an_edited_script_exports_or_reads_on_purpose_stays(fakes, tmp_path):
    script = read_script("template", "slurm").replace("\nout=runs/my", "\nexport out=runs/my")
    script = script.replace("max_failures=2", "max_failures=${max_failures:-2}\nfolder=$folder/a")
    script = script.replace("    launcher=(", "    export ranks\n    launcher=(")
    script = script.replace("train my.toml", 'train "$name.toml"')
    given = {"out": "old", "max_failures": "5", "folder": "data", "ranks": "9", "name": "mine"}
    assert fakes.run(script, tmp_path, **JOB_VARIABLES, **given)[0] == 75
    expected = given | {"out": "runs/my", "folder": "data/a", "ranks": "2"}
    assert expected.items() <= fakes.environment("ranks").items()
    assert "train mine.toml" in (fakes.folder / "argv").read_text()


def test_the_wrappers_on_a_node_pass_inherited_variables_on(fakes, tmp_path):
    given = name_every_variable(read_functions())
    lines = """
        block_term=(env)
        (run_daemon bash -c 'env -0 >"$FAKE/environment-daemon"')
        (record_rank_code bash -c 'env -0 >"$FAKE/environment-hydra"')
        touch image.sif
        run_unpacked "$PWD/copy" image.sif srun
    """
    del given["block_term"]  # a daemon's wrapper has this array, but inherits nothing over ssh
    fakes.call("slurm", lines, tmp_path, **given)
    for wrapper in ("daemon", "hydra", "ranks"):
        inherited = fakes.environment(wrapper)
        names = [name for name in given if name.islower()]
        assert [name for name in names if inherited.get(name) != given[name]] == []
