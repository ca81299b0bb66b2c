"""All ranks select the same backend for `exchange.dense_backend = "auto"`."""

from __future__ import annotations

import pytest
import torch

from hpctrain.transport import backend_selection, gpu_assignment, horovod_reducer, nccl_reducer
from hpctrain.transport.backend_selection import choose_allreduce_backend
from hpctrain.transport.threads import RankError, run_threads

CPU = torch.device("cpu")


@pytest.fixture
def pretend(monkeypatch):
    """Pretend what is there: NCCL or not, for which ranks Horovod fits, which GPU cuda:N is."""

    def _pretend(
        with_nccl: bool = False,
        horovod: tuple[int, ...] = (),
        fault: str = "",
        groups: tuple[str, ...] = ("", ""),
    ) -> None:
        monkeypatch.setattr(backend_selection, "_has_nccl", lambda: with_nccl)
        monkeypatch.setattr(nccl_reducer, "default_group_creator", lambda comm: groups[comm.rank])
        monkeypatch.setattr(
            horovod_reducer, "can_use_horovod", lambda comm, *_: (comm.rank in horovod, fault)
        )
        monkeypatch.setattr(
            gpu_assignment, "unique_gpu_id", lambda index: ["GPU-a", "GPU-b", "MIG-c"][index]
        )

    return _pretend


def chosen(
    *devices: torch.device | int, node_of: tuple[int, ...] | None = None, choice: str = "auto"
) -> str:
    """Return the backend that all ranks select; a number N stands for the device cuda:N."""

    def rank_program(comm):
        spec = devices[comm.rank]
        device = torch.device("cuda", spec) if isinstance(spec, int) else spec
        return choose_allreduce_backend(choice, comm, device, "native")

    (answer,) = set(run_threads(len(devices), rank_program, node_of=node_of))
    return answer[0] + (f": {answer[1]}" if answer[1] else "")


def test_cpus_use_horovod_if_every_rank_has_it_and_otherwise_mpi(pretend):
    pretend(with_nccl=True, horovod=(0, 1))
    assert chosen(CPU, CPU) == "horovod"
    pretend(with_nccl=True, horovod=(1,))
    assert chosen(CPU, CPU) == "mpi"


def test_a_broken_horovod_falls_back_to_mpi_with_the_reason(pretend):
    pretend(fault="Horovod cannot be loaded (no libmpi)")
    assert chosen(CPU, CPU) == "mpi: Horovod cannot be loaded (no libmpi)"


def test_nccl_requires_a_full_gpu_per_rank(pretend):
    pretend(with_nccl=True, horovod=(0, 1))
    assert chosen(0, 1) == "nccl"
    assert chosen(0, 0, node_of=(0, 1)) == "nccl"  # two nodes
    assert chosen(0, 0) == "mpi"  # NCCL and Horovod's NCCL refuse to share a GPU
    assert chosen(0, 2) == "mpi"  # nor a part of one
    assert chosen(0, CPU) == "mpi"


@pytest.mark.parametrize(("gpus", "expected"), [((0, 1), "nccl"), ((0, 0), "mpi")])
def test_simulated_nodes_use_nccl_unless_they_share_a_gpu(pretend, gpus, expected):
    pretend(with_nccl=True)

    def rank_program(comm):
        comm.topology = comm.topology.with_simulated_nodes(2)
        device = torch.device("cuda", gpus[comm.rank])
        return choose_allreduce_backend("auto", comm, device, "native")

    assert run_threads(2, rank_program) == [(expected, "")] * 2


def test_nccl_is_chosen_unless_the_script_has_its_own_process_group(pretend):
    pretend(with_nccl=True, groups=("ours", "ours"))
    assert chosen(0, 1) == "nccl"
    for groups in (
        (nccl_reducer.FOREIGN_GROUP, nccl_reducer.FOREIGN_GROUP),
        ("ours", "others"),
        ("", "ours"),
    ):
        pretend(with_nccl=True, groups=groups)
        assert chosen(0, 1) == "mpi: not by NCCL: torch.distributed runs already"


@pytest.mark.parametrize("devices", [(0, 0), (0, 2), (0, CPU), (CPU, CPU)])
def test_requesting_nccl_without_a_whole_gpu_per_rank_is_refused(pretend, devices):
    pretend(with_nccl=True)
    assert chosen(0, 1, choice="nccl") == "nccl"
    with pytest.raises(RankError, match="needs a whole GPU for each of the 2 ranks"):
        chosen(*devices, choice="nccl")


def test_gpus_without_nccl_take_horovod_or_mpi(pretend):
    pretend(horovod=(0, 1))
    assert chosen(0, 1) == "horovod"
    pretend()
    assert chosen(0, 1) == "mpi"
