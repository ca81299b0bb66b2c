"""A user's and a site's settings win in every file that Open MPI, NCCL or UCX reads."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from hpctrain.host.interfaces import Interface
from hpctrain.transport import library_settings, network_choice, openmpi_tuning
from hpctrain.transport.nccl_network import detect_network_from_nccl_log
from hpctrain.transport.openmpi_tuning import (
    choose_mca_params,
    find_mca_param_files,
    has_fast_fabric,
    read_mca_param,
)

SYSTEM_FILE = "openmpi-mca-params.conf"
OVERRIDE_FILE = "openmpi-mca-params-override.conf"


@pytest.fixture(autouse=True)
def _empty_machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(library_settings, "_SYSTEM_FOLDER", tmp_path / "etc")
    users = SimpleNamespace(getpwuid=lambda _: SimpleNamespace(pw_dir="home"))
    monkeypatch.setattr(library_settings, "pwd", users)
    with mock.patch.dict(os.environ, {"HOME": "home"}, clear=True):
        yield


def write(name: str, text: str) -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


@pytest.mark.parametrize("line", ["btl_tcp_if_include = ib0", "--mca btl_tcp_if_include ib0"])
@pytest.mark.parametrize(
    ("file", "variables"),
    [
        (f"etc/openmpi-x86_64/{SYSTEM_FILE}", {}),
        (f"etc/openmpi-aarch64/{OVERRIDE_FILE}", {}),
        (f"etc/openmpi/{SYSTEM_FILE}", {}),
        (f"site/{SYSTEM_FILE}", {"OPAL_SYSCONFDIR": "site"}),
        (f"site/etc/{SYSTEM_FILE}", {"OPAL_PREFIX": "site"}),
        ("tune.conf", {"OMPI_MCA_mca_base_envar_file_prefix": "tune.conf"}),
    ],
)
def test_no_bridge_is_excluded_beside_a_sites_interfaces(file, variables, line):
    write(file, line)
    environ = os.environ | variables
    files = find_mca_param_files(environ, Path("usr/lib64/openmpi/lib/libmpi.so.40"))
    assert read_mca_param("btl_tcp_if_include", environ, files) == "ib0"
    chosen = choose_mca_params("Open MPI v4.1.1", environ, files, ["docker0"])
    assert "OMPI_MCA_btl_tcp_if_exclude" not in chosen.variables


def test_the_files_of_another_installation_do_not_count():
    write(f"etc/openmpi-x86_64/{SYSTEM_FILE}", "btl_tcp_if_include = ib0")
    write(f"venv/etc/{SYSTEM_FILE}", "")
    files = find_mca_param_files(os.environ, Path("venv/lib/libmpi.so.40"))
    assert files == [Path("venv/etc", SYSTEM_FILE)]


def test_mca_parameters_have_the_precedence_of_open_mpi():
    def read() -> str:
        files = find_mca_param_files(os.environ, Path("mpi/lib/libmpi.so.40"))
        return read_mca_param("pml", os.environ, files)

    write(f"mpi/etc/{SYSTEM_FILE}", "pml = first\npml = system\n# pml = comment\n")
    assert read() == "system"
    write("home/.openmpi/mca-params.conf", "pml=user")
    assert read() == "user"
    write("named.conf", "pml = named")
    os.environ.update(OMPI_MCA_mca_base_param_files="named.conf")
    assert read() == "named"
    os.environ.update(OMPI_MCA_pml="variable")
    assert read() == "variable"
    write(f"mpi/etc/{OVERRIDE_FILE}", "pml = override")
    assert read() == "override"


@pytest.mark.parametrize("library", [Path("mpi/lib/libmpi.so.40"), None])
def test_a_file_rules_the_fabric_out_only_for_open_mpi(library, monkeypatch):
    monkeypatch.setattr(openmpi_tuning, "find_loaded_library", lambda _: library)
    write("infiniband/mlx5_0/ports/1/state", "4: ACTIVE")
    write("home/.openmpi/mca-params.conf", "pml = ob1\nbtl = self,tcp\n")
    assert has_fast_fabric(os.environ, Path()) == (library is None)


@pytest.mark.parametrize("file", ["etc/nccl.conf", "home/.nccl.conf", "home/.rccl.conf", "named"])
@pytest.mark.parametrize("comment", ["", "#"])
def test_a_file_that_configures_the_log_of_nccl_wins(file, comment):
    write(file, f"NCCL_IB_HCA=mlx5\n{comment}NCCL_DEBUG=WARN\n")
    if file == "named":
        os.environ["NCCL_CONF_FILE"] = file
    with detect_network_from_nccl_log():
        assert ("NCCL_DEBUG" in os.environ) == bool(comment)


@pytest.mark.parametrize("folder", ["home", "moved"])
def test_the_log_of_nccl_stays_if_either_home_folder_configures_it(folder):
    os.environ["HOME"] = "moved"
    write(f"{folder}/.nccl.conf", "NCCL_DEBUG=INFO\nNCCL_DEBUG_FILE=mine.log\n")
    with detect_network_from_nccl_log():
        assert "NCCL_DEBUG_FILE" not in os.environ


@pytest.mark.parametrize("folder", ["etc/ucx", "home", "named", "."])
def test_the_devices_in_a_file_of_ucx_win(folder, monkeypatch):
    interfaces = [Interface(f"eth{n}", f"10.{n}.0.1", f"10.{n}.0.0/16") for n in range(2)]
    monkeypatch.setattr(network_choice, "list_interfaces", lambda: interfaces)
    monkeypatch.setattr(network_choice, "has_fast_fabric", lambda _: False)
    write(f"{folder}/ucx.conf", "UCX_NET_DEVICES = eth0\n")
    os.environ.update(HPCTRAIN_NETWORK="eth1", UCX_CONFIG_DIR="named")
    network_choice.export_selected_network([])
    assert "UCX_NET_DEVICES" not in os.environ
    assert network_choice.find_mpi_interfaces(interfaces, [], is_open_mpi=False) == interfaces[:1]
