"""The examples on all pages are valid: configurations load, and commands and imports exist.

The tutorials, the README and several guides are also run, in tests/trainings.
"""

from __future__ import annotations

import ast
import re
import shlex
import textwrap
from pathlib import Path
from pkgutil import resolve_name

import pytest
import typer

from hpctrain.cli.main import app, run_command_line
from hpctrain.config.aliases import split_config_key
from hpctrain.config.loader import config_json_schema, load_config
from hpctrain.launch.site_profile import load_site_profile

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
PAGES.remove(ROOT / "docs/reference/python-api.md")  # its blocks are generated signatures
PAGES.remove(ROOT / "docs/development/add-a-method.md")  # test_custom_methods.py runs its blocks
MINIMAL_RUN = """
[data]
kind = "digits"
[model]
kind = "mlp"
[lr]
base = 0.1
"""


def code_blocks(language):
    """Return a test parameter for each fenced block of this language."""
    pattern = rf"^ *```{language}\n(.*?)^ *```"
    return [
        pytest.param(page, textwrap.dedent(block), id=f"{page.stem}-{number}")
        for page in PAGES
        for number, block in enumerate(re.findall(pattern, page.read_text(), re.S | re.M))
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("page", "block"), code_blocks("sh"))
def test_commands_and_options_exist(page, block, capsys):
    for line in block.replace("\\\n", " ").splitlines():
        if command := re.search(r"(?<!install)(?:^| )hpctrain ([a-z][^|>&;]*)", line.split("#")[0]):
            argv = shlex.split(command[1])
            # The arguments of a script begin with `--` or with its file.
            script = (n for n, word in enumerate(argv) if word == "--" or word.endswith(".py"))
            end = next(script, len(argv))
            # Options are parsed before the help is printed; `--example` would take it as its value.
            arguments = [word for word in argv[:end] if word != "--example"]
            assert run_command_line([*arguments, "--help"]) == 0, (line, capsys.readouterr().err)


def find_in_pages(pattern):
    return sorted({match for page in PAGES for match in re.findall(pattern, page.read_text())})


@pytest.mark.slow
def test_commands_and_options_in_the_text_exist():
    commands = typer.main.get_command(app).commands
    missing = []
    for name, rest in find_in_pages(r"`hpctrain ([a-z][\w-]*)( [^`]*)?`"):
        own_arguments = re.split(r" -- |\.py\b", rest)[0]
        options = {"--help"} | {opt for param in commands[name].params for opt in param.opts}
        missing += [(name, o) for o in re.findall(r"--[\w-]+", own_arguments) if o not in options]
    assert not missing


def list_keys(node, schema):
    """Return the dotted keys below a part of the configuration's JSON schema, for all kinds."""
    if "$ref" in node:
        return list_keys(schema["$defs"][node["$ref"].rpartition("/")[2]], schema)
    keys = set()
    for choice in (*node.get("anyOf", []), *node.get("oneOf", [])):
        keys |= list_keys(choice, schema)
    if "items" in node:
        keys |= list_keys(node["items"], schema)
    for name, child in node.get("properties", {}).items():
        keys |= {name, *(f"{name}.{key}" for key in list_keys(child, schema))}
    return keys


@pytest.mark.slow
def test_keys_in_the_text_and_after_set_exist():
    schema = config_json_schema()
    keys = list_keys(schema, schema)
    # An assignment tells a key from a file name or an attribute, such as model.safetensors.
    assigned = find_in_pages(r"`(\w+\.\w+)(?:\.\w+)* ?= ?[^`]+`")
    overridden = find_in_pages(r"--set[ =]['\"]?([a-z_]+(?:\.\w+)?)(?:\.\w+)*=")
    overridden = [key for key in overridden if key != "table.key"]  # the option's placeholder
    named = [key for key in assigned if split_config_key(key)[0] in keys] + overridden
    assert named
    assert not [key for key in named if ".".join(split_config_key(key)) not in keys]


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_names_in_the_text_exist(page):
    names = re.findall(r"`(hpctrain(?:\.\w+)+)(?:\(.*?\))?`", page.read_text())
    for name in names:
        is_file = name.endswith((".sif", ".def"))
        if not is_file and not name.startswith("hpctrain.callbacks"):  # those need their libraries
            resolve_name(name)


@pytest.mark.parametrize(("page", "block"), code_blocks("python"))
def test_python_examples_parse_and_use_only_existing_names(page, block):
    for node in ast.walk(ast.parse(block)):
        if isinstance(node, ast.ImportFrom) and re.match(r"hpctrain(?!\.callbacks)", node.module):
            for name in node.names:
                resolve_name(f"{node.module}.{name.name}")
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "hpctrain":
            resolve_name(f"hpctrain.{node.attr}")


@pytest.mark.parametrize(("page", "block"), code_blocks("toml"))
def test_configurations_load(page, block, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in re.findall(r"```toml\n# ([\w-]+\.toml)\n(.*?)```", page.read_text(), re.S):
        Path(name).write_text(text)
    for example in (ROOT / "configs").rglob("*.toml"):
        if not Path(example.name).exists():
            Path(example.name).symlink_to(example)
    if re.search(r"^(scheduler|launcher|modules|setup|\[environment\])", block, re.M):
        scheduler = "" if re.search("^scheduler", block, re.M) else 'scheduler = "slurm"\n'
        Path("site.toml").write_text(scheduler + block)
        load_site_profile("site.toml")
        return
    has_length = re.search(r"^(epochs|steps|samples|budget) =", block, re.M)
    Path("minimal.toml").write_text(MINIMAL_RUN + ("" if has_length else "[train]\nepochs = 1\n"))
    has_base = re.search(r'^base = ["\[]', block, re.M)
    Path("block.toml").write_text(block if has_base else f'base = "minimal.toml"\n{block}')
    load_config(Path("block.toml"))
