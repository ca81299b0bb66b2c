"""Private directories in world-writable places are safe from those that others created first."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.host import compile_caches
from hpctrain.host import private_tmpdir as private_folder_
from hpctrain.host.private_tmpdir import make_private_dir
from hpctrain.launch import mpirun_session_dir


@pytest.fixture
def shared(tmp_path):
    """A disk that people share."""
    place = tmp_path / "shared"
    place.mkdir()
    place.chmod(0o1777)
    return place


def test_the_private_folder_is_reused_and_owner_only(shared):
    first = make_private_dir(shared, "x")
    assert first == make_private_dir(shared, "x") == shared / "x"
    assert first.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    "plant",
    [
        lambda path: path.mkdir(mode=0o777) or path.chmod(0o777),
        lambda path: path.symlink_to(path.parent.parent),
        lambda path: path.symlink_to("/nowhere"),
        lambda path: path.write_text("a file"),
    ],
    ids=["open folder", "link", "broken link", "file"],
)
def test_names_that_others_took_are_skipped(plant, shared):
    names = ["x", *(f"x-{number}" for number in range(2, 150))]
    for name in names:
        plant(shared / name)
    first = make_private_dir(shared, "x")
    assert first == make_private_dir(shared, "x")
    assert first.name not in names
    assert first.stat().st_mode & 0o777 == 0o700


def test_mpirun_gets_a_private_session_directory_unless_the_site_sets_one(
    shared, tmp_path, monkeypatch
):
    monkeypatch.setattr(mpirun_session_dir.tempfile, "gettempdir", lambda: str(shared))
    program = tmp_path / "bin/mpirun"
    program.parent.mkdir()
    program.touch(mode=0o755)
    start, home = ["env", "A=1", str(program), "-n", "4"], {"HOME": str(tmp_path)}
    place = str(shared / f"hpctrain-mpi-{os.getuid()}")
    assert mpirun_session_dir.mpirun_session_dir_env(start, home) == {
        "OMPI_MCA_orte_tmpdir_base": place,
        "PRTE_MCA_prte_tmpdir_base": place,
    }
    assert mpirun_session_dir.mpirun_session_dir_env(["srun", "-n", "4"], home) == {}
    assert mpirun_session_dir.mpirun_session_dir_env([*start, "--tmpdir", "/local"], home) == {}
    assert (
        mpirun_session_dir.mpirun_session_dir_env(
            start, home | {"OMPI_MCA_orte_local_tmpdir_base": "/l"}
        )
        == {}
    )
    (tmp_path / "etc").mkdir()
    for text, chosen in (("# prte_tmpdir_base = /l\n", False), ("\nprte_tmpdir_base = /l", True)):
        (tmp_path / "etc/prte-mca-params.conf").write_text(text)
        assert (mpirun_session_dir.mpirun_session_dir_env(start, home) == {}) is chosen


def test_compile_caches_are_private_and_move_to_the_configured_folder(shared, monkeypatch):
    monkeypatch.setattr(compile_caches.tempfile, "gettempdir", lambda: str(shared))
    at_a_desk = {}
    compile_caches.use_private_compile_caches(at_a_desk)
    (folder,) = shared.iterdir()
    assert folder.stat().st_mode & 0o777 == 0o700
    assert at_a_desk == {"TORCHINDUCTOR_CACHE_DIR": f"{folder}/inductor"}
    job = {compile_caches.CACHE_DIR_ENV: str(shared), "TRITON_CACHE_DIR": "/mine"}
    compile_caches.use_private_compile_caches(job)
    assert job.pop("TRITON_CACHE_DIR") == "/mine"
    assert "XDG_CACHE_HOME" not in job, "downloaded models are below it"
    assert job["TORCH_EXTENSIONS_DIR"] == f"{folder}/extensions"
    assert job["MIOPEN_USER_DB_PATH"] == job["MIOPEN_CUSTOM_CACHE_DIR"] == f"{folder}/miopen"


def test_a_parent_where_others_can_rename_is_not_used(shared, monkeypatch, capsys):
    paths = []

    def note(place: Path, name: str) -> Path:
        paths.append(place)
        return place / name

    monkeypatch.setattr(compile_caches, "make_private_dir", note)
    for mode in (0o1777, 0o777, 0o770):
        shared.chmod(mode)
        compile_caches.use_private_compile_caches({compile_caches.JOB_CACHE_DIR_ENV: str(shared)})
    compile_caches.use_private_compile_caches(
        {compile_caches.JOB_CACHE_DIR_ENV: str(shared / "on another node")}
    )
    assert paths == [shared, *[Path("/tmp")] * 3]
    assert not capsys.readouterr().err

    compile_caches.use_private_compile_caches({compile_caches.CACHE_DIR_ENV: str(shared)})
    assert paths[-1] != shared
    assert f"HPCTRAIN_CACHES={shared} is not used: other users" in capsys.readouterr().err


def test_the_users_folder_is_created_and_wins_over_the_jobs(shared):
    job = {"HPCTRAIN_CACHES": str(shared / "new/kept"), "HPCTRAIN_JOB_CACHES": str(shared)}
    compile_caches.use_private_compile_caches(job)
    assert Path(job["TRITON_CACHE_DIR"]).parent.parent == shared / "new/kept"
    assert compile_caches.lasting_cache_dir(job).parent == shared / "new/kept"


def test_a_file_system_without_permissions_is_refused(shared, monkeypatch):
    monkeypatch.setattr(private_folder_, "is_private_dir", lambda _: False)
    with pytest.raises(PermissionError, match="others can write to every folder there"):
        make_private_dir(shared, "x")
    assert len(list(shared.iterdir())) == 1


def test_a_user_program_inherits_the_cache_variables(shared):
    command = [sys.executable, "-c", "import os; print(os.environ['TRITON_CACHE_DIR'])"]
    done = subprocess.run(
        [sys.executable, "-m", "hpctrain", "run", "--", *command],
        env=os.environ | {compile_caches.CACHE_DIR_ENV: str(shared)},
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.strip() == f"{shared}/hpctrain-caches-{os.geteuid()}/triton"
