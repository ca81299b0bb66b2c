"""The Open MPI parameters that hpctrain sets, and the precedence of the site's settings."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from hpctrain.errors import BackendError, UsageError
from hpctrain.host.interfaces import find_virtual_bridges
from hpctrain.transport import openmpi_tuning
from hpctrain.transport.openmpi_tuning import (
    RING_FROM_BYTES,
    choose_mca_params,
    coll_han_rules_file,
    coll_tuned_rules_file,
    describe_mpi_allreduce,
    find_mca_param_files,
    has_fast_fabric,
    is_forced_ring,
    set_mca_params_in_env,
)

OPEN_MPI_4 = "Open MPI v4.1.4, package: Debian OpenMPI, ident: 4.1.4"
OPEN_MPI_5 = "Open MPI v5.0.11, package: x, ident: 5.0.11\0"
MPICH = "MPICH Version:      5.0.2\nMPICH Release date: x"


EAGER = dict.fromkeys(
    ("OMPI_MCA_btl_tcp_eager_limit", "OMPI_MCA_btl_tcp_max_send_size"), str((2 << 20) + 4096)
)


def numbers(text: str) -> list[str]:
    return " ".join(line.partition("#")[0] for line in text.splitlines()).split()


def test_the_rules_force_the_ring_only_for_large_messages() -> None:
    # collectives, all-reduce, sizes of communicators, from 2 ranks, sizes of messages, and then
    # from bytes, algorithm, fan-out, segment
    tuned, han = coll_tuned_rules_file(always=True), coll_han_rules_file(always=True)
    assert " ".join(numbers(tuned)) == "1 2 1 2 2 0 0 0 0 1048576 4 0 0"
    assert " ".join(numbers(han)) == "1 allreduce 1 2 1 1 2 0 han 1048576 tuned"


def test_the_ring_is_not_forced_where_a_rank_would_get_a_tiny_piece() -> None:
    tuned, han = numbers(coll_tuned_rules_file()), numbers(coll_han_rules_file())
    assert len(tuned[3:]) == 10 * int(tuned[2])
    assert len(han[5:]) == 6 * int(han[4])
    thresholds = dict(zip(map(int, tuned[3::10]), map(int, tuned[9::10]), strict=True))
    assert (thresholds[2], thresholds[32], thresholds[1024]) == (1 << 20, 2 << 20, 64 << 20)
    assert han[9::6] == tuned[9::10]


def test_open_mpi_4_and_5_get_allreduce_rules_files() -> None:
    four = choose_mca_params(OPEN_MPI_4, {}, [])
    assert list(four.files) == ["OMPI_MCA_coll_tuned_dynamic_rules_filename"]
    assert four.variables == {"OMPI_MCA_coll_tuned_use_dynamic_rules": "1"} | EAGER
    assert "ring from 1 MiB on and 64 KiB per rank" in four.description
    assert "Open MPI 4.1" in four.description
    five = choose_mca_params(OPEN_MPI_5, {}, [])
    assert "OMPI_MCA_coll_han_dynamic_rules_filename" in five.files
    assert five.variables["OMPI_MCA_coll_han_use_dynamic_file_rules"] == "1"
    assert (five.variables["OMPI_MCA_osc"], five.variables["OMPI_MCA_btl"]) == ("^ucx", "^ofi")
    assert RING_FROM_BYTES == 1 << 20


@pytest.mark.parametrize(
    "name", ["OMPI_MCA_coll", "OMPI_MCA_coll_tuned_allreduce_algorithm", "OMPI_MCA_coll_han_x"]
)
def test_collective_settings_in_the_environment_disable_the_rules(name: str) -> None:
    choice = choose_mca_params(OPEN_MPI_5, {name: "3"}, [])
    assert not choice.files
    assert not any("coll" in name for name in choice.variables)
    assert f"as the site set it (Open MPI 5.0: {name}=3)" in choice.description


def test_collective_settings_in_an_mca_file_disable_the_rules(tmp_path: Path) -> None:
    path = tmp_path / "openmpi-mca-params.conf"
    path.write_text("# coll = commented\nbtl = ^openib\ncollisions = 3\n")
    assert choose_mca_params(OPEN_MPI_4, {}, [path]).files
    path.write_text("btl = ^openib\n  coll_tuned_use_dynamic_rules = 1\n")
    choice = choose_mca_params(OPEN_MPI_4, {}, [path])
    assert not choice.files
    assert "coll_tuned_use_dynamic_rules = 1" in choice.description
    assert str(path) in choice.description


def test_under_the_launcher_of_open_mpi_4_han_is_off() -> None:
    choice = choose_mca_params(OPEN_MPI_5, {"OMPI_MCA_orte_launch": "1"}, [])
    assert choice.variables["OMPI_MCA_coll_han_priority"] == "0"
    assert list(choice.files) == ["OMPI_MCA_coll_tuned_dynamic_rules_filename"]
    for environment in ({}, {"OMPI_MCA_orte_precondition_transports": "1-1"}):  # srun's pmix
        assert (
            "OMPI_MCA_coll_han_priority"
            not in choose_mca_params(OPEN_MPI_5, environment, []).variables
        )
    assert (
        "OMPI_MCA_coll_han_priority"
        not in choose_mca_params(OPEN_MPI_4, {"OMPI_MCA_orte_launch": "1"}, []).variables
    )


def test_a_sites_tcp_settings_are_not_overridden(tmp_path: Path) -> None:
    name = "OMPI_MCA_btl_tcp_eager_limit"
    assert not choose_mca_params(OPEN_MPI_5, {name: "65536"}, []).variables.keys() & EAGER.keys()
    path = tmp_path / "openmpi-mca-params.conf"
    path.write_text("btl_tcp_max_send_size = 262144\n")
    assert not choose_mca_params(OPEN_MPI_4, {}, [path]).variables.keys() & EAGER.keys()
    path.write_text("btl_tcp_if_include = eth0\n")
    assert choose_mca_params(OPEN_MPI_4, {}, [path]).variables.keys() > EAGER.keys()


def test_a_site_that_chose_its_transports_keeps_them(tmp_path: Path) -> None:
    chosen = choose_mca_params(OPEN_MPI_5, {"OMPI_MCA_btl": "self,sm,ofi"}, []).variables
    assert "OMPI_MCA_btl" not in chosen
    path = tmp_path / "openmpi-mca-params.conf"
    path.write_text("btl_tcp_if_include = eth0\n")
    assert choose_mca_params(OPEN_MPI_5, {}, [path]).variables["OMPI_MCA_btl"] == "^ofi"
    path.write_text("btl = self,sm,ofi\nosc = rdma\n")
    assert not choose_mca_params(OPEN_MPI_5, {}, [path]).variables.keys() & {
        "OMPI_MCA_btl",
        "OMPI_MCA_osc",
    }


def test_container_bridges_are_excluded(tmp_path: Path) -> None:
    ports = {
        "docker0": ["veth1a2b"],
        "virbr0": ["virbr0-nic"],
        "br0": ["vnet0", "eno1"],
        "eno1": None,
    }
    for name, attached in ports.items():
        (tmp_path / name).mkdir()
        for port in attached or []:
            (tmp_path / name / "brif" / port).mkdir(parents=True)
        if attached is not None:
            (tmp_path / name / "bridge").mkdir()
    bridges = find_virtual_bridges(tmp_path)
    assert bridges == ["docker0", "virbr0"]
    name = "OMPI_MCA_btl_tcp_if_exclude"
    assert (
        choose_mca_params(OPEN_MPI_5, {}, [], bridges).variables[name]
        == "127.0.0.1/8,sppp,docker0,virbr0"
    )
    assert name not in choose_mca_params(OPEN_MPI_5, {}, []).variables
    site = {"OMPI_MCA_btl_tcp_if_include": "ib0"}
    assert name not in choose_mca_params(OPEN_MPI_5, site, [], bridges).variables
    path = tmp_path / "mca-params.conf"
    path.write_text("btl_tcp_if_include = 10.1.0.0/16\n")
    assert name not in choose_mca_params(OPEN_MPI_4, {}, [path], bridges).variables


def test_other_libraries_get_no_parameters() -> None:
    assert not choose_mca_params(MPICH, {}, []).variables
    assert not choose_mca_params("Open MPI v3.1.3", {}, []).files
    assert not choose_mca_params("", {}, []).files


def test_the_environment_is_restored_after_initialization() -> None:
    before = dict(os.environ)
    choice = choose_mca_params(OPEN_MPI_5, {}, [])
    with set_mca_params_in_env(choice):
        path = Path(os.environ[next(iter(choice.files))])
        assert path.read_text() == coll_tuned_rules_file()
        assert path.parent.stat().st_mode & 0o077 == 0
        assert all(os.environ[name] == text for name, text in choice.variables.items())
    assert not path.parent.exists()
    assert dict(os.environ) == before


def test_configuration_files_are_found(tmp_path: Path) -> None:
    library = tmp_path / "prefix" / "lib" / "libmpi.so.40"
    actual = [
        tmp_path / "home" / ".openmpi" / "mca-params.conf",
        tmp_path / "prefix" / "etc" / "openmpi-mca-params.conf",
        tmp_path / "more.conf",
    ]
    for path in actual:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("")
    environ = {
        "HOME": str(tmp_path / "home"),
        "OMPI_MCA_mca_base_param_files": f"{tmp_path}/absent.conf,{tmp_path}/more.conf",
    }
    assert find_mca_param_files({"HOME": environ["HOME"]}, library) == actual[:2]
    assert find_mca_param_files(environ, library) == actual[2:], "a list replaces the defaults"
    assert find_mca_param_files({"HOME": str(tmp_path)}, None) == []


def test_hcoll_is_reported_when_it_takes_precedence(monkeypatch):
    choice = choose_mca_params(OPEN_MPI_5, {}, [])
    assert describe_mpi_allreduce(choice, {}) == choice.description
    monkeypatch.setattr(
        openmpi_tuning, "find_loaded_library", lambda name: Path("/x/libhcoll.so.1")
    )
    assert "hcoll" in describe_mpi_allreduce(choice, {})
    assert describe_mpi_allreduce(choice, {"OMPI_MCA_coll_hcoll_enable": "0"}) == choice.description


def test_shared_memory_lies_in_a_private_folder(tmp_path):
    memory = openmpi_tuning.private_shm_dir(tmp_path)
    assert memory is not None
    assert memory.stat().st_mode & 0o777 == 0o700
    site = {"OMPI_MCA_osc_sm_backing_directory": "/mine"}
    actual = choose_mca_params(OPEN_MPI_5, site, [], [], memory).variables
    assert actual["OMPI_MCA_btl_sm_backing_directory"] == str(memory)
    assert "OMPI_MCA_osc_sm_backing_directory" not in actual
    actual = choose_mca_params(OPEN_MPI_4, {}, [], [], memory).variables
    assert actual["OMPI_MCA_btl_vader_backing_directory"] == str(memory)
    assert openmpi_tuning.private_shm_dir(tmp_path / "none") is None


def test_a_session_directory_owned_by_another_user_is_refused(tmp_path, monkeypatch):
    session = tmp_path / "ompi.node1.1000/pid.7"
    session.mkdir(parents=True)
    environ = {"PMIX_SYSTEM_TMPDIR": str(tmp_path), "PMIX_SERVER_TMPDIR": str(session)}
    openmpi_tuning.check_session_dir_owner(environ)
    openmpi_tuning.check_session_dir_owner({})
    if os.geteuid() == 0:
        os.chown(session.parent, 12345, -1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 12345)
    with pytest.raises(BackendError, match=r"ompi.node1.1000.* made by another user \(uid \d+\)"):
        openmpi_tuning.check_session_dir_owner(environ)


@pytest.mark.parametrize(
    ("ring", "has_fabric", "forced"),
    [("", False, True), ("", True, False), ("always", True, True), ("never", False, False)],
)
def test_a_fast_fabric_keeps_the_all_reduce_of_the_library_unless_asked(ring, has_fabric, forced):
    choice = choose_mca_params(OPEN_MPI_5, {"HPCTRAIN_RING": ring}, [], has_fabric=has_fabric)
    assert is_forced_ring(choice.description) == bool(choice.files) == forced
    for library, environ in ((MPICH, {}), (OPEN_MPI_5, {"OMPI_MCA_coll": "^han"})):
        assert not is_forced_ring(choose_mca_params(library, environ, []).description)


def test_an_invalid_or_inconsistent_ring_setting_is_refused():
    with pytest.raises(UsageError, match="HPCTRAIN_RING=yes: give auto, always or never"):
        choose_mca_params(OPEN_MPI_5, {"HPCTRAIN_RING": "yes"}, [])
    with pytest.raises(BackendError, match="b would all-reduce with the ring and a would not"):
        openmpi_tuning.check_same_allreduce((False, True), ("a", "b"))


def test_only_an_active_port_that_mpi_may_use_is_a_fast_fabric(tmp_path):
    state = tmp_path / "infiniband/mlx5_0/ports/1/state"
    state.parent.mkdir(parents=True)
    state.write_text("1: DOWN\n")
    assert not has_fast_fabric({}, tmp_path)
    state.write_text("4: ACTIVE\n")
    assert has_fast_fabric({}, tmp_path)
    assert not has_fast_fabric({"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "self,tcp"}, tmp_path)
