"""A submitted job runs its source files as they were at `submit`."""

from __future__ import annotations

import compileall
import errno
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from py_compile import PycInvalidationMode

import pytest

import hpctrain
from hpctrain.cli.main import run_command_line
from hpctrain.errors import HpctrainError
from hpctrain.launch import source_search
from hpctrain.launch.frozen_code import freeze_code, record_submission, select_code, use_frozen_code
from hpctrain.runs.frozen import archive, changes
from hpctrain.runs.frozen.archive import FrozenCode
from hpctrain.runs.run_folder import RunFolder

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cold,
]  # they compare with how Python itself starts a script

JOB = Path("runs/a.job")
CHAIN = JOB / "job-001"
STARTUP = Path(archive.__file__).with_name("startup")
PYTHON = os.environ.get("FROZEN_CODE_TEST_PYTHON", sys.executable)
"""The hooks need only the standard library, so any interpreter can be tested."""
HPCTRAIN = (sys.executable, "-m", "hpctrain")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch) -> Path:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    monkeypatch.delenv("PYTHONPYCACHEPREFIX", raising=False)
    return Path.cwd()


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def edit_everything() -> None:
    for path in Path("..").rglob("*.py"):
        path.write_text("raise SystemExit('EDITED')\n" * 40)


def run(code: Path | str, *argv: str, exit_code: int = 0, **variables: str) -> str:
    env = {**os.environ, "HPCTRAIN_CODE": code and os.path.abspath(code), **variables}
    done = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=300)
    assert done.returncode == exit_code, done.stderr
    return done.stdout + done.stderr


def python(code: Path | str, *argv: str, exit_code: int = 0) -> str:
    search_path = f"{STARTUP}:site" if code else "site"
    return run(code, PYTHON, *argv, exit_code=exit_code, PYTHONPATH=search_path)


def frozen_names(code: Path) -> set[str]:
    return set(FrozenCode(str(code)).files.values())


def frozen_text(code: Path) -> str:
    return FrozenCode(str(code)).read_file("a.py").decode()


@pytest.mark.parametrize(
    "command", ["pkg/train.py", "-u ./pkg/../pkg/train.py", "-m pkg.train", "link.py", "pkg"]
)
def test_a_frozen_script_behaves_the_same_after_its_source_is_edited_or_deleted(command):
    script = """import inspect, sys
def f(): pass
print(__name__, __file__, __package__, __spec__ is None, type(__loader__), sys.argv, sys.path)
print(inspect.getsource(f), sorted(globals()))
sys.exit(3)
"""
    write({"pkg/train.py": script, "pkg/__main__.py": script, "site/sitecustomize.py": "print(7)"})
    Path("link.py").symlink_to("pkg/train.py")
    argv = [*command.split(), "--lr=1"]
    expected = python("", *argv, exit_code=3)
    assert expected.startswith("7\n")
    code = freeze_code(JOB, argv)
    edit_everything()
    assert python(code, *argv, exit_code=3) == expected
    shutil.rmtree("pkg")
    Path("link.py").unlink()
    assert python(code, *argv, exit_code=3) == expected


def test_modules_are_imported_in_their_frozen_version():
    script = """import importlib.util, os, pathlib, pkgutil, sys
import edited, deleted, renamed.part, space.part, linked, plugins, colorsys
print([module.name for module in pkgutil.iter_modules(plugins.__path__)])
print(pkgutil.get_data("plugins", "a.yaml"))
os.chdir("src")
sys.path.append("../src")
import deep
spec = importlib.util.spec_from_file_location("by_path", pathlib.Path("deep.py"))
spec.loader.exec_module(importlib.util.module_from_spec(spec))
"""
    names = "edited deleted renamed/__init__ renamed/part space/part ../lib/__init__ src/deep"
    names += " plugins/__init__ plugins/old"
    write({f"{name}.py": "print(__name__, __file__)" for name in names.split()})
    write({"train.py": script, "plugins/a.yaml": "before"})
    Path("linked").symlink_to("../lib")
    expected = python("", "train.py")
    code = freeze_code(JOB)
    write(dict.fromkeys(["colorsys.py", "space/__init__.py", "edited/__init__.py"], ""))
    write({"plugins/a.yaml": "after"})
    Path("deleted.py").unlink()
    Path("renamed").rename("other")
    Path("plugins/old.py").rename("plugins/new.py")
    edit_everything()
    compileall.compile_dir(".", force=True, invalidation_mode=PycInvalidationMode.UNCHECKED_HASH)
    assert python(code, "train.py") == expected.replace("b'before'", "b'after'")


def test_a_generated_module_is_found_and_frozen_source_leaves_no_bytecode():
    write({"a.py": "import b; open('c.py', 'w').write('print(1)')", "b.py": ""})
    program = "import a, importlib; importlib.invalidate_caches(); import c"
    assert python(freeze_code(JOB), "-c", program) == "1\n"
    assert [path.name[0] for path in Path().rglob("*.pyc")] == ["c"]


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_workers_run_the_frozen_script(method):
    script = """import inspect, multiprocessing, sys
def work():
    import late
    print(inspect.getsource(work))
if __name__ == "__main__":
    worker = multiprocessing.get_context(sys.argv[1]).Process(target=work)
    worker.start()
    worker.join()
"""
    write({"train.py": script, "late.py": "print('old')"})
    code = freeze_code(JOB)
    edit_everything()
    Path("train.py").unlink()
    assert python(code, "train.py", method).startswith("old\ndef work():")


def test_tracebacks_and_warnings_show_the_frozen_lines():
    script = """import threading, warnings
def fail(*_):
    raise ValueError  # the old line
warnings.warn("w")  # the old line
thread = threading.Thread(target=fail)
thread.start()
thread.join()
type("A", (), {"__del__": fail})()
fail()
"""
    write({"train.py": script})
    code = freeze_code(JOB)
    edit_everything()
    output = python(code, "train.py", exit_code=1)
    assert output.count("# the old line") == 4
    assert "EDITED" not in output
    assert "runpy" not in output


def test_the_project_may_be_mounted_elsewhere_and_the_script_may_be_outside(project):
    write({"../code/train.py": "import sys; sys.path.append('.'); import a", "a.py": "print(1)"})
    code = freeze_code(JOB, ["python", "../code/train.py"])
    edit_everything()
    project.rename(project.with_name("mounted"))
    assert python(code, "../code/train.py") == "1\n"


def test_the_folder_of_runs_may_be_a_link():
    write({"a.py": "old", "../scratch/runs/data.txt": ""})
    Path("runs").symlink_to("../scratch/runs")
    code = freeze_code(JOB)
    assert frozen_text(code) == frozen_text(code.resolve()) == "old"


def test_only_the_project_is_copied_into_one_private_file(monkeypatch):
    monkeypatch.setattr(source_search, "DATA_SUBFOLDERS", 3)
    monkeypatch.setattr(source_search, "MAX_FILE_BYTES", 5)
    own = {"a.py", "src/my-tools/b.py", "data/prepare.py", "runs/__init__.py", "\udcff.py"}
    others = """a.yaml .git/a.py env/pyvenv.cfg env/a.py conda/conda-meta/a conda/a.py
    lib/site-packages/a.py runs/a/status.json runs/a/env.json runs/a/a.py ../scratch/a.py
    data/images/1/a.py data/images/2/a.png data/images/3/a.png"""
    write(dict.fromkeys([*own, *others.split()], "") | {"large.py": "# long"})
    for link, target in {"scratch": "../scratch", "loop": "loop", "gone.py": "nothing"}.items():
        Path(link).symlink_to(target)
    os.mkfifo("pipe.py")
    code = freeze_code(JOB)
    assert frozen_names(code) == own
    assert list(JOB.iterdir()) == [code]
    assert code.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("limit", ["MAX_FILES", "MAX_FOLDERS", "MAX_ENTRIES", "MAX_TOTAL_BYTES"])
def test_a_truncated_source_search_warns_and_still_includes_the_script(limit, monkeypatch, capsys):
    monkeypatch.setattr(source_search, limit, 2)
    write(dict.fromkeys(["a/__init__.py", "z/train.py", "z/sub/b.py"], "1"))
    code = freeze_code(JOB, ["z/train.py"])
    assert frozen_names(code) == {"z/train.py", "z/sub/b.py"}
    assert "too large to search completely" in capsys.readouterr().err
    assert python(code, "-c", "import a; print(a.__file__)").endswith("a/__init__.py\n")


@pytest.mark.parametrize("problem", ["No such file", "damaged", "format 2", "belongs", "I/O"])
def test_an_unusable_archive_is_an_error(problem, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "I/O")

    with monkeypatch.context() as patch:
        patch.setattr(archive, "FORMAT", 2 if problem == "format 2" else 1)
        code = freeze_code(JOB)
    if problem == "No such file":
        code.unlink()
    elif problem == "damaged":
        code.write_bytes(b"x" + code.read_bytes()[1:])
    if problem == "belongs":
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    elif problem == "I/O":
        monkeypatch.setattr(archive, "open", fail, raising=False)
    else:
        assert problem in python(code, "-c", "pass", exit_code=65)
    monkeypatch.setenv("HPCTRAIN_CODE", str(code))
    with pytest.raises(HpctrainError, match=problem) as raised:
        use_frozen_code(in_this_process=False)
    assert raised.value.exit_code == (71 if problem == "I/O" else 65)


@pytest.mark.parametrize(
    "starts",  # of batch jobs: (job id, attempt, requeues, the edit that it must run)
    [
        pytest.param([(7, 1, 0, 0), (7, 2, 1, 0), (8, 3, 0, 0)], id="restarts"),
        pytest.param([(7, 2, 1, 0)], id="requeued early"),
        pytest.param([(8, 2, 0, 0)], id="followed up early"),
        pytest.param([(7, 1, 0, 0), (8, 1, 0, 2), (8, 2, 1, 2), (9, 3, 0, 2)], id="by hand"),
        pytest.param([(7, 1, 0, 0), (8, 2, 1, 2)], id="by hand and requeued early"),
        pytest.param([(8, 1, 0, 1)], id="by hand after a cancellation in the queue"),
        pytest.param([(7, 1, 0, 0), (8, 1, 0, 2), (7, 2, 1, 0)], id="by hand while it runs"),
    ],
)
def test_only_a_manual_resubmission_picks_up_edited_code(starts, monkeypatch, capsys):
    write({"a.py": "0"})
    submitted = freeze_code(JOB)
    record_submission(submitted, "7")
    for edit, (job, attempt, requeues, expected) in enumerate(starts, start=1):
        write({"a.py": str(edit)})
        monkeypatch.setenv("SLURM_JOB_ID", str(job))
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(requeues))
        assert frozen_text(select_code(submitted, CHAIN, attempt)) == str(expected)
        assert ("present code" in capsys.readouterr().err) == (edit == expected)


def test_array_tasks_share_the_archive_and_do_not_replace_a_missing_one(monkeypatch):
    submitted = freeze_code(JOB)
    record_submission(submitted, "7[].server")
    submitted.unlink()
    for task in range(2):
        monkeypatch.setenv("PBS_JOBID", f"7[{task}].server")
        assert select_code(submitted, JOB / f"job-001.{task}", 1) == submitted.absolute()
    assert not submitted.exists()


def test_a_job_script_from_a_dry_run_freezes_the_code_when_it_starts():
    assert run_command_line(["submit", "--scheduler=pbs", "--dry-run", "--", "a.py"]) == 0
    assert not os.listdir()
    write({"a.py": "old"})
    assert frozen_text(select_code(JOB / "code-001.zip", CHAIN, 1)) == "old"


def test_each_submit_makes_its_own_archive_and_does_not_inherit_one(project, monkeypatch):
    write({"bin/sbatch": '#!/bin/sh\necho "7$HPCTRAIN_CODE"'})
    Path("bin/sbatch").chmod(0o700)
    monkeypatch.setenv("PATH", str(project / "bin"))
    monkeypatch.setenv("HPCTRAIN_CODE", "1")
    for text, freeze in (("first", True), ("second", True), ("third", False)):
        write({"a.py": text})
        job = hpctrain.submit(command=["a.py"], scheduler="slurm", freeze=freeze)
        assert (job.id, job.log) == ("7", "")
    assert [frozen_text(path) for path in sorted(JOB.glob("*.zip"))] == ["first", "second"]


def test_changed_packages_are_named_in_the_log_and_stay_in_the_status(monkeypatch, capsys):
    write({"lib/thing-1.0.dist-info/METADATA": ""})
    monkeypatch.syspath_prepend("lib")
    RunFolder(Path("run"), 1).write_startup_files(None, {})
    assert not changes.format_code_rows(Path("run"))
    Path("lib/thing-1.0.dist-info").rename("lib/thing-2.0.dist-info")
    for attempt in (2, 3):
        RunFolder(Path("run"), attempt).write_startup_files(None, {})
    text = "packages changed between attempts: thing 1.0 -> 2.0 (attempt 2)"
    assert capsys.readouterr().err.count(text) == 1
    assert changes.format_code_rows(Path("run")) == [("warning", text)]


def test_a_wrapped_script_records_its_commit_and_names_later_changes():
    script = """import a, b, added, pathlib
from hpctrain.runs.run_folder import RunFolder
RunFolder(pathlib.Path("run"), 1).write_startup_files(None, {})
"""
    write({"train.py": script, "a.py": "print('one')", "b.py": "", "go.sh": '"$@" train.py'})
    for command in ("init", "add .", "-c user.name=a -c user.email=a@example.org commit -m a"):
        run("", "git", *command.split())
    code = freeze_code(JOB)
    write({"a.py": "print('two')", "added.py": ""})
    wrapper = (*HPCTRAIN, "run", "--", "sh", "go.sh", sys.executable)
    assert "runs the present code" in run(code, *wrapper, "-E")
    output = run(code, *wrapper)
    assert output.startswith("one\n")
    assert "later changes to a.py\n" in output
    assert "edits affect the run: added.py\n" in output
    Path("b.py").unlink()
    status = json.loads(json.dumps(changes.read_code_status(Path("run"))))
    assert status["changed_files"] == ["a.py", "b.py (deleted)"]
    assert status["git"] == {"commit": run("", "git", "rev-parse", "HEAD").strip(), "dirty": False}
    code.unlink()
    assert "cannot be read" in changes.format_code_rows(Path("run"))[0][1]
    assert "cannot be read" in run(code, *HPCTRAIN, "train", exit_code=65)


def test_a_configured_run_calls_the_frozen_function():
    model = """from torch import nn
def network(*_):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
"""
    config = '[data]\nkind = "digits"\n[model]\nkind = "mine:network"\n[train]\nepochs = 1\n'
    write({"mine.py": model, "a.toml": f"{config}[lr]\nbase = 0.1\n[batch]\nbatch_global = 512\n"})
    code = freeze_code(JOB)
    edit_everything()
    output = run(code, *HPCTRAIN, "train", "a.toml", "--out=run")
    assert "later changes to mine.py\n" in output
    assert "not frozen" not in output


@pytest.mark.parametrize("by_hand", [False, True])
def test_changed_configuration_files_are_named_but_outputs_are_not(by_hand, monkeypatch, capsys):
    monkeypatch.setattr(source_search, "DATA_ENTRIES", 20)
    configs = ["a b.yaml", "b.json", "conf/model/c.yaml", "settings.toml"]
    others = ["scores.json", "used.yaml", "config.json", "out/config.yaml", "pyproject.toml"]
    others += [f"conf/samples/{number}.json" for number in range(20)]
    write(dict.fromkeys(["train.py", "conf/same.yaml", *configs, *others], "1"))
    options = "--model-config=b.json --scores scores.json --save-config used.yaml new.yaml"
    code = freeze_code(JOB, ["train.py", "a b.yaml", *options.split()])
    if by_hand:
        select_code(code, CHAIN, 1)
        code = select_code(code, CHAIN, 1)
    monkeypatch.setattr(changes, "get_active_code", lambda: FrozenCode(str(code)))
    RunFolder(Path("run"), 1).write_startup_files(None, {})
    assert "after submission" not in capsys.readouterr().err
    write(dict.fromkeys(["new.yaml", *configs, *others], "2") | {"conf/same.yaml": "1"})
    text = f"these files are not frozen, and changed after submission: {', '.join(configs)}"
    assert ("warning", text) in changes.format_code_rows(Path("run"))
    RunFolder(Path("run"), 2).write_startup_files(None, {})
    assert f"{text}\n" in capsys.readouterr().err
    write(dict.fromkeys(configs, "1"))  # the attempt has read the edits all the same
    assert ("warning", text) in changes.format_code_rows(Path("run"))


def test_the_copied_configuration_of_a_configured_run_may_change():
    write({"config.toml": ""})
    assert not FrozenCode(str(freeze_code(JOB))).manifest["configs"]


def test_an_unfrozen_neighboring_checkout_is_reported_but_libraries_are_not():
    script = """import pathlib, sys
sys.path += ["../checkout", "../target", "../site-packages", "../generated"]
import lab.part, spaced.part, wheel_a, wheel_b, transformers_modules
from hpctrain.runs.run_folder import RunFolder
RunFolder(pathlib.Path("run"), 1).write_startup_files(None, {})
"""
    files = """checkout/lab/__init__.py checkout/lab/part.py checkout/spaced/part.py
    target/wheel_a.py target/wheel_a-1.dist-info/RECORD site-packages/wheel_b.py
    generated/transformers_modules/__init__.py"""
    write({"train.py": script} | {f"../{name}": "" for name in files.split()})
    output = run(freeze_code(JOB), *HPCTRAIN, "run", "--", sys.executable, "train.py")
    assert "edits affect the run: lab, spaced\n" in output
    assert changes.read_code_status(Path("run"))["not_frozen"] == ["lab", "spaced"]
