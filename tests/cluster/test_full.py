"""The tutorial's path from an installed wheel to all four methods in Apptainer under SLURM."""

from __future__ import annotations

import functools
import http.server
import os
import re
import shlex
import shutil
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.container_jobs import finish, hand_to_user, preempt
from tests.cluster.images.build import image, install_wheel
from tests.cluster.site import ROOT, Site, final_tensors, reach
from tests.cluster.slurm import Slurm
from tests.support.full_run import activity
from tests.support.job_output import without_slow_ranks
from tests.support.recorded import lines, losses
from tests.support.tutorial_pages import full_example_commands

pytestmark = [pytest.mark.data, pytest.mark.timeout(2400)]
GROUPS = "slice leaders in groups of 2+2 nodes, by SLURM's switches"


@pytest.fixture
def mirror(data_root: Path) -> Iterator[str]:
    """A local server that stands for the publisher of Fashion-MNIST."""
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=data_root)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_five_commands_lead_to_a_job_with_all_four_methods(
    slurm: Slurm, site: Site, mirror: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    installed = tmp_path_factory.mktemp("wheel")
    install_wheel(installed)
    example, data, build, submit, status = full_example_commands()
    environment = {name: text for name, text in os.environ.items() if name != "HPCTRAIN_DATA"}
    environment |= {"PYTHONPATH": str(installed), "HPCTRAIN_DATA_MIRROR": mirror, "no_proxy": "*"}
    for command in (example, data, f"{build} --dry-run"):
        subprocess.run(command, shell=True, cwd=site.folder, env=environment, check=True)
    # The same command builds this image, with a local base in place of the registry's.
    (site.folder / build.split()[-1]).symlink_to(image("openmpi").path)

    hand_to_user(site)
    login = ["env", "-u", "HPCTRAIN_DATA", f"PYTHONPATH={installed}", "TMPDIR=/dev/shm"]
    output = slurm.call(*login, *site.prefix, *shlex.split(submit), cwd=site.folder)
    assert "warning" not in without_slow_ranks(output)
    (job,) = re.findall(r"^job +(\S+)", output, re.MULTILINE)
    run = site.folder / "runs/full"
    reach(slurm, job, run, 100, limit_s=600)
    step = preempt(slurm, site, job, run)
    log = finish(slurm, site, job, run, timeout_s=1200)

    assert f"continues after step {step}" in log
    assert "caution" not in log
    for text in (
        "8 ranks on 4 nodes (2+2+2+2)",
        "started on 2 ranks",
        GROUPS,
        "topk, gather of",
        "gradient diversity",
    ):
        assert text in log
    accuracy = lines(run, "eval")[-1]["accuracy"]
    print(f"\npreempted at step {step}; accuracy {accuracy:.2%}; {activity(run)}")
    assert accuracy >= 0.88
    for attempt in (1, 2):
        assert min(activity(run, attempt).values()) > 0, activity(run, attempt)
    assert "complete" in slurm.call(*login, *shlex.split(status), cwd=site.folder)


def test_a_preempted_job_is_bitwise_identical_to_an_uninterrupted_one(
    slurm: Slurm, site: Site, data_root: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    installed = tmp_path_factory.mktemp("wheel")
    install_wheel(installed)
    shutil.copy(ROOT / "configs/full.toml", site.folder)
    shutil.copytree(data_root / "fashion-mnist", site.folder / "data/fashion-mnist")
    hand_to_user(site)
    site.prefix = ["env", f"PYTHONPATH={installed}", *site.prefix]
    site.environment["HPCTRAIN_DATA"] = str(site.folder / "data")
    options = ["--nodes=4", "--ranks-per-node=2", "--time=30m"]
    options += [f"--container={image('openmpi').path}", "--set=record.every_steps=1"]
    options += ["--set=data.limit_train=16000", "--set=data.limit_test=1000"]
    whole, stopped = site.folder / "runs/whole", site.folder / "runs/stopped"

    # This partition is never preempted, which saves unpacking the image.
    job = site.submit("full.toml", *options, "--name=whole", "--queue=urgent")
    table = slurm.wait(job, timeout_s=900)
    assert table["JobState"] == "COMPLETED", site.log("runs/whole", job)

    job = site.submit("full.toml", *options, "--name=stopped")
    first_growth = next(line["step"] for line in lines(whole) if line["batch_global"] > 128)
    reach(slurm, job, stopped, first_growth, limit_s=600)
    step = preempt(slurm, site, job, stopped)
    log = finish(slurm, site, job, stopped, timeout_s=900)

    assert f"continues after step {step}" in log
    assert "8 ranks on 4 nodes (2+2+2+2)" in log
    assert log.count(GROUPS) == 2
    assert losses(stopped) == losses(whole)
    assert len(final_tensors(whole)) >= 8
    assert final_tensors(stopped) == final_tensors(whole)
    for attempt in (1, 2):
        steps = [line for line in lines(stopped) if line["attempt"] == attempt]
        sizes = [line["batch_global"] for line in steps]
        counts = activity(stopped, attempt)
        print(f"\nattempt {attempt}: batch sizes {sorted(set(sizes))}; {counts}")
        assert max(sizes) > sizes[0]
        assert min(counts.values()) > 0
