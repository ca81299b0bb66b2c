"""The Open MPI image on several nodes: under mpirun, and as jobs of SLURM. One node: images/."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from pbs_fake import Pbs

from hpctrain.config.loader import merge_config_layers
from hpctrain.config.toml_write import dict_to_toml
from tests.cluster import launchers
from tests.cluster.cluster import Cluster
from tests.cluster.images.build import Image, image
from tests.cluster.pbs_drain import DRAIN
from tests.cluster.site import ROOT, Site, reach, status
from tests.cluster.slurm import Slurm
from tests.support.recorded import lines, losses

# The image is built where the cache has none of this state of the project: minutes.
pytestmark = pytest.mark.timeout(1500)
EPOCHS = ("--set", "train.epochs=2", "--set", "record.every_steps=1")
NEVER_PREEMPTED = "--queue=urgent"
"""Elsewhere each node first unpacks the image, which test_preemption.py tests as a user."""


@pytest.fixture(scope="module")
def built() -> Image:
    result = image("openmpi")
    how = "reused, once built" if result.reused else "built"
    print(f"\nopenmpi: {result.size_mb:.0f} MB, {how} in {result.build_s:.0f} s")
    return result


def test_two_nodes_train_in_containers_as_they_do_outside(
    cluster: Cluster, site: Site, built: Image
) -> None:
    inside = ["apptainer", "exec", "--sharens", str(built.path)]
    result = []
    for out, prefix in (("inside", inside), ("outside", [])):
        command = [*prefix, "hpctrain", "train", "--out", out, *EPOCHS]
        text = cluster.run(command, ranks=4, per_node=2, cwd=site.folder)
        assert "4 ranks on 2 nodes (2+2)" in text
        result.append(losses(site.folder / out))
    assert len(result[0]) == 46
    assert result[0] == pytest.approx(result[1], rel=1e-4)


@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_a_submitted_container_job_completes_on_two_nodes(
    launcher: str, slurm: Slurm, site: Site, built: Image
) -> None:
    config = "digits.toml"
    (site.folder / config).write_text(slurm.call("hpctrain", "config"))
    job = site.submit(
        config, "--launcher", launcher, "--nodes", "2", "--ranks-per-node", "2", "--time", "5m",
        "--container", str(built.path), "--name", "boxed", NEVER_PREEMPTED, *EPOCHS,
    )  # fmt: skip
    table = slurm.wait(job)
    log = site.log("runs/boxed", job)
    assert table["JobState"] == "COMPLETED", log
    assert "4 ranks on 2 nodes (2+2)" in log
    assert len(losses(site.folder / "runs/boxed")) == 46


@pytest.mark.parametrize("scheduler", ["slurm", "pbs"])
def test_a_second_container_job_compiles_nothing(
    scheduler: str, cluster: Cluster, slurm: Slurm, site: Site, built: Image
) -> None:
    """The nodes lose their temporary files between the jobs, and the PBS server is the fake one."""
    (site.folder / "job.toml").write_text(slurm.call("hpctrain", "config"))
    (cache_home := site.folder / "cache").mkdir()
    options = ["--nodes=2", "--ranks-per-node=2", "--time=10m", f"--container={built.path}"]
    options += [f"--env=XDG_CACHE_HOME={cache_home}", "--set=train.epochs=1"]
    options += ['--set=exchange={kind="topk", kernel="numba", dense_below=0}']
    pbs = Pbs.create(
        site.folder / "pbs",
        nodes=dict.fromkeys(cluster.plan.names, 4),
        path=f"{Path(sys.executable).parent}:/usr/bin:/bin",
        agent=str(cluster.plan.path("agent")),
        variables=launchers.environment(cluster.plan),
    )

    def train(name: str) -> str:
        for node in cluster.plan.names:
            cluster.on(node, ["sh", "-c", "rm -rf /tmp/hpctrain-caches-*"])
        if scheduler == "slurm":
            job = site.submit("job.toml", *options, f"--name={name}", NEVER_PREEMPTED)
            slurm.wait(job)
            return site.log(f"runs/{name}", job)
        submit = ["hpctrain", "submit", "job.toml", "--scheduler=pbs", *options, f"--name={name}"]
        cluster.on("head", submit, extra=pbs.environment(), cwd=site.folder)
        drain = [sys.executable, "-c", DRAIN, str(pbs.root)]
        cluster.on("head", drain, extra={"PYTHONPATH": str(ROOT / "tests")}, timeout_s=600)
        return "".join(path.read_text() for path in site.folder.glob(f"runs/{name}.job/*.OU"))

    first = train("first")
    assert first.count("compiling the kernel add_and_scan") == 1, first
    stored = {path: path.stat().st_mtime_ns for path in cache_home.rglob("*")}
    second = train("second")
    assert "compiling" not in second
    assert stored == {path: path.stat().st_mtime_ns for path in cache_home.rglob("*")}
    assert losses(site.folder / "runs/second") == losses(site.folder / "runs/first") != []


def test_run_with_all_methods_resumes_on_half_the_ranks(
    slurm: Slurm, site: Site, built: Image
) -> None:
    """All methods train on 4 nodes with 2 ranks each, and then with 1 rank each."""
    tree, _, _ = merge_config_layers(Path(__file__).parents[2] / "benchmarks/configs/flagship.toml")
    (site.folder / "flagship.toml").write_text(dict_to_toml(tree))
    run = site.folder / "runs/flagship"
    # `measure` is on, so that a machine with few cores measures as often as any other.
    settings = (
        "data.kind=digits", "model.hidden=64", "exchange.dense_below=200", "exchange.density=0.1",
        "lr.base=0.2", "lr.reference_batch=64", "lr.schedule=constant", "lr.warmup_samples=640",
        "batch.batch_global=64", "batch.batch_max=256", "batch.measure=on", "train.epochs=16",
        "evaluate.every_epochs=0", "record.every_steps=1",
        "sync=[{kind = 'leader', scope = 'world', every = 8, pull = 0.5}]",
        "topology.groups=switch",
    )  # fmt: skip
    options = ["--nodes", "4", "--time", "10m", "--container", str(built.path), NEVER_PREEMPTED]
    options += ["--after-stop", "exit", *(f"--set={text}" for text in settings)]
    job = site.submit("flagship.toml", *options, "--ranks-per-node", "2")
    reach(slurm, job, run, 48, limit_s=180)
    slurm.call("scancel", "--batch", "--signal=USR1", job)
    table, log = slurm.wait(job), site.log("runs/flagship", job)
    assert (table["JobState"], table["ExitCode"]) == ("FAILED", "75:0"), log
    assert "8 ranks on 4 nodes (2+2+2+2)" in log
    assert "2 replicas: leader over world" in log
    stopped_at = status(run)["step"]
    job = site.submit("flagship.toml", *options, "--ranks-per-node", "1")
    table, log = slurm.wait(job), site.log("runs/flagship", job)
    assert table["JobState"] == "COMPLETED", log
    assert "4 ranks on 4 nodes (1+1+1+1)" in log
    assert f"continues after step {stopped_at}" in log
    assert "written by 8 rank(s)" in log
    assert status(run)["state"] == "complete"
    assert lines(run, "eval")[-1]["accuracy"] > 0.9
    decided = [json.loads(text) for text in (run / "batch_plan.jsonl").read_text().splitlines()]
    assert any(line.get("low") for line in decided if line["step"] > stopped_at)
    assert all(64 <= line["batch_global"] <= 256 for line in decided)
    assert {line["batch_global"] for line in decided} > {64}, "it pays to grow: steps are tiny"


def test_an_image_of_another_mpi_family_is_refused_before_the_job_is_queued(
    slurm: Slurm, site: Site, built: Image
) -> None:
    profile = site.folder / "mpich.toml"
    profile.write_text('scheduler = "slurm"\nlauncher = "srun"\nmpi = "mpich"\nsrun_mpi = "pmi2"\n')
    command = ["hpctrain", "submit", "--site", profile.name, "--container", str(built.path)]
    process = slurm.cluster.start(command, cwd=site.folder, stdout=-1, stderr=-2)
    out, _ = process.communicate()
    assert process.returncode == 69
    assert "openmpi" in out
    assert not slurm.call("squeue", "-h").strip()
