"""The generated pages of docs/reference are current and complete."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from reference import environment_variables, markdown, python_api
from reference.source import Definition
from reference_pages import FOLDER, PAGES, make_page

import hpctrain
from hpctrain.launch import torch_distributed_env

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture(scope="module")
def code():
    files = [*ROOT.glob("hpctrain/**/*.py"), *ROOT.glob("jobs/*.sh"), *ROOT.glob("jobs/*/*.toml")]
    return "\n".join(path.read_text() for path in files)


@pytest.mark.slow
@pytest.mark.parametrize("name", PAGES)
def test_the_generated_pages_are_up_to_date(name):
    written = (FOLDER / name).read_text(encoding="utf-8")
    assert written == make_page(name), "run: python tools/reference_pages.py"


@pytest.mark.slow
def test_pages_do_not_depend_on_the_terminal_or_the_working_directory(tmp_path):
    script = "import reference_pages as r; print(*map(r.make_page, r.PAGES), sep='', end='')"
    path = os.pathsep.join([str(ROOT), str(ROOT / "tools")])
    env = os.environ | {"COLUMNS": "40", "PYTHONPATH": path, "PYTHONUTF8": "1"}
    # With --help, the program registers further options.
    command = [sys.executable, "-c", script, "--help"]
    output = subprocess.check_output(command, cwd=tmp_path, env=env, encoding="utf-8")
    assert output == "".join(map(make_page, PAGES))


def test_every_public_function_is_listed():
    assert {*python_api.FUNCTIONS, "__version__"} == set(hpctrain.__all__)


def assert_arguments_are_explained(docstring, parameters):
    """A docstring explains its arguments in order, or refers to `hpctrain.track` for some."""
    explained = docstring.items("Args")
    elsewhere = {}
    if "`hpctrain.track`, which explains them" in " ".join(" ".join(docstring.paragraphs).split()):
        elsewhere = Definition.find("hpctrain.custom_loop.track", "track").docstring.items("Args")
    expected = [name for name in parameters if name in explained or name not in elsewhere]
    assert list(explained) == expected


@pytest.mark.parametrize(
    ("module", "name"),
    [
        *((hpctrain._LAZY_EXPORTS[name], name) for name in python_api.FUNCTIONS),
        ("hpctrain.callbacks.transformers", "track"),
    ],
)
def test_every_argument_is_explained(module, name):
    function = Definition.find(module, name)
    assert_arguments_are_explained(function.docstring, function.parameters)


def test_every_argument_of_the_lightning_callback_is_explained():
    callback = Definition.find("hpctrain.callbacks.lightning", "Track")
    assert_arguments_are_explained(callback.docstring, callback.member("__init__").parameters)


@pytest.mark.parametrize(("name", "module"), python_api.RETURNED_CLASSES.items())
def test_every_member_of_a_returned_object_is_explained(name, module):
    cls = Definition.find(module, name)
    assert [field for field, (_, text) in cls.fields.items() if not text] == []
    for method in set(cls.public_methods) - python_api.INTERNAL_METHODS:
        function = cls.member(method)
        assert function.docstring.paragraphs, method
        assert_arguments_are_explained(function.docstring, function.parameters)


def test_every_hpctrain_variable_is_listed_or_internal(code):
    listed = {name for name in environment_variables.listed_names() if "HPCTRAIN" in name}
    internal = set(environment_variables.INTERNAL)
    assert not listed & internal
    assert set(re.findall(r"HPCTRAIN_[A-Z][A-Z0-9_]*", code)) == listed | internal


@pytest.mark.slow
def test_every_listed_variable_occurs_in_the_code(code):
    names = environment_variables.listed_names()
    assert len(names) == len(set(names))
    assert set(names) - set(re.findall(r"\w+", code)) == set()


def test_every_torchrun_variable_is_listed():
    [ranks] = torch_distributed_env.compute_torchrun_env_vars(
        [torch_distributed_env.RankInfo(0, "node")]
    )
    names = {*ranks, *torch_distributed_env._TORCHRUN_DEFAULTS}
    assert names <= set(environment_variables.listed_names())


def test_plain_text_becomes_markdown():
    text = 'Use --out or $TMPDIR in [lr],\n  "*.bias", `--set [a]`, betas[1] (docs/guides/gpus.md).'
    assert markdown.inline(text) == (
        'Use `--out` or `$TMPDIR` in `[lr]`, `"*.bias"`, `--set [a]`, betas[1] '
        "([guides/gpus.md](../guides/gpus.md))."
    )
    assert markdown.table(["A"], [["a|b"]]) == "| A |\n|---|\n| a\\|b |"


@pytest.mark.slow
@pytest.mark.cold  # the shell is recognized by the parent process
def test_bash_completion_can_be_installed_and_completes(tmp_path):
    script = """
        hpctrain --install-completion >/dev/null && source ~/.bashrc
        COMP_WORDS=(hpctrain sub) COMP_CWORD=1; _hpctrain_completion hpctrain; echo $COMPREPLY
        COMP_WORDS=(hpctrain submit --sch) COMP_CWORD=2; _hpctrain_completion hpctrain
        echo $COMPREPLY
    """
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    env = os.environ | {"HOME": str(tmp_path), "PATH": path}
    output = subprocess.check_output(["bash", "-c", script], env=env, text=True)
    assert output.split() == ["submit", "--scheduler"]
    assert (tmp_path / ".bash_completions/hpctrain.sh").is_file()
