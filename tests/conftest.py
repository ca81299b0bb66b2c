"""Fixtures for all tests: isolation, real data, and programs started under the launcher."""

from __future__ import annotations

import contextlib
import gc
import importlib
import logging
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import warnings
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping
from importlib.util import find_spec
from itertools import chain
from pathlib import Path

import pytest
from hypothesis import settings

from tests.support import isolation, leaks, needs, stored_runs

pytest_plugins = ["tests.support.tiers", "tests.warm_start.plugin"]

ROOT = Path(__file__).resolve().parent.parent
# Tests start more ranks than a workstation has GPUs, and their numbers are those of a CPU.
os.environ["CUDA_VISIBLE_DEVICES"] = ""

LAUNCHER_VARIABLES = ("OMPI_", "PMIX_", "PRTE_", "PMI_", "HYDI_", "HYDRA_", "MPI_LOCAL", "MPIEXEC_")

OWN_TEMP = pytest.StashKey[str]()
MEMORY_FOLDER = "/dev/shm"
MIN_FREE_BYTES = 4 << 30

# The same examples on every rank and in every run, and no verdict that depends on speed.
settings.register_profile("hpctrain", derandomize=True, deadline=None, database=None)
settings.load_profile("hpctrain")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--shuffle", type=int, metavar="SEED", help="run the tests in an order drawn from this seed"
    )


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    needs.record_horovod_skips(config, terminalreporter.stats.get("skipped", []))
    if config.option.durations is not None:
        print_time_by_file(terminalreporter)
    if (seed := config.getoption("shuffle", None)) is not None:
        terminalreporter.write_line(f"order of the tests: --shuffle={seed}")


def print_time_by_file(terminalreporter) -> None:
    """Print each file's seconds, with its fixtures and summed over workers, from one second up."""
    seconds: Counter[str] = Counter()
    for report in chain.from_iterable(terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            seconds[report.fspath] += report.duration
    terminalreporter.section(f"time by file, {seconds.total():.0f} s in all")
    for path, total in seconds.most_common():
        if total >= 1.0:
            terminalreporter.write_line(f"{total:7.1f} s  {path}")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Skip the tests whose frameworks are missing, and shuffle the tests on request."""
    for item in items:
        if missing := [name for name in frameworks_of(item) if find_spec(name) is None]:
            reason = f"needs {', '.join(missing)}, which `make test-frameworks` installs"
            if os.environ.get("HPCTRAIN_REQUIRE_FRAMEWORKS") == "1":
                raise pytest.UsageError(f"{item.nodeid} {reason}")
            item.add_marker(pytest.mark.skip(reason=reason))
    if (seed := config.getoption("shuffle", None)) is not None:
        # The tests of a file stay together, so that its shared fixtures are built once.
        generator = random.Random(seed)
        places = {path: generator.random() for path in sorted({item.path for item in items})}
        items.sort(key=lambda item: (places[item.path], generator.random()))


def frameworks_of(item: pytest.Item) -> list[str]:
    return [name for marker in item.iter_markers("frameworks") for name in marker.args]


def find_memory_folder(config: pytest.Config) -> str | None:
    """Return a folder in memory that can hold the tests' files and programs, if there is one."""
    cluster = ROOT / "tests" / "cluster"
    paths = [Path(argument).resolve() for argument in config.args]
    if any(path.is_relative_to(cluster) or cluster.is_relative_to(path) for path in paths):
        return None  # each virtual node has a /dev/shm of its own
    if not os.access(MEMORY_FOLDER, os.W_OK) or os.statvfs(MEMORY_FOLDER).f_flag & os.ST_NOEXEC:
        return None
    return MEMORY_FOLDER if shutil.disk_usage(MEMORY_FOLDER).free >= MIN_FREE_BYTES else None


def pytest_configure(config: pytest.Config) -> None:
    # Sessions of one user, and the ranks of one session, would tidy up one folder together, and
    # pytest stumbles over what another process has just removed.
    if config.option.basetemp is None and not hasattr(config, "workerinput"):
        folder = tempfile.mkdtemp(prefix="pytest-", dir=find_memory_folder(config))
        config.option.basetemp = config.stash[OWN_TEMP] = folder
    # Fixtures that started jobs then end them also when the test run itself is told to end.
    # (Under mpirun the launcher ends the ranks, and tests of signals set handlers of their own.)
    if not any(name.startswith(LAUNCHER_VARIABLES) for name in os.environ):
        signal.signal(signal.SIGTERM, signal.default_int_handler)
    gc.disable()  # until all is imported and collected: none of it is garbage


def pytest_sessionfinish(session: pytest.Session) -> None:
    folder = session.config.stash.get(OWN_TEMP, None)
    if folder is not None and not session.testsfailed:
        shutil.rmtree(folder, ignore_errors=True)


def pytest_unconfigure() -> None:
    isolation.clean_up()
    stored_runs.clean_up()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Isolate a test together with its fixtures of every scope, which a fixture could not do."""
    if item.path.is_relative_to(ROOT / "tests" / "cluster"):  # they use the installed schedulers
        return (yield)
    # `pytest tests/contract --own mine:Vote` finds mine.py in the working directory.
    with isolation.isolated(keep_directory=item.path.is_relative_to(ROOT / "tests" / "contract")):
        return (yield)


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.enable()


@pytest.fixture(autouse=True)
def freeze_surviving_objects() -> None:
    """Hide from the garbage collector what earlier tests have imported.

    A tracked script searches all other objects for untracked state, on each of its simulated ranks.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture
def disk_path() -> Iterator[Path]:
    """A folder like `tmp_path`, but not in memory, for tests of durable writes."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


@pytest.fixture(autouse=True)
def check_leaks(request: pytest.FixtureRequest) -> Iterator[None]:
    """End the scripts of simulated ranks, and fail a test that still leaves something behind.

    Its name sorts first, so pytest ends it after all other fixtures of the test.
    """
    is_checked = any(request.path.is_relative_to(ROOT / "tests" / s) for s in ("unit", "trainings"))
    with leaks.forbidden() if is_checked else contextlib.nullcontext(), leaks.closing_handles():
        yield


@pytest.fixture(autouse=True)
def equal_draws() -> None:
    """A test draws the same numbers from torch in every run, and each of its ranks draws others."""
    import torch

    rank = int(os.environ.get("PMIX_RANK") or os.environ.get("PMI_RANK") or 0)
    torch.default_generator.manual_seed(rank)  # torch.manual_seed formats three tracebacks


@pytest.fixture(autouse=True, scope="session")
def variables_of_tests() -> Iterator[Callable[[str, str], bool]]:
    """Leave the tests' own variables out of checkpoints, and yield the function that was replaced.

    They record what several jobs have done, and all simulated ranks share them.
    """
    from hpctrain.custom_loop.checks.loop_source import is_library  # the checks keep the original
    from hpctrain.custom_loop.variables import scopes

    tests = str(ROOT / "tests")
    scopes.is_library = lambda module, file: file.startswith(tests) or is_library(module, file)
    yield is_library
    scopes.is_library = is_library


@pytest.fixture
def saves_variables(variables_of_tests, monkeypatch: pytest.MonkeyPatch) -> None:
    """Checkpoints hold the variables of the test's functions, as they do those of a script."""
    monkeypatch.setattr("hpctrain.custom_loop.variables.scopes.is_library", variables_of_tests)


@pytest.fixture(autouse=True)
def hooks_of_pytest() -> Iterator[None]:
    """A start inside a test sets hooks that end the process when a thread fails, later ones too."""
    hooks = sys.excepthook, threading.excepthook
    yield
    sys.excepthook, threading.excepthook = hooks


@pytest.fixture(autouse=True)
def close_leftover_logs() -> Iterator[None]:
    """Close the log file that a cancelled thread rank leaves open for later tests."""
    logger = logging.getLogger("hpctrain")
    before = set(logger.handlers)
    yield
    for handler in set(logger.handlers) - before:
        if type(handler).__module__ == "hpctrain.runs.log_files":
            logger.removeHandler(handler)
            handler.close()


@pytest.fixture(autouse=True)
def import_frameworks(request: pytest.FixtureRequest) -> None:
    """Import a unit test's frameworks first, because their warnings on import would be errors."""
    if request.path.is_relative_to(ROOT / "tests" / "unit"):
        for name in frameworks_of(request.node):
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                importlib.import_module(name)


@pytest.fixture(autouse=True)
def lightning_without_mpi(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep Lightning from calling an MPI that an earlier test has loaded and not started.

    Lightning asks MPI for the world size wherever mpi4py is installed, and MPI would then abort.
    """
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is not None and not mpi.Is_initialized() and "lightning" in frameworks_of(request.node):
        target = "lightning.fabric.plugins.environments.MPIEnvironment.detect"
        with warnings.catch_warnings():  # this may be Lightning's first import, which warns
            warnings.simplefilter("ignore")
            monkeypatch.setattr(target, staticmethod(lambda: False))


@pytest.fixture(scope="session")
def data_root() -> Path:
    """The folder of real data sets: $HPCTRAIN_DATA, else ../shared/data beside the repository.

    A test that needs it is skipped where there is none, and fails if HPCTRAIN_REQUIRE_DATA=1.
    """
    given = os.environ.get("HPCTRAIN_DATA")
    folder = Path(given) if given else ROOT.parent / "shared" / "data"
    if folder.is_dir():
        return folder.resolve()
    reason = f"no real data: {folder} is no folder (set HPCTRAIN_DATA)"
    if os.environ.get("HPCTRAIN_REQUIRE_DATA") == "1":
        pytest.fail(f"{reason}, and HPCTRAIN_REQUIRE_DATA=1")
    pytest.skip(reason)


def outside_any_launch() -> dict[str, str]:
    """This environment without the launcher's variables, as for a job started from a shell."""
    return {
        name: value for name, value in os.environ.items() if not name.startswith(LAUNCHER_VARIABLES)
    }


Launched = subprocess.Popen[str]


@pytest.fixture
def start_ranks() -> Iterator[Callable[..., Launched]]:
    """`start_ranks(2, "-m", "hpctrain", ...)`: Python as 2 ranks, as a Popen with text pipes.

    Keyword arguments: `env` adds variables, `cwd` is the working directory. Local, also under
    mpirun. What still runs when the test is over is killed, all its processes included.
    """
    started: list[Launched] = []

    def start(
        ranks: int,
        *arguments: str | Path,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
    ) -> Launched:
        command = [str(ROOT / "tools" / "launch"), str(ranks), "--", sys.executable]
        process = subprocess.Popen(
            [*command, *map(str, arguments)],
            env={**outside_any_launch(), **(env or {})},
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        end(process)
        for stream in (process.stdout, process.stderr):
            stream.close()


@pytest.fixture
def run_ranks(
    start_ranks: Callable[..., Launched],
) -> Callable[..., subprocess.CompletedProcess[str]]:
    """As `start_ranks`, but waits for the end; fails the test after `limit_s` (default 300)."""

    def run(
        ranks: int, *arguments: str | Path, limit_s: float = 300, **options: object
    ) -> subprocess.CompletedProcess[str]:
        process = start_ranks(ranks, *arguments, **options)
        try:
            out, err = process.communicate(timeout=limit_s)
        except subprocess.TimeoutExpired:
            end(process)
            out, err = process.communicate()
            pytest.fail(f"not done after {limit_s:g} s; stdout:\n{out}\nstderr:\n{err}")
        return subprocess.CompletedProcess(process.args, process.returncode, out, err)

    return run


def end(process: Launched) -> None:
    """Kill a launch: mpirun gets a moment to take its ranks along, then what is left goes too."""
    if process.poll() is None:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(5)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
