"""`make test` does not end like a success if it has skipped Horovod's tests."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support import needs

pytestmark = pytest.mark.cold
ROOT = Path(__file__).parents[3]
REASON = "Skipped: Horovod is not installed: no C++ compiler found"


def skipped(nodeid: str, reason: str = REASON) -> pytest.TestReport:
    return pytest.TestReport(
        nodeid, ("a.py", 1, nodeid), {}, "skipped", ("a.py", 1, reason), "setup"
    )


def write_program(path: Path, text: str) -> Path:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


def run_test_target(folder: Path, *, has_horovod: bool, stage: str) -> tuple[int, list[str]]:
    """Run the recipe of `make test` with a shell command in place of each of its stages."""
    (folder / "hpctrain-setup.json").write_text(json.dumps({"no horovod": "g++ is too new"}))
    module = "sys" if has_horovod else "None"
    setup = f"import sys; sys.prefix = {str(folder)!r}; sys.modules['horovod'] = {module}"
    code = (
        f"{setup}; import runpy; del sys.argv[:2]; runpy.run_module(sys.argv[0], {{}}, '__main__')"
    )
    python = f"PYTHONPATH={shlex.quote(str(ROOT))} {shlex.quote(sys.executable)}"
    write_program(folder / "python", f'{python} -c {shlex.quote(code)} "$@"')
    stand_in = write_program(folder / "stage", stage)
    command = ["make", "-f", str(ROOT / "Makefile"), "--old-file=setup", "test"]
    command += [f"BIN={folder}", f"MAKE={stand_in}"]
    env = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)
    return done.returncode, done.stdout.splitlines()


def test_only_skips_for_horovod_are_recorded_and_only_by_the_main_process(tmp_path, monkeypatch):
    file = tmp_path / "skips"
    monkeypatch.setenv(needs.SKIPS_VARIABLE, str(file))
    reports = [skipped("a"), skipped("b", "Skipped: this Horovod was built with CUDA")]
    needs.record_horovod_skips(SimpleNamespace(), reports)
    needs.record_horovod_skips(SimpleNamespace(workerinput={}), [skipped("c")])
    needs.record_horovod_skips(SimpleNamespace(), [skipped("d")])
    assert file.read_text() == "a\nd\n"


@pytest.mark.slow
def test_the_last_lines_give_the_reason_and_count_each_test_once(tmp_path):
    stage = f'printf "shared\\n%s\\n" "$*" >> "${needs.SKIPS_VARIABLE}"'
    code, lines = run_test_target(tmp_path, has_horovod=False, stage=stage)
    assert code == 0
    assert lines[0] == "make test: Horovod is not installed: g++ is too new"
    assert "HOROVOD IS MISSING, so 3 tests were skipped" in lines[-1]
    assert "all passed" not in "".join(lines)


@pytest.mark.slow
def test_with_horovod_the_last_line_says_that_all_passed(tmp_path):
    code, (line,) = run_test_target(tmp_path, has_horovod=True, stage="true")
    assert code == 0
    assert line.startswith("make test: all passed in ")


def test_a_failed_stage_fails_the_target(tmp_path):
    code, lines = run_test_target(tmp_path, has_horovod=False, stage="false")
    assert code != 0
    assert lines == []
