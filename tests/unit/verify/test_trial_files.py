"""Under `hpctrain verify`, a script sees its own changes of files, and nobody else does."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from hpctrain.errors import BackendError
from hpctrain.verify.trial_files import layer, protection
from tests.support.file_tree import describe_tree

# A process that the fork server starts is no descendant of the traced one.
pytestmark = [pytest.mark.slow, pytest.mark.cold]

PROTECT = """
import sys
from pathlib import Path
from hpctrain.verify.trial_files.protection import protect_files
protect_files(Path(sys.argv[1]), "files")
"""
IMPORTS = """
import os, shutil, sqlite3, subprocess, sys
from pathlib import Path
"""
PRINT_FILES = """
for folder, folders, files in os.walk(".."):
    folders.sort()
    for file in sorted(Path(folder, name) for name in files):
        is_text = file.suffix == ".txt" and file.exists()
        print(file, file.is_symlink(), file.read_text() if is_text else "")
    print(folder, folders)
"""
CHANGES = {
    "python": """
open("model.txt", "w").write("new")
open("log.txt", "a").write(" more")
with open("out/best.txt", "r+") as file: file.write("X")
os.truncate("out/deep/last.txt", 2)
Path("../outside/result.txt").resolve().write_text("absolute")
os.makedirs("new/folder"); Path("new/folder/a.txt").write_text("a")
os.chmod("data.txt", 0o600); os.utime("data.txt", (1, 1))
os.fchmod(os.open("data.txt", os.O_RDONLY), 0o400)
""",
    "links": """
Path("link.txt").write_text("through a link")
Path("linked/other.txt").write_text("through a folder's link")
Path("linked/../project/hard.txt").write_text("a hard link"); os.remove("data.txt")
os.symlink("out/best.txt", "best.txt"); Path("best.txt").write_text("through a new link")
os.link("log.txt", "second.txt"); open("second.txt", "a").write("!"); os.remove("log.txt")
os.remove("linked")
""",
    "renames": """
os.rename("model.txt", "old.txt"); open("old.txt", "a").write("!")
Path("tmp").write_text("atomic"); os.replace("tmp", "log.txt")
os.rename("out", "out.old"); os.mkdir("out"); Path("out/best.txt").write_text("again")
shutil.copytree("out.old", "copy"); shutil.move("out.old/deep", "../outside")
shutil.rmtree("out.old")
""",
    "deletions": """
shutil.rmtree("out"); os.mkdir("out"); os.remove("model.txt"); open("model.txt", "a").write("a")
for number in range(2000): Path(f"out/{number}").touch()
os.rename("out", "../outside/many")
for number in range(2000): Path(f"{number}").touch()
""",
    "errors": """
for call in (
    lambda: os.rmdir("out"), lambda: os.remove("out"), lambda: os.mkdir("out"),
    lambda: open("model.txt", "x"), lambda: open("none/a", "w"), lambda: os.rename("none", "a"),
    lambda: os.rename("out", "../outside"), lambda: os.rename("out", "out/deep/a"),
    lambda: open("out", "w"), lambda: os.stat("model.txt/"), lambda: os.chmod("none", 0),
):
    try: call()
    except OSError as error: print(error)
""",
    "subprocesses": """
subprocess.run('''
echo a > model.txt; echo b >> log.txt; sed -i s/best/worst/ out/best.txt; cp -r out copy
mkdir -p new/a; cd new/a; mv ../../data.txt .; rm -r ../../out ../../../outside/*; cd ../..
echo 'echo ran > ran.txt' > run; chmod +x run; ./run; find . -type f | sort; echo c > /dev/null
''', shell=True, check=True)
""",
    "a new working folder": """
project = Path.cwd(); os.makedirs("new/folder"); os.chdir("new/folder")
print(Path.cwd().relative_to(project), open(os.path.relpath(project / "log.txt")).read())
os.chdir(project)
""",
    "an original becomes executable": """
os.chmod("model.txt", 0o755); print(os.access("model.txt", os.X_OK))
subprocess.run("chmod +x log.txt && test -x log.txt", shell=True, check=True)
""",
    "calls without flags": """
import ctypes
for name in b"model.txt", b"new.txt": os.write(ctypes.CDLL(None).creat(name, 0o644), b"c")
os.mkdir("empty"); os.rmdir("empty"); print(os.lstat("link.txt").st_mode)
""",
    "native libraries": """
import h5py, numpy as np, safetensors.numpy as st
st.save_file({"w": np.ones(2)}, "model.bin"); print(st.load_file("model.bin"))
with h5py.File("out/model.bin", "w") as file: file["w"] = [1, 2]
print(h5py.File("out/model.bin")["w"][:])
array = np.memmap("data.txt"); array[0] = 65; array.flush(); os.remove("hard.txt")
with sqlite3.connect("results.db") as base: base.execute("insert into t values (2)")
print(sqlite3.connect("results.db").execute("select * from t").fetchall())
""",
    "threads and sockets": """
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import connection, get_context
list(ThreadPoolExecutor(4).map(lambda n: Path(f"out/{n}.txt").write_text("t"), range(20)))
with connection.Listener() as listener, connection.Client(listener.address) as client:
    client.send(1); print(listener.accept().recv())
with get_context("fork").Pool(2) as pool: pool.map(os.remove, ["model.txt", "log.txt"])
""",
}


def make_files(root: Path) -> Path:
    """Create a user's files below `root`, and return the working folder."""
    project = root / "project"
    (project / "out/deep").mkdir(parents=True)
    (root / "outside").mkdir()
    names = "model.txt model.bin log.txt data.txt out/best.txt out/model.bin out/deep/last.txt"
    for name in [*names.split(), "../outside/result.txt"]:
        (project / name).write_text(f"the user's {name}")
    (project / "link.txt").symlink_to(root / "outside/result.txt")
    (project / "linked").symlink_to("../outside")
    (project / "hard.txt").hardlink_to(project / "data.txt")
    with closing(sqlite3.connect(project / "results.db")) as base:
        base.executescript("create table t (a); insert into t values (1)")
    return project


@pytest.fixture
def scratch(tmp_path):
    folder = tmp_path / "scratch"
    folder.mkdir()
    protection.prepare_protection(folder)
    return folder


def run(program: str, folder: Path, scratch: Path | None = None) -> str:
    command = [sys.executable, "-c", (PROTECT if scratch else "") + IMPORTS + program, str(scratch)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize("name", CHANGES)
def test_a_script_sees_its_changes_and_the_files_stay(name, tmp_path, scratch):
    program = CHANGES[name] + PRINT_FILES
    expected = run(program, make_files(tmp_path / "plain"))
    project = make_files(tmp_path / "user")
    before = describe_tree(tmp_path / "user")
    assert run(program, project, scratch) == expected
    assert describe_tree(tmp_path / "user") == before
    # The next job of a chain finds what this one has left.
    assert expected.endswith(run(PRINT_FILES, project, scratch))


def test_data_is_not_copied_when_it_is_mapped_renamed_or_linked(tmp_path, scratch):
    project = make_files(tmp_path / "user")
    os.truncate(project / "model.bin", layer.MAX_COPY_BYTES + 1)
    program = """
import numpy as np
os.link("out/best.txt", "linked.txt"); os.rename("out", "moved"); os.rename("model.bin", "data.bin")
array = np.memmap("data.bin"); array[0] = 65; array.flush(); print(bytes(array[:3]))
try: open("data.bin", "a")
except OSError as error: print(error.strerror)
"""
    assert run(program, project, scratch) == "b'Ahe'\nFile too large\n"
    with open(project / "model.bin", "rb") as file:
        assert file.read(3) == b"the"
    stored = [path for path in (scratch / "files").rglob("*") if not path.is_symlink()]
    assert not any(path.is_file() and path.stat().st_size for path in stored)


def test_what_another_process_writes_meanwhile_stays(tmp_path, scratch):
    project = make_files(tmp_path / "user")
    program = """
Path("model.txt").write_text("trial"); os.remove("log.txt"); Path("new.txt").write_text("trial")
print(flush=True); input()
print(Path("model.txt").read_text(), Path("other.txt").read_text())
"""
    command = [sys.executable, "-c", PROTECT + IMPORTS + program, str(scratch)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=project, stdin=pipe, stdout=pipe, text=True) as trial:
        trial.stdout.readline()
        for name in ("model.txt", "log.txt", "new.txt", "other.txt"):
            (project / name).write_text("job")
        written = describe_tree(project)
        assert trial.communicate("\n")[0] == "trial job\n"
    shutil.rmtree(scratch)
    assert describe_tree(project) == written


def test_downloads_stay_in_an_existing_cache(tmp_path, scratch, monkeypatch):
    (tmp_path / "cache/hub").mkdir(parents=True)
    monkeypatch.delenv("HF_HUB_CACHE", raising=False)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    run("Path('cache/hub/model').touch(); Path('cache/token').touch()", tmp_path, scratch)
    assert [path.name for path in (tmp_path / "cache").rglob("*")] == ["hub", "model"]


@pytest.mark.parametrize(
    ("variable", "value"), [("HF_DATASETS_CACHE", "work/me/datasets"), ("HF_HOME", "work/me")]
)
def test_a_cache_among_the_users_files_is_protected(
    variable, value, tmp_path, scratch, monkeypatch
):
    (tmp_path / "work/me/datasets").mkdir(parents=True)
    monkeypatch.delenv("HF_DATASETS_CACHE", raising=False)
    monkeypatch.setenv(variable, str(tmp_path / value))
    run("Path('work/me/datasets/train.csv').touch()", tmp_path, scratch)
    assert not [*(tmp_path / "work/me/datasets").iterdir()]


def test_verify_refuses_where_it_cannot_trace(tmp_path, scratch):
    # A process has only one tracer, so ptrace fails here as it does where a site forbids it.
    program = """
from hpctrain.verify.trial_files.protection import prepare_protection
try: prepare_protection(Path(sys.argv[1]))
except Exception as error: print(type(error).__name__, error)
"""
    output = run(program, tmp_path, scratch)
    assert output.startswith(BackendError.__name__)
    assert "ptrace: Operation not permitted" in output
