"""Imports the modules in WARM_IMPORTS once, and forks a worker for each stand-in that connects.

Its standard input is the listening socket. It ends, and kills its workers, when the folder of the
servers is removed or the process that made the folder has ended.
"""

import atexit
import contextlib
import fcntl
import gc
import importlib
import io
import marshal
import os
import pkgutil
import resource
import runpy
import select
import shutil
import signal
import socket
import sys
import tempfile
import types
from typing import Any

Request = dict[str, Any]
"""The command and the state of a stand-in; see `stand_in.request_worker`."""


class Server:
    """Forks workers, and reports the end of each to its stand-in."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.listener = socket.socket(fileno=os.dup(0))
        self.running = os.open(f"{folder}/running", os.O_RDONLY)
        fcntl.flock(self.running, fcntl.LOCK_SH)  # the owner waits for this lock at its end
        self.owner = os.open(f"{folder}/owner", os.O_RDONLY | os.O_NONBLOCK)
        self.workers: dict[int, tuple[int, socket.socket]] = {}
        """Each worker's process id and connection, by the descriptor that signals its end."""

    def serve(self) -> tuple[Request, list[int]]:
        """Serve until the end. Return only in a worker, with its request and its open files."""
        while self._is_needed():
            ready, _, _ = select.select([self.listener, *self.workers], [], [], 0.2)
            for ended in set(ready) & set(self.workers):
                self._report_end(ended)
            if self.listener in ready and (forked := self._fork_worker()):
                return forked
        for pid, _ in self.workers.values():
            os.killpg(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        os._exit(0)

    def _is_needed(self) -> bool:
        """Return False if the folder is gone, or if its owner has died; then remove it."""
        try:
            os.read(self.owner, 1)  # succeeds, with nothing, once the pipe has no writer
        except BlockingIOError:
            return os.path.exists(f"{self.folder}/owner")
        shutil.rmtree(self.folder, ignore_errors=True)
        return False

    def _fork_worker(self) -> tuple[Request, list[int]] | None:
        """Answer one request. Return it in the worker, and None in the server."""
        connection, _ = self.listener.accept()
        message, files, _, _ = socket.recv_fds(connection, 1 << 20, 250)
        request = marshal.loads(message) if message else None  # the stand-in may be dead
        shadowed = find_shadowed_module(request) if request else None
        if request is None or shadowed:
            with connection, contextlib.suppress(OSError):
                connection.send(f"its own module {shadowed}".encode())
        elif pid := os.fork():
            with contextlib.suppress(OSError):  # whichever of the two comes first sets the group
                os.setpgid(pid, pid)
            self.workers[os.pidfd_open(pid)] = pid, connection
            kill_group_on_hangup(connection, pid)
        else:
            os.setpgid(0, 0)
            connection.close()
            self._close_in_worker()
            return request, files
        for file in files:
            os.close(file)
        return None

    def _close_in_worker(self) -> None:
        self.listener.close()
        for ended, (_, connection) in self.workers.items():
            connection.close()
            os.close(ended)
        os.close(self.running)
        os.close(self.owner)

    def _report_end(self, ended: int) -> None:
        pid, connection = self.workers.pop(ended)
        os.close(ended)
        fcntl.fcntl(connection, fcntl.F_SETFL, 0)  # what the worker has left running stays
        _, status = os.waitpid(pid, 0)
        with connection, contextlib.suppress(OSError):
            connection.send(b"%d" % os.waitstatus_to_exitcode(status))


def kill_group_on_hangup(connection: socket.socket, pid: int) -> None:
    """Tell a stand-in its worker, and let the kernel kill the worker's group if the stand-in dies.

    SIGKILL cannot be forwarded. This way the worker gets it before anybody has seen the stand-in
    end, so it writes nothing afterward.
    """
    fcntl.fcntl(connection, fcntl.F_SETOWN, -pid)
    fcntl.fcntl(connection, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(connection, fcntl.F_SETFL, os.O_ASYNC)
    try:
        connection.send(b"%d" % pid)
    except OSError:  # it has died already
        os.killpg(pid, signal.SIGKILL)


def search_path(request: Request) -> list[str]:
    """Return what Python puts in front of the standard library for this command."""
    directory, first = request["directory"], request["command"][1]
    script_folder = os.path.dirname(os.path.realpath(os.path.join(directory, first)))
    front = {"-c": "", "-m": directory}.get(first, script_folder)
    extra = filter(None, request["environment"].get("PYTHONPATH", "").split(os.pathsep))
    return [front, *(os.path.normpath(os.path.join(directory, folder)) for folder in extra)]


def find_shadowed_module(request: Request) -> str | None:
    """Return a preloaded module of which a cold start would import another file, if any."""
    for entry in search_path(request):
        folder = os.path.join(request["directory"], entry)
        if entry in sys.path or not os.path.isdir(folder):
            continue
        for name in os.listdir(folder):
            is_package = os.path.exists(os.path.join(folder, name, "__init__.py"))
            module = name if is_package else name.removesuffix(".py")
            is_module = is_package or name.endswith(".py")
            if is_module and module in sys.modules and module not in ("__main__", "sitecustomize"):
                return module
    return None


def take_over_files(files: list[int], targets: list[int], is_unbuffered: bool) -> None:
    """Give the received files the descriptors that they had in the stand-in."""
    # First out of the way, because a received descriptor may be another one's target.
    spare = max(files + targets) + 1
    moved = [fcntl.fcntl(file, fcntl.F_DUPFD, spare) for file in files]
    for file in files:
        os.close(file)
    for file, target in zip(moved, targets, strict=True):
        os.dup2(file, target)
        os.close(file)
    # A stream decides at its creation whether it is a terminal and whether it can seek.
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        buffering = 1 if name == "stderr" or is_unbuffered else -1
        new = os.fdopen(descriptor, old.mode, buffering, old.encoding, old.errors, closefd=False)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def become(request: Request, files: list[int]) -> None:
    """Take on the state of the stand-in, and draw new random seeds."""
    take_over_files(files, request["descriptors"], "PYTHONUNBUFFERED" in request["environment"])
    for kind, limit in enumerate(request["limits"]):
        resource.setrlimit(kind, limit)
    os.umask(request["umask"])
    os.sched_setaffinity(0, request["cpus"])
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    tempfile.tempdir = None  # the server's TMPDIR was cached
    # Equal seeds would hide unseeded draws. Python reseeds `random` after a fork by itself.
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()
    for number in request["ignored"]:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])


def run_command(request: Request) -> None:
    """Run a command line as `python` does. Exceptions and the exit are left to the interpreter."""
    sys.orig_argv = request["command"]
    first, *rest = sys.orig_argv[1:]
    sys.argv = [first, *(rest[1:] if first in ("-c", "-m") else rest)]
    if module := sys.modules.get("hpctrain.custom_loop.core.first_draws"):
        sys.modules["hpctrain.custom_loop.core.env_vars"]._capture_working_directory()
        module.FIRST_DRAWS.begin(precedes_script=False)  # as `import hpctrain` does
    front, *extra = search_path(request)
    sys.path[:1] = extra
    if any(os.path.exists(os.path.join(folder, "sitecustomize.py")) for folder in extra):
        sys.modules.pop("sitecustomize", None)
        importlib.import_module("sitecustomize")
    sys.path.insert(0, front)
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if first == "-m":
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        exec(compile(rest[0], "<string>", "exec"), vars(main))
    elif pkgutil.get_importer(os.path.abspath(first)):  # a path hook has accepted the script
        sys.path[0] = os.path.abspath(first)
        runpy._run_module_as_main("__main__", False)
    else:
        main.__file__ = os.path.abspath(first)
        with open(first, "rb") as file:
            code = compile(file.read(), main.__file__, "exec")
        exec(code, vars(main))


def exit_without_unloading(exit_codes: list[int]) -> None:
    """Exit after all other exit handlers, because unloading torch would take half a second.

    The script's own objects are still destroyed. After an exception, the interpreter ends as usual.
    """
    mpi = sys.modules.get("mpi4py.MPI")
    if not exit_codes or (mpi and mpi.Is_initialized() and not mpi.Is_finalized()):
        return  # mpi4py finalizes MPI at the very end of the interpreter
    vars(sys.modules["__main__"]).clear()
    gc.collect()
    for item in (*gc.get_objects(), sys.stdout, sys.stderr):
        if issubclass(type(item), (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
            with contextlib.suppress(OSError, ValueError):
                item.flush()
    os._exit(exit_codes[0])


def preload() -> None:
    """Import the libraries, and keep the garbage collector from touching them in the workers."""
    gc.disable()
    for module in os.environ["WARM_IMPORTS"].split():
        importlib.import_module(module)
    assert "mpi4py.MPI" not in sys.modules, "each worker must load and start MPI itself"
    gc.freeze()
    gc.enable()
    sys.stdout.flush()  # or every worker would print it


def main() -> None:
    """Serve, and in each worker run the requested command."""
    exit_codes: list[int] = []
    atexit.register(exit_without_unloading, exit_codes)  # the first to register runs last
    os.chdir("/")
    server = Server(sys.argv[1])
    preload()
    request, files = server.serve()
    become(request, files)
    try:
        run_command(request)
    except SystemExit as error:
        if error.code is None or isinstance(error.code, int):
            exit_codes.append(error.code or 0)
        raise
    exit_codes.append(0)


if __name__ == "__main__":
    main()
