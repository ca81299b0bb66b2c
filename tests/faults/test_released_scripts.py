"""Scripts that releases stopped half way resume with today's code, for each entry point.

`make.py.txt` in the folder of each release wrote the run folders and the expected losses.
"""

from __future__ import annotations

import json
import shutil
from importlib.metadata import version

import pytest
import torch

from tests.faults.conftest import Jobs
from tests.released import first_step, restored
from tests.released.arithmetic import rounds_alike
from tests.support.recorded import lines
from tests.support.stored_runs import RELEASED, stored_path

RELEASES = {
    version: json.loads((RELEASED / version / "expected.json").read_text())
    for version in ("0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0")
}
RELEASE_OF = {name: version for version in RELEASES for name in RELEASES[version]["scripts"]}
LIBRARIES = {"lightning": ["lightning"], "transformers": ["transformers", "accelerate"]}
"""The optional libraries that a script needs."""


def resume_and_compare(jobs: Jobs, name: str) -> None:
    """Resume a script's run, and compare its restored tensors and its position in the data."""
    libraries = LIBRARIES.get(name, [])
    release = RELEASES[RELEASE_OF[name]]
    folder = RELEASED / RELEASE_OF[name]
    run = shutil.copytree(stored_path(RELEASE_OF[name]) / name, jobs.folder / "run")
    shutil.copy(folder / "script.py.txt", jobs.folder / "script.py")
    ranks = len(release["scripts"][name]["losses"])
    stored_name = f"{folder.name}/{name}"
    script = [restored.__file__, "script.py", name]
    job = jobs.command(ranks, "run", "--ddp", "--out", str(run), *script)
    assert job.wait() == 0, job.text()
    status = json.loads((run / "status.json").read_text())
    assert (status["state"], status["attempt"]) == ("complete", 2)
    assert status["step"] == release["scripts"][name]["steps"]
    restored.assert_restored(restored.read_script_recording(jobs.folder), stored_name)
    assert job.text().count(restored.NOTICE) == 1
    same_libraries = all(version(item) == release["libraries"][item] for item in libraries)
    bitwise = same_libraries and rounds_alike(release)
    for rank in range(ranks):
        expected = release["scripts"][name]["losses"][rank]
        actual = [*map(float, (jobs.folder / f"losses.{rank}").read_text().split())]
        assert len(actual) == len(expected)
        if stored_name in first_step.TOPK_SCRIPTS:  # rounding and today's rules change later steps
            actual, expected = actual[:1], expected[:1]
        assert actual == (expected if bitwise else pytest.approx(expected, rel=1e-3)), (
            f"rank {rank}"
        )


@pytest.mark.parametrize("name", [name for name in RELEASE_OF if name not in LIBRARIES])
def test_a_custom_training_loop_resumes_inside_an_epoch(jobs: Jobs, name):
    resume_and_compare(jobs, name)


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.frameworks(*LIBRARIES[name])) for name in LIBRARIES],
)
def test_a_callback_resumes_inside_an_epoch(jobs: Jobs, name):
    resume_and_compare(jobs, name)


ON_SIMULATED_GPU = """import runpy
import torch
from tests.released.restored import record_restored
from tests.support.fake_gpu_ddp import one_gpu_with_ddp

with one_gpu_with_ddp(), record_restored() as recording:
    runpy.run_path("loops.py")["train_with_ddp"]("cuda")
for rank, state in recording.items():
    torch.save(state, f"restored.{rank}.pt")
"""


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_a_script_with_slice_leaders_keeps_its_residuals_and_bases(jobs: Jobs, device):
    name = "ddp-low-rank-leaders"
    release = json.loads((RELEASED / "0.12.0/expected.json").read_text())
    run = shutil.copytree(stored_path("0.12.0") / name, jobs.folder / "run")
    shutil.copy(stored_path("0.12.0/inputs/loops.py"), jobs.folder)
    (jobs.folder / "on_gpu.py").write_text(ON_SIMULATED_GPU)
    script = [restored.__file__, "loops.py"] if device == "cpu" else ["on_gpu.py"]
    job = jobs.command(4, "run", "--ddp", "--out", str(run), *script)
    assert job.wait() == 0, job.text()
    restored.assert_topk_restored(restored.read_script_recording(jobs.folder), f"0.12.0/{name}")
    assert restored.NOTICE not in job.text()
    assert "other groups" not in job.text()
    for rank, expected in enumerate(release["scripts"][name]["losses"]):
        found = json.loads((jobs.folder / f"losses.{rank}.json").read_text())
        assert len(found) == len(expected)
        assert found[:2] == pytest.approx(expected[:2], rel=1e-3)
        if device == "cpu" and rounds_alike(release):
            assert found == expected


@pytest.mark.parametrize(
    "name",
    [
        "variables",
        *(pytest.param(name, marks=pytest.mark.frameworks(*LIBRARIES[name])) for name in LIBRARIES),
    ],
)
def test_untracked_variables_attributes_schedulers_and_averages_come_back(jobs: Jobs, name):
    release = json.loads((RELEASED / "0.13.0/expected.json").read_text())
    results = release["scripts"][name]["results"]
    run = shutil.copytree(stored_path("0.13.0") / name, jobs.folder / "run")
    shutil.copy(stored_path("0.13.0/inputs/script.py"), jobs.folder)
    job = jobs.command(len(results), "run", "--ddp", "--out", str(run), "script.py", name)
    assert job.wait() == 0, job.text()
    assert restored.NOTICE not in job.text()
    # A run that began anew would give the same results, and log its first steps a second time.
    resumed_steps = [line["step"] for line in lines(run) if line["attempt"] == 2]
    assert min(resumed_steps) > release["scripts"][name]["stopped"]
    libraries = LIBRARIES.get(name, [])
    same_libraries = all(version(item) == release["libraries"][item] for item in libraries)
    for rank, expected in enumerate(results):
        found = json.loads((jobs.folder / f"result.{rank}.json").read_text())
        torch.testing.assert_close(found, expected, rtol=1e-3, atol=0)
        if same_libraries and rounds_alike(release):
            assert found == expected
