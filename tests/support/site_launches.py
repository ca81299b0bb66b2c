"""Records what a job of each site profile asks for, exports and launches, under fake programs.

    python -m tests.support.site_launches        # from the repository's root: store the record

A test compares today's job scripts with the stored record.
"""

from __future__ import annotations

import json
import re
import tempfile
from pathlib import Path

from tests.support.golden_jobs import ROOT, rendered
from tests.support.job_fakes import FakePrograms

RECORD = ROOT / "tests/golden/site_launches.json"
SITES = sorted(path.stem for path in (ROOT / "jobs/sites").glob("*.toml"))
JOBS = {
    "configuration": "configs/digits.toml --ranks-per-node 2 --env FABRIC=a",
    "container": "configs/digits.toml --gpus-per-node 2 --container a.sif",
    "script": "--ranks-per-node 2 --ddp -- train.py --lr 0.1",
}
_COMMON = "--nodes 2 --cpus-per-rank 3 --time 1h --name run --no-freeze"
_SCHEDULER = {"PBS_O_WORKDIR": ".", "PBS_NODEFILE": "nodes", "PBS_JOBID": "7"}
_OF_THE_SHELL = ("_", "PWD", "OLDPWD", "SHLVL")


def record_launch(site: str, job: str, folder: Path) -> dict[str, str]:
    """Run the job's script, and return its directives, its own variables and its command."""
    script = rendered(f"--site {site} {_COMMON} {JOBS[job]}")
    fakes = FakePrograms(folder / "fakes")
    for name in ("module", "sinfo"):
        fakes.add(name)
    fakes.add("singularity", (fakes.bin / "apptainer").read_text())
    fakes.plan(0)
    (folder / "runs/run.job").mkdir(parents=True)
    (folder / "nodes").write_text("n1\nn2\n")
    code, log = fakes.run(script, folder, **_SCHEDULER)
    assert code == 0, log

    inherited = fakes.batch_environment(**_SCHEDULER)
    variables = [
        f"{name}={value}"
        for name, value in sorted(fakes.environment().items())
        if inherited.get(name) != value and name not in _OF_THE_SHELL
    ]
    words = ["<bash>" if "HPCTRAIN_REPORTS.codes" in word else word for word in launched(fakes)]
    command = " ".join(words)
    record = {
        "directives": " ".join(re.findall(r"^#(?:SBATCH|PBS) (.*)", script, re.MULTILINE)),
        "environment": " ".join(variables).replace(inherited["PATH"], "$PATH"),
        "command": re.sub(r" -x \w+|(?<=<bash>) \w+", "", command),
        "forwarded": " ".join(sorted(set(re.findall(r" -x (\w+)", command)))),
    }
    return {key: _mask(text, folder) for key, text in record.items()}


def launched(fakes: FakePrograms) -> list[str]:
    """Return the arguments of the launcher, without those that depend on this machine's GPUs."""
    return [word for word in fakes.recorded_argv("launcher") if word not in ("--nv", "--rocm")]


def _mask(text: str, folder: Path) -> str:
    """Replace what differs between two runs: paths, random names and times."""
    text = text.replace(str(folder), ".").replace("././", "./")
    text = re.sub(r"\b(mpi-own|daemon|tmp)\.\w+", r"\1.X", text)
    text = re.sub(r"--walltime=3[56]\d\d", "--walltime=3600", text)
    return re.sub(r"(ALLOCATION=7 2) \d+", r"\1 T", text)


if __name__ == "__main__":
    records = {}
    for site in SITES:
        for job in JOBS:
            with tempfile.TemporaryDirectory() as folder:
                records[f"{site} {job}"] = record_launch(site, job, Path(folder))
    RECORD.write_text(json.dumps(records, indent=1) + "\n")
