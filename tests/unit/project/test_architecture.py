"""docs/development/architecture.md holds: imports, function lengths, what a command may load."""

from __future__ import annotations

import ast
import functools
import json
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from hpctrain.runs.status import RunStatus

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
PACKAGE = ROOT / "hpctrain"
FILES = sorted(PACKAGE.rglob("*.py"))

LAYERS = [
    "__main__",
    "cli",
    "verify",
    "launch",
    "analysis",
    "doctor",
    "callbacks",
    "trainer",
    "custom_loop",
    "control",
    "builders",
    "research",
    "profiling",
    "config",
    "runs",
    "regularize",
    "sync",
    "exchange",
    "optimizer",
    "batch",
    "noise",
    "models",
    "params",
    "data",
    "compress",
    "transport",
    "host",
    "clock",
    "migrations",
    "state",
    "config_base",
    "atomic_file",
    "units",
    "errors",
    "redaction",
    "torch_compat",
]
"""Folders and loose files of the package, from top to bottom: imports go down this list."""

COMMANDS = {"cli", "verify", "launch", "analysis", "doctor"}
SECTIONS = ["data", "exchange", "sync", "batch", "models", "regularize", "optimizer"]
"""The packages whose `config.py` describes a section, and which have a module in `builders/`."""

LOOP_LAYERS = [
    *("track", "reconcile", "attach"),
    *("handles", "fsdp", "ddp", "grad_sync", "checks", "resume", "variables", "batch_size"),
    *("loader", "model", "replicas", "updates", "core"),
]
"""The same inside `custom_loop/`: its entry points, and then its subpackages."""

MAX_FUNCTION_LINES = 80
"""The limit for the body of a function, without its docstring."""


@dataclass(frozen=True)
class Import:
    file: Path
    line: int
    text: str
    target: str
    loads: bool = True
    """True if it runs when the file is loaded: not in a function, nor under TYPE_CHECKING."""

    def __str__(self) -> str:
        return f"{self.file.relative_to(ROOT)}:{self.line}: {self.text}"


@functools.cache
def is_module(dotted: str) -> bool:
    path = ROOT.joinpath(*dotted.split("."))
    return path.is_dir() or path.with_suffix(".py").is_file()


def imports(file: Path) -> Iterator[Import]:
    """Yield every import of a file, including those in functions and under TYPE_CHECKING."""
    tree = ast.parse(file.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            targets = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = "." * node.level + (node.module or "")
            full = [f"{base}.{alias.name}" for alias in node.names]
            targets = [name if is_module(name) else base for name in full]
        else:
            continue
        text = ast.unparse(node)
        for target in targets:
            yield Import(file, node.lineno, text, target, node in tree.body)


@functools.cache  # not a constant, which every process would compute when it collects the tests
def all_imports() -> list[Import]:
    return [statement for file in FILES for statement in imports(file)]


def layer_of(dotted: str) -> str:
    return dotted.removeprefix("hpctrain.").split(".")[0]


def module_of(file: Path) -> str:
    return ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def layering_error(statement: Import) -> str | None:
    """Return why this import violates the layer order, or None."""
    if statement.target.startswith("."):
        return "relative import; write the full name"
    if statement.target == "hpctrain":
        version = statement.text in ("import hpctrain", "from hpctrain import __version__")
        return None if version else "takes from the package what only its users may"
    importer, imported = layer_of(module_of(statement.file)), layer_of(statement.target)
    if imported == "research" and importer not in {"research", *COMMANDS}:
        if importer != "builders":
            return "only builders/ and the commands know research/: ask a builder for the object"
        if statement.loads:
            return "import research only in the function that selects it"
    if importer == imported == "custom_loop":
        upper, lower = (
            name.split(".")[2] for name in (module_of(statement.file), statement.target)
        )
        if LOOP_LAYERS.index(lower) < LOOP_LAYERS.index(upper):
            return f"{lower} stands above {upper}: imports go down (LOOP_LAYERS)"
    if importer in (imported, "hpctrain") or not statement.target.startswith("hpctrain."):
        return None  # hpctrain/__init__.py hands on what its users ask for
    for layer in (importer, imported):
        if layer not in LAYERS:
            return f"{layer} stands nowhere in LAYERS: give it its place in {Path(__file__).name}"
    if LAYERS.index(imported) < LAYERS.index(importer):
        return (
            f"{imported} stands above {importer}: imports go down (LAYERS in {Path(__file__).name})"
        )
    is_method = importer == "research" or LAYERS.index(importer) > LAYERS.index("config")
    if imported == "transport" and is_method:
        backends = {
            f"hpctrain.transport.{name}"
            for name in ("mpi", "threads", "horovod_reducer", "nccl_reducer")
        }
        if backends & {statement.target, statement.target.rpartition(".")[0]}:
            return "methods see a Communicator; what carries it is chosen above them"
    return None


def test_modules_import_only_from_lower_layers():
    """Imports in functions and under TYPE_CHECKING count too."""
    faults = [
        f"{statement}\n    {fault}"
        for statement in all_imports()
        if (fault := layering_error(statement))
    ]
    assert not faults, "\n".join(["", *faults])


@pytest.mark.parametrize(
    ("file", "target"),
    [
        ("errors.py", "hpctrain.cli"),
        ("trainer/trainer.py", "hpctrain.research.batch.goodput"),
        ("research/batch/goodput.py", "hpctrain.trainer.trainer"),
        ("research/batch/goodput.py", "hpctrain.builders.batch"),
        ("exchange/config.py", "hpctrain.builders.exchange"),
        ("exchange/config.py", "hpctrain.research.exchange.powersgd"),
        ("builders/exchange.py", "hpctrain.control.device_setup"),
        ("migrations/checkpoint.py", "hpctrain.runs.checkpoint.restore"),
        ("custom_loop/track.py", "hpctrain.trainer.trainer"),
        ("custom_loop/resume/resume_manager.py", "hpctrain.custom_loop.checks.loop_source"),
        ("data/sources/mnist_idx.py", "hpctrain.models.cnn"),
        ("exchange/dense_allreduce.py", "hpctrain.transport.mpi"),
        ("exchange/dense_allreduce.py", "hpctrain.transport.mpi.communicator"),
        ("exchange/dense_allreduce.py", "hpctrain.sync"),
        ("exchange/dense_allreduce.py", ".buckets"),
        ("runs/metrics/metrics_file.py", "hpctrain"),
        ("runs/metrics/metrics_file.py", "hpctrain.attic"),
    ],
)
@pytest.mark.parametrize("loads", [True, False])
def test_the_layering_check_detects_a_forbidden_import(file, target, loads):
    text = f"from {target} import anything"
    assert layering_error(Import(PACKAGE / file, 1, text, target, loads))


def test_a_builder_may_import_research_only_lazily():
    file, target = PACKAGE / "builders/batch.py", "hpctrain.research.batch.goodput"
    assert layering_error(Import(file, 1, f"import {target}", target, loads=True))
    assert not layering_error(Import(file, 1, f"import {target}", target, loads=False))


def test_no_string_crosses_the_border_to_research():
    """A module's name in a string could be imported without an import statement."""
    allowed = {"builders", "research", *COMMANDS}
    core = [file for file in FILES if layer_of(module_of(file)) not in allowed]
    naming = {module_of(file) for file in core if "hpctrain.research" in file.read_text()}
    assert naming == {"hpctrain.profiling.recording_limit"}  # It only recognizes stack frames.


@pytest.mark.parametrize("section", SECTIONS)
def test_a_section_builds_nothing_itself(section):
    tree = ast.parse((PACKAGE / section / "config.py").read_text())
    functions = [node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    assert not [name for name in functions if re.match(r"(re)?build|load|make", name)]
    assert (PACKAGE / "builders" / f"{section}.py").exists()


def test_there_are_no_import_cycles():
    """TYPE_CHECKING and local imports count too."""
    modules = {module_of(file) for file in FILES}
    below: dict[str, list[Import]] = {module: [] for module in modules}
    for statement in all_imports():
        if statement.target in modules - {module_of(statement.file), "hpctrain"}:
            below[module_of(statement.file)].append(statement)
    done: set[str] = set()

    def descend(module: str, way: list[Import]) -> None:
        seen = [module_of(statement.file) for statement in way]
        assert module not in seen, "\n".join(map(str, ["", *way[seen.index(module) :]]))
        if module not in done:
            for statement in below[module]:
                descend(statement.target, [*way, statement])
            done.add(module)

    for module in sorted(modules):
        descend(module, [])


def test_only_the_transport_package_imports_mpi4py_and_horovod():
    allowed = {
        "mpi4py": ("transport/mpi/", "transport/horovod_reducer.py"),
        "horovod": ("transport/horovod_reducer.py",),
    }
    faults, seen = [], set()
    for statement in all_imports():
        library = statement.target.split(".")[0]
        if library in allowed:
            seen.add(library)
            if not str(statement.file.relative_to(PACKAGE)).startswith(allowed[library]):
                faults.append(f"{statement}\n    only {allowed[library]} import {library}")
    assert not faults, "\n".join(["", *faults])
    assert seen == set(allowed)


def test_every_top_level_name_has_a_layer():
    names = {file.relative_to(PACKAGE).parts[0].removesuffix(".py") for file in FILES}
    assert names == {*LAYERS, "__init__"}
    inside = {path.stem for path in (PACKAGE / "custom_loop").glob("[!_]*")}
    assert inside == set(LOOP_LAYERS)


def test_only_migrations_mention_an_earlier_release():
    """`migrations/` translates stored files, so that other code needs no history."""
    number = r"(?<![\w.=])0\.[1-9]\d?\.0(?!\.?\d)"
    phrase = r"(earlier|older|first|previous)\s+(hpctrain\s+)?releases?\b(?! of torch)"
    found = []
    for file in [*FILES, *PACKAGE.rglob("*.sh")]:
        if file.parent.name == "migrations":
            continue
        text = re.sub(r"__version__ = .*", "", file.read_text())
        for mention in re.finditer(f"{number}|{phrase}", text, re.IGNORECASE):
            found.append(f"{file.relative_to(ROOT)}: {mention[0]}")
    assert not found, "\n".join(["", *found])


def test_functions_are_short():
    long = []
    for file in FILES:
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.FunctionDef):
                body = node.body[1:] if ast.get_docstring(node) else node.body
                lines = (node.end_lineno or 0) - body[0].lineno + 1 if body else 0
                if lines > MAX_FUNCTION_LINES:
                    long.append(
                        f"{file.relative_to(ROOT)}:{node.lineno}: {node.name}, {lines} lines"
                    )
    assert not long, f"at most {MAX_FUNCTION_LINES}: " + "; ".join(long)


def test_no_for_loop_iterates_over_a_conditional_expression():
    found = []
    for file in FILES:
        for node in ast.walk(ast.parse(file.read_text())):
            if not isinstance(node, ast.For | ast.comprehension):
                continue
            if any(isinstance(part, ast.IfExp) for part in ast.walk(node.iter)):
                found.append(f"{file.relative_to(ROOT)}:{node.iter.lineno}")
    assert not found


def test_the_documented_order_of_update_hooks_matches_the_code():
    from hpctrain.custom_loop.updates.hooks import Event, Stage

    page = (ROOT / "docs/development/architecture.md").read_text()
    drawing = page.partition("## A step of a script")[2].split("```")[1]
    rows = re.findall(r"│ +([A-Z_]+) +([A-Z]+) ", drawing)
    order = [(Event[event].value, Stage[stage]) for event, stage in rows]
    assert order == sorted(order)
    assert {stage for _, stage in order} == set(Stage)
    for file in re.findall(r"[\w/]+\.py", drawing):
        assert (PACKAGE / "custom_loop" / file).exists()


def test_classes_and_functions_are_in_the_files_that_the_manual_names():
    page = (ROOT / "docs/development/architecture.md").read_text()
    places = re.findall(r"`([\w.]+)` in `([\w/]+\.py)`", page)
    assert places
    for name, file in places:
        source = (PACKAGE / file).read_text()
        for part in name.split("."):
            assert re.search(rf"(class|def) {part}\b", source), f"{file} lacks {name}"


def test_every_source_folder_has_an_init_file():
    """setuptools finds only folders with an __init__.py."""
    assert not {f.parent for f in FILES if not (f.parent / "__init__.py").exists()}


def test_nothing_imports_a_test_module():
    files = [file for name in ("tests", "benchmarks") for file in (ROOT / name).rglob("*.py")]
    assert not [f for f in files if re.search(r"from tests\S*\.test_\w+ import", f.read_text())]


def test_no_module_has_a_catch_all_name_such_as_utils():
    words = {"utils", "util", "helpers", "common", "misc"}
    assert not [file for file in FILES if words & {file.stem, file.parent.name}]


@pytest.mark.parametrize("name", ["trainer.py", "train_step.py", "evaluator.py"])
def test_the_training_loop_never_branches_on_a_methods_kind(name):
    """Methods are chosen where the run is built, never inside the loop."""
    for node in ast.walk(ast.parse((PACKAGE / "trainer" / name).read_text())):
        if isinstance(node, ast.Compare):
            names = {part.attr for part in ast.walk(node) if isinstance(part, ast.Attribute)}
            assert "kind" not in names, f"{name}:{node.lineno} compares a kind"


def test_module_names_in_strings_exist():
    """A stale name in a comparison with `sys.modules` or a frame's module would fail silently."""
    from hpctrain.profiling import recording_limit

    source = "".join(file.read_text() for file in FILES if file != PACKAGE / "__init__.py")
    names = set(re.findall(r'"(hpctrain(?:\.[a-z_0-9]+){2,})\.?"', source))
    names |= {name for name in recording_limit._UNSAFE_MODULES if name.startswith("hpctrain")}
    assert len(names) > 8
    assert not [name for name in names if not is_module(name)]


PROBE = """
import json, shlex, sys
from hpctrain.cli.main import run_command_line
code = 0
for command in sys.argv[1:]:
    sys.argv = ["hpctrain", *shlex.split(command)]
    try:
        code = code or run_command_line(sys.argv[1:])
    except SystemExit as leaving:
        code = code or leaving.code
loaded = sorted({name.split(".")[0] for name in sys.modules})
answer = {"code": code or 0, "loaded": loaded}
print(json.dumps(answer), file=sys.stderr)
"""


@pytest.fixture
def run_folder(tmp_path: Path) -> Path:
    """A finished run, as far as `status`, `stop` and `logs` look."""
    status = RunStatus(
        state="complete",
        step=10,
        samples=960,
        epoch=1.0,
        attempt=1,
        exit_code=0,
        pid=1,
        pid_start=1,
        host=socket.gethostname(),
        job_id=None,
        updated_s=time.time(),
    )
    (tmp_path / "status.json").write_text(status.to_json())
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "rank-00000.log").write_text("a line\n")
    return tmp_path


def loaded_by(*commands: str) -> tuple[int, set[str]]:
    """Return the exit code and the top-level modules of commands, started as from a shell."""
    done = subprocess.run(
        [sys.executable, "-c", PROBE, *commands],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    answer = json.loads(done.stderr.splitlines()[-1])
    return answer["code"], set(answer["loaded"])


@pytest.mark.cold
@pytest.mark.parametrize("command", ["--help", "train --help", "diversity --help", "--version"])
def test_help_imports_no_heavy_library(command):
    code, loaded = loaded_by(command)
    assert code == 0
    assert not loaded & {"mpi4py", "horovod", "torch", "numpy", "sklearn"}


@pytest.mark.cold
def test_commands_of_a_login_node_load_no_mpi():
    code, loaded = loaded_by("check", "config", "schema")
    assert code == 0
    assert not loaded & {"mpi4py", "horovod", "torch"}


@pytest.mark.cold
@pytest.mark.parametrize(
    "command", ["check", "config", "submit --scheduler=pbs --nodes=2 --time=1h --dry-run"]
)
def test_a_configuration_is_read_without_torch(command):
    """Importing torch can take a minute on a login node."""
    _, loaded = loaded_by(command)
    assert not loaded & {"torch", "numpy"}


@pytest.mark.cold
@pytest.mark.parametrize(
    ("command", "code"), [("status", 0), ("logs", 0), ("stop", 2), ("watch --once", 0)]
)
def test_commands_about_a_run_load_neither_mpi_nor_torch(command, code, run_folder):
    actual, loaded = loaded_by(f"{command} {run_folder}")
    assert actual == code
    assert not loaded & {"mpi4py", "horovod", "torch"}


@pytest.mark.cold
def test_the_topology_command_imports_no_torch():
    """`doctor` and `topology` then start on thousands of ranks in a moment."""
    code = "import sys, hpctrain.doctor.topology_command; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)


@pytest.mark.cold
def test_importing_the_package_loads_neither_mpi_nor_torch():
    code = "import hpctrain, sys; hpctrain.submit; print(*{n.split('.')[0] for n in sys.modules})"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True
    )
    assert not set(done.stdout.split()) & {"mpi4py", "horovod", "torch"}


@pytest.mark.cold
def test_accessing_the_public_api_does_not_load_mpi():
    """Lightning asks a loaded MPI for the world size, which aborts if MPI is not initialized."""
    code = """
import sys, hpctrain
for name in hpctrain.__all__:
    getattr(hpctrain, name)
sys.exit("mpi4py.MPI" in sys.modules)
"""
    assert subprocess.run([sys.executable, "-c", code], cwd=ROOT).returncode == 0
