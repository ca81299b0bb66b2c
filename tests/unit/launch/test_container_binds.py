"""A container sees the user's downloads, and no bind hides the installation in its image."""

from __future__ import annotations

import pytest

from hpctrain.errors import UsageError
from hpctrain.launch import hybrid_container_mpi
from hpctrain.launch.container import apptainer_build_argv, apptainer_exec_argv
from hpctrain.launch.site_profile import find_site_profile_files, load_site_profile


@pytest.mark.parametrize("name", find_site_profile_files({}))
def test_no_built_in_profile_hides_the_installation(name):
    site = load_site_profile(name, {})
    apptainer_exec_argv("a.sif", binds=site.binds, flags=site.container_flags)


@pytest.mark.parametrize("render", [apptainer_exec_argv, apptainer_build_argv])
@pytest.mark.parametrize("bind", ["/opt", "/opt/", "/", "/a:/opt:ro", "/a,/opt", "/opt/venv"])
def test_a_bind_over_the_installation_is_refused(render, bind):
    files = ["a.def"] * (render is apptainer_build_argv) + ["a.sif"]
    for given in ({"binds": [bind]}, {"flags": ["-B", bind]}, {"flags": [f"--bind={bind}"]}):
        with pytest.raises(UsageError, match=r"would hide /opt/venv.*subfolders"):
            render(*files, **given)


@pytest.mark.parametrize("bind", ["/opt/cray", "/opt:/host/opt", "/site/mpi:/opt/mpi", "/opt/v"])
def test_a_bind_beside_the_installation_is_passed_on(bind):
    assert bind in apptainer_exec_argv("a.sif", binds=[bind])


def test_downloads_outside_the_home_folder_are_bound(tmp_path, monkeypatch):
    monkeypatch.setattr(hybrid_container_mpi, "DEFAULT_BINDS", ())
    for name in ("home/.cache", "linked", "models"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "home/.cache/torch").symlink_to(tmp_path / "linked")
    environ = {"HOME": str(tmp_path / "home"), "HF_HOME": str(tmp_path / "models")}
    binds = hybrid_container_mpi.find_folders_to_mount(["train"], environ, tmp_path / "home")
    assert binds == [str(tmp_path / "linked"), str(tmp_path / "models")]
