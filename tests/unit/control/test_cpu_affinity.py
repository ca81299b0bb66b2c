"""The CPU cores of a rank, and the warning about cores that its launcher leaves idle."""

import os
from types import SimpleNamespace

import pytest
import torch

import hpctrain
from hpctrain.config.loader import load_config
from hpctrain.control import cpu_affinity
from hpctrain.control.cpu_affinity import CpuAffinity, find_cpu_affinity
from hpctrain.custom_loop.track import open_loop_handle
from hpctrain.data.config import ImageFolder
from hpctrain.sync import Average
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

ALL = set(range(8))
OPEN_MPI = "Open MPI's mpirun"


def launch_with(monkeypatch, title, *, unbound=False):
    launcher = SimpleNamespace(title=title)
    monkeypatch.setattr(cpu_affinity, "detect_launcher_from_env", lambda: launcher)
    monkeypatch.setattr(cpu_affinity, "_launcher_leaves_ranks_unbound", lambda: unbound)


@pytest.mark.parametrize(
    ("launcher", "cores", "share", "warning"),
    [
        (OPEN_MPI, {0}, 1, "binds a node's ranks to 1 of 8 cores: mpirun --bind-to none"),
        (OPEN_MPI, ALL, 4, ""),
        ("MPICH's mpiexec", {0}, 1, "mpiexec -bind-to none"),
        ("PALS mpiexec (Cray)", {0}, 1, "mpiexec --cpu-bind none"),
        ("srun", {0, 1}, 1, ""),  # as many as were asked for
        ("no launcher", {0}, 1, ""),
    ],
)
def test_idle_cores_are_reported(launcher, cores, share, warning, monkeypatch):
    """Two ranks share the cores to which they are bound."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: cores if pid == 0 else ALL)
    launch_with(monkeypatch, launcher)
    for affinity in run_threads(2, find_cpu_affinity):
        assert affinity.rank_cores == share
        assert warning in affinity.idle_cores_warning
        assert bool(affinity.idle_cores_warning) == bool(warning)


@pytest.mark.parametrize(
    ("ranks", "settings", "warns"),
    [
        (1, "OMP_PLACES=cores", False),
        (2, "OMP_PLACES=cores", True),
        (1, "OMP_PROC_BIND=primary", True),
    ],
)
def test_openmp_pinning_is_reported_only_if_threads_share_cores(
    ranks, settings, warns, monkeypatch
):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: ALL)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 4)
    monkeypatch.setattr(cpu_affinity.OpenMpBinding, "pins_new_threads", True)
    monkeypatch.setenv("HPCTRAIN_REMOVED_BINDING", settings)
    affinity = run_threads(ranks, find_cpu_affinity)[0]
    assert ("first of its cores" in affinity.binding_warning) == warns


def test_the_advice_never_repeats_the_command_that_was_used(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0} if pid == 0 else ALL)
    launch_with(monkeypatch, OPEN_MPI, unbound=True)
    affinity, _ = run_threads(2, find_cpu_affinity)
    assert affinity.binding_warning.startswith("a wrapper such as taskset")
    monkeypatch.setenv("HPCTRAIN_REMOVED_BINDING", "OMP_PLACES={0}")
    assert affinity.binding_warning.startswith("OMP_PLACES={0} confines a node's 2 ranks to 1 core")


@pytest.mark.parametrize(
    ("variables", "threads", "bound", "expected"),
    [
        ({"SLURM_JOB_CPUS_PER_NODE": "72(x2),64"}, 1, 64, "2 of the 32 cores"),
        ({"SLURM_JOB_CPUS_PER_NODE": "64"}, 16, 4, "4 of the 32 cores"),
        ({"SLURM_JOB_CPUS_PER_NODE": "64"}, 8, 64, ""),
        ({"SLURM_JOB_CPUS_PER_NODE": "2(x256)"}, 1, 64, ""),
        ({"PBS_JOBID": "1", "NCPUS": "16"}, 1, 64, "give each rank 8 threads"),
        ({"PBS_JOBID": "1", "NCPUS": "16", "HPCTRAIN_ALLOCATION": ""}, 1, 64, "--cpus-per-rank 8"),
        ({"PBS_JOBID": "1", "NCPUS": "2", "HPCTRAIN_WHOLE_NODES": "1"}, 1, 64, "2 of the 32"),
        ({}, 1, 64, ""),
    ],
)
def test_a_mostly_idle_allocation_is_reported(
    variables, threads, bound, expected, monkeypatch, tmp_path
):
    """Two ranks run on a node of 32 cores with two hardware threads each."""
    siblings = tmp_path / "siblings"
    siblings.write_text("00000001,00000001\n")
    monkeypatch.setattr(cpu_affinity, "_THREAD_SIBLINGS", siblings)
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    text = CpuAffinity(bound // 2, bound, bound, node_ranks=2).describe_idle_allocation(threads)
    assert expected in text
    assert bool(text) == bool(expected)


@pytest.mark.parametrize(
    ("threads", "gpus", "warns"), [(1, 0, True), (64, 0, False), (1, 1, False)]
)
def test_a_script_on_cpus_is_warned_unless_it_was_given_the_cores(
    threads, gpus, warns, monkeypatch
):
    monkeypatch.setenv("SLURM_JOB_CPUS_PER_NODE", "64")
    monkeypatch.setenv("OMP_NUM_THREADS", str(threads))
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    assert ("each rank 64 threads" in CpuAffinity(64, 64, 64).idle_cores_warning) == warns


@pytest.mark.slow
def test_a_configured_run_warns_once_of_its_idle_allocation(monkeypatch, tmp_path, capfd):
    monkeypatch.setenv("SLURM_JOB_CPUS_PER_NODE", "64")
    loaded = load_config(None, ["train.steps=1", "train.threads=1", "train.device=cpu"])
    options = TrainCommandOptions(out=tmp_path / "run")
    run_threads(2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
    assert "".join(capfd.readouterr()).count("each rank 32 threads") == 1


def create_handle(model, optimizer, comm):
    with open_loop_handle(model, optimizer, comm, lambda: False) as handle:
        return handle


ENTRY_POINTS = {
    "attach": hpctrain.attach,
    "reconcile": lambda *args, comm: hpctrain.reconcile(*args, Average(), comm=comm),
    "track and the callbacks": create_handle,
}


@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_a_custom_loop_warns_once_of_idle_cores(name, monkeypatch, capsys):
    def rank_program(comm):
        model = torch.nn.Linear(2, 1)
        ENTRY_POINTS[name](model, torch.optim.SGD(model.parameters(), lr=0.1), comm=comm).join()

    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0} if pid == 0 else ALL)
    launch_with(monkeypatch, OPEN_MPI)
    run_threads(2, rank_program)
    assert "".join(capsys.readouterr()).count("mpirun --bind-to none") == 1


def test_image_loading_defaults_to_one_worker_per_spare_core(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: ALL)
    (affinity,) = run_threads(1, find_cpu_affinity)
    config = ImageFolder(train="x")
    assert config.with_default_workers(affinity.n_dataloader_workers).workers == 7
    assert (
        ImageFolder(train="x", workers=3)
        .with_default_workers(affinity.n_dataloader_workers)
        .workers
        == 3
    )
