"""Runs installation commands with a log and a lock, and turns their failures into advice."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from hpctrain.errors import BackendError

_SHOWN_OUTPUT_LINES = 25
PROBE_TIMEOUT_S = 300.0
"""Time that a small probe may take to compile or to start, also on a slow file system."""
CHOOSE_COMPILER = (
    "To choose another compiler, load its module (for example: module load gcc), or name it: "
    "export CXX=/path/to/g++"
)


class SetupError(BackendError):
    """An installation failure, with a message that explains the problem and how to fix it.

    `summary` is a one-line version of the message, which may itself include a command's output.
    """

    def __init__(self, text: str, line: str = "") -> None:
        super().__init__(text)
        self.summary = line or " ".join(text.split())


def print_progress(text: str) -> None:
    """Print a progress line and flush it."""
    print(text, flush=True)


def short_hash(*parts: str | bytes | Path) -> str:
    """Return a 16-digit SHA-256 hash of the given strings, bytes and file contents."""
    hasher = hashlib.sha256()
    for part in parts:
        data = part.read_bytes() if isinstance(part, Path) else part
        hasher.update(data.encode() if isinstance(data, str) else data)
        hasher.update(b"\0")
    return hasher.hexdigest()[:16]


def clean_build_environment(bin_folder: Path, *, isolated: bool = True) -> dict[str, str]:
    """Return a copy of the environment without variables that would misdirect pip or make.

    `bin_folder` comes first on PATH. MAKEFLAGS of an outer make would build Horovod on one core.
    An `isolated` Python ignores PYTHONPATH and ~/.local, whose packages pip counts as installed.
    """
    drop = {"PIP_TARGET", "PIP_PREFIX", "PIP_REQUIREMENT"}
    drop |= {"MAKEFLAGS", "MFLAGS", "MAKELEVEL", "MAKEOVERRIDES"}
    env = {name: value for name, value in os.environ.items() if name not in drop}
    if isolated:
        env.pop("PYTHONPATH", None)
        env.pop("PYTHONHOME", None)
        env["PYTHONNOUSERSITE"] = "1"
    elif search_path := env.get("PYTHONPATH"):
        # A build runs in other folders.
        env["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, search_path.split(os.pathsep)))
    if env.get("MPI4PY_MPIABI") == "":
        del env["MPI4PY_MPIABI"]  # set but empty, it breaks `import mpi4py.MPI`
    env["PATH"] = os.pathsep.join([str(bin_folder), env.get("PATH", os.defpath)])
    return {**env, "PIP_USER": "0", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}


KNOWN_FAILURES = (
    (
        ("No space left on device", "Disk quota exceeded"),
        "The disk or the quota is full: set-up needs 6 GB here with a CUDA build of torch, 2 GB\n"
        "with a CPU build, and about as much for pip's cache.",
    ),
    (
        (
            "Failed to establish a new connection",
            "Temporary failure in name resolution",
            "Connection refused",
            "ConnectTimeoutError",
            "ProxyError",
            "Network is unreachable",
            "No matching distribution found",
        ),
        "pip reached no package index that has this. On a machine without network, point pip at a\n"
        "mirror or a folder of wheels (PIP_INDEX_URL, PIP_FIND_LINKS) or at a proxy (HTTPS_PROXY).",
    ),
    (
        ("Could NOT find CUDAToolkit",),
        "Horovod is to be built for GPUs (HOROVOD_GPU...), and cmake finds no whole CUDA toolkit.\n"
        "Load the site's CUDA module; or unset these variables, and it is built for host memory.",
    ),
    (
        ("version `GLIBCXX_", "version `CXXABI_"),
        "The compiler is newer than the C++ library that Python loads. Keep the compiler's module\n"
        "loaded, or add the folder of its libstdc++.so.6 to LD_LIBRARY_PATH, also in jobs.",
    ),
    (
        ("Python.h: No such file", "Could NOT find Python"),
        "The headers of this Python are missing: install its development package (python3-dev).",
    ),
)


def suggest_install_error_fix(log_text: str) -> str:
    """Return advice for a known failure in a command's output, or "" if none is recognized."""
    for patterns, advice in KNOWN_FAILURES:
        if any(pattern in log_text for pattern in patterns):
            return advice
    return ""


ERROR_LINE_PATTERN = re.compile(
    r"CMake Error|fatal error|: error:|undefined reference|cannot find|Killed"
)


def find_error_line(output: str) -> str:
    """Return the first error line in the output of a failed build, or else its last line."""
    lines = [" ".join(line.split()) for line in output.splitlines() if line.strip()]
    for number, line in enumerate(lines):
        if ERROR_LINE_PATTERN.search(line):
            # cmake prints the location on this line and the reason on the next.
            return " ".join(lines[number : number + 2]) if line.endswith(":") else line
    return lines[-1] if lines else "it printed nothing"


class CommandRunner:
    """Runs installation commands sequentially and appends their output to one log file."""

    def __init__(self, log: Path, env: Mapping[str, str], keep_open: Sequence[int] = ()) -> None:
        self.log = log
        self.env = dict(env)
        self.keep_open = keep_open

    def run_and_log(
        self,
        description: str,
        command: Sequence[str | Path],
        *,
        limit_s: float | None = None,
        extra: Mapping[str, str] | None = None,
    ) -> None:
        """Run a command with `extra` added to its environment, and log its output.

        Raises:
            SetupError: The command failed or timed out. The message has the end of its output and,
                if known, a remedy.
        """
        with self.log.open("ab") as log_file:
            log_file.write(f"\n$ {' '.join(map(str, command))}\n".encode())
            log_file.flush()
            start = log_file.tell()
            log_fd = log_file.fileno()
            try:
                env = {**self.env, **(extra or {})}
                code = self._spawn_and_wait(command, env, log_fd, log_fd, limit_s)
                outcome = f"failed with code {code}"
            except subprocess.TimeoutExpired:
                code = -1
                outcome = f"was not done after {limit_s:.0f} s"
        if code == 0:
            return
        with self.log.open("rb") as source:
            source.seek(start)
            output = source.read().decode(errors="replace")
        advice = suggest_install_error_fix(output)
        reason = " ".join(advice.split()) or find_error_line(output)
        tail = "\n".join("  | " + line for line in output.splitlines()[-_SHOWN_OUTPUT_LINES:])
        raise SetupError(
            f"{description} {outcome}:\n{tail}\n"
            + (f"{advice}\n" if advice else "")
            + f"All of its output is in {self.log}. Nothing is lost: run the same command again.",
            f"{description} {outcome}: {reason} (all output: {self.log})",
        )

    def run_with_live_output(self, command: Sequence[str | Path]) -> str:
        """Run a command with its stdout on the terminal; return its stderr if it fails, else ""."""
        with tempfile.TemporaryFile() as errors:
            code = self._spawn_and_wait(command, self.env, None, errors.fileno(), None)
            errors.seek(0)
            stderr = errors.read().decode(errors="replace").strip()
        if code == 0:
            return ""
        return stderr or f"{command[0]} ended with code {code}"

    def _spawn_and_wait(
        self,
        command: Sequence[str | Path],
        env: Mapping[str, str],
        stdout: int | None,
        stderr: int | None,
        limit_s: float | None,
    ) -> int:
        """Start a command and return its exit code; kill it on a timeout or an interrupt."""
        # The child inherits the lock's descriptor: if this process is killed outright, a second
        # setup still waits for the orphan. It gets its own process group, so that an interruption
        # also terminates the compilers that it has started.
        child = subprocess.Popen(
            [str(part) for part in command],
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            env=env,
            pass_fds=self.keep_open,
            start_new_session=True,
        )
        try:
            return child.wait(limit_s)
        except BaseException:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGTERM)
                child.wait()
            raise


def run_short_command(
    command: Sequence[str | Path], env: Mapping[str, str], folder: str | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a short command, and return its exit code and output.

    Raises:
        SetupError: The command did not end within `PROBE_TIMEOUT_S`.
    """
    argv = [str(part) for part in command]
    try:
        return subprocess.run(
            argv,
            cwd=folder,
            env=dict(env),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PROBE_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired:
        raise SetupError(
            f"`{' '.join(argv)}` did not end within {PROBE_TIMEOUT_S:.0f} s. Run it by hand to "
            "see what it waits for."
        ) from None


@contextlib.contextmanager
def hold_file_lock(path: Path, task: str) -> Iterator[list[int]]:
    """Hold an exclusive file lock, and yield the descriptors that child processes must inherit.

    The lock is released when the process ends. `task` names the work in the waiting message.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print_progress(f"another {task} is at work: waiting for it (lock: {path})")
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        except OSError:
            print_progress(f"note: {path.parent} has no file locks; run one {task} at a time")
        yield [descriptor]
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def exit_on_signals() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into SystemExit, so that children and partial files are cleaned up.

    A signal that is ignored, as under nohup, or that has a handler already is left alone.
    """
    fatal = [n for n in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(n) == signal.SIG_DFL]
    for number in fatal:
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        yield
    finally:
        for number in fatal:
            signal.signal(number, signal.SIG_DFL)


def find_executable(names: Sequence[str], search_path: str) -> str | None:
    """Return the path of the first of these programs that is on `search_path`, or None."""
    return next(filter(None, (shutil.which(name, path=search_path) for name in names)), None)


def check_cxx_compiler(env: Mapping[str, str], standard: int = 17) -> str:
    """Check that the C++ compiler knows this standard, and return its path with its version.

    Raises:
        SetupError: there is no compiler, or it is too old.
    """
    # As for cmake, CXX may hold options after the program.
    command = shlex.split(env.get("CXX", ""))
    names = command[:1] or ["c++", "g++", "clang++"]
    compiler = find_executable(names, env["PATH"])
    if compiler is None:
        raise SetupError(
            f"no C++ compiler found (tried: {', '.join(names)}). Horovod is compiled from source\n"
            f"and needs one: install g++ (package g++ or gcc-c++).\n{CHOOSE_COMPILER}"
        )
    command = [compiler, *command[1:]]
    version, _, _ = run_short_command([*command, "--version"], env).stdout.partition("\n")
    description = f"{compiler} ({version})" if version else compiler

    with tempfile.TemporaryDirectory(prefix="hpctrain-setup-") as folder:
        source = Path(folder, "probe.cpp")
        source.write_text("#include <optional>\nint main() { return *std::optional<int>(0); }\n")
        arguments = [f"-std=c++{standard}", str(source), "-o", str(source.with_suffix(""))]
        result = run_short_command([*command, *arguments], env)
    if result.returncode != 0:
        raise SetupError(
            f"{description} does not compile C++{standard}:\n{result.stderr.strip()}\n"
            f"{CHOOSE_COMPILER}"
        )
    return description


class Stopwatch:
    """A stopwatch whose string form is the elapsed time in seconds, for progress lines."""

    def __init__(self) -> None:
        self._start = time.monotonic()

    def __str__(self) -> str:
        return f"{time.monotonic() - self._start:.0f} s"
