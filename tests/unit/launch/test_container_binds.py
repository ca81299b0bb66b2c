"""A container sees the user's files, and no bind hides the installation in its image."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.errors import UsageError
from hpctrain.launch import container_binds
from hpctrain.launch.container import apptainer_build_argv, apptainer_exec_argv
from hpctrain.launch.container_binds import find_binds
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


@pytest.fixture
def home(tmp_path, monkeypatch):
    """The user's home and working folder, which is all that the container sees by default."""
    folder = tmp_path / "home"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setattr(container_binds, "DEFAULT_BINDS", ())
    monkeypatch.delenv("TMPDIR", raising=False)  # it is bound, and may hold all of these folders
    monkeypatch.setattr(container_binds, "pwd", user_database(folder))
    return folder


def user_database(home: Path) -> SimpleNamespace:
    return SimpleNamespace(getpwuid=lambda _: SimpleNamespace(pw_dir=str(home)))


@pytest.fixture
def data(tmp_path):
    folder = tmp_path / "data"
    (folder / "12:00").mkdir(parents=True)
    (folder / "a.h5").touch()
    return folder


def test_model_caches_outside_the_home_folder_are_bound(tmp_path, home):
    for name in ("home/.cache", "linked", "models"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "home/.cache/torch").symlink_to(tmp_path / "linked")
    environ = {"HOME": str(home), "HF_HOME": str(tmp_path / "models")}
    binds, _ = find_binds(["train"], environ, home)
    assert binds == [str(tmp_path / "linked"), str(tmp_path / "models")]


@pytest.mark.parametrize(
    "arguments",
    [
        "--out DATA/new/run",
        "--out=DATA/new/run",
        "--set data.root=DATA --out DATA/12:00",
        "--set batch.plan=DATA/plan",
        "--set=model.args={files=['DATA/a.h5']}",
        "DATA/train.py",
        "train.py --data DATA",
        "train.py --data=../data/a.h5",
        "train.py +data.files=here.h5,DATA/*.h5",
        "train.py link.h5",
        "nested.toml",
        "train.py --config=nested.toml",
    ],
)
def test_the_nearest_existing_folder_of_each_path_argument_is_bound(home, data, arguments):
    (home / "link.h5").symlink_to(data / "a.h5")
    (home / "nested.toml").write_text(f'[data]\nargs = {{ parts = [{{ root = "{data}" }}] }}')
    argv = [word.replace("DATA", str(data)) for word in arguments.split()]
    assert find_binds(argv, {}, home) == ([str(data)], [])


def test_strings_that_name_no_folder_bind_nothing(home):
    (home / "loop").symlink_to("loop")
    argv = ["--resume", "never", "--set", "lr.base=0.1", "--set", 'name="\\u0000"', "loop"]
    argv += ["x" * 5000, "x" * 5000 + ".toml", "~no-such-user", "https://example.org/a"]
    argv += ["/", "/dev/null", "/no-such-folder/data"]
    assert find_binds(argv, {}, home) == ([], [])


def test_an_overridden_home_folder_is_bound(home, data):
    assert find_binds([str(data)], {"HOME": str(data)}, home) == ([str(data)], [])


@pytest.mark.parametrize(
    "path", ["/opt/new/run", "/usr/x", "//usr", "/usr/share", "/bin/sh", "/etc/passwd", "/var"]
)
def test_a_system_folder_is_left_out_with_a_warning(home, path):
    binds, warnings = find_binds(["--out", path], {}, home)
    assert not binds
    assert "would hide the image's own" in warnings[0]


@pytest.mark.parametrize("path", ["/usr/workspace", "/opt/runs", "/var/scratch", "/library"])
def test_a_site_folder_next_to_system_folders_is_bound(home, monkeypatch, path):
    with monkeypatch.context() as patch:
        patch.setattr("os.path.isdir", lambda _: True)
        assert find_binds([path], {}, home) == ([path], [])


@pytest.mark.parametrize(
    "command",
    [
        "container run x.sif --program true --dry-run -- run",
        "submit --scheduler pbs --container other.sif --dry-run -- python",
    ],
)
def test_commands_print_the_binds_of_a_script(home, data, capsys, command):
    (home / "x.sif").touch()
    (home / "train.py").write_text("import hpctrain\n")
    assert run_command_line([*command.split(), "train.py", "--data", str(data), "/etc"]) == 0
    output = "".join(capsys.readouterr())
    assert f"--bind {data}" in output
    assert "warning: /etc is not bound" in output
