"""Hands a starting Python process over to a fork server, and stands in for the forked worker.

The .pth file runs this program if WARM_START names the folder of the servers. The stand-in sends
its command, environment and open files to the server, forwards signals to the worker, and ends as
the worker does. A process that cannot be handed over logs the reason and starts normally.
"""

import _signal as signal  # the modules without the underscore would triple the start-up time
import _socket as socket
import fcntl
import marshal
import os
import resource
import sys
import time
import zlib

FOLDER = os.environ["WARM_START"]
READ_AT_IMPORT = (
    "ATEN_", "CUDA_", "HF_", "LANG", "LC_", "LD_", "MKL_", "OMP_", "OPENBLAS_", "PYTHON",
    "PYTORCH_JIT", "TORCH_LOGS", "TORCHDYNAMO_", "TRITON_INTERPRET", "WARM_IMPORTS",
)  # fmt: skip
"""Prefixes of the variables that Python or a preloaded library reads when it starts."""
PASSED_ON = ("HOME", "PATH", "TMPDIR", "XDG_CACHE_HOME")
"""The other variables that a server gets from the process that starts it."""
SIGNALS = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
LIMITS = range(resource.RLIMIT_AS + 1)


class StartCold(Exception):
    """Raised with the reason why this process cannot be handed over."""


def main() -> None:
    """Run this process's command in a worker and exit with its status, or return to run it here."""
    descriptors = inherited_descriptors()
    # A signal that arrives from now on waits until there is a worker to forward it to.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    try:
        server, worker = request_worker(descriptors, blocked)
    except (StartCold, OSError) as reason:
        log_start(f"cold: {reason}")
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        return
    log_start("warm")
    for descriptor in descriptors:  # or the other end of a pipe would not see the worker close it
        os.close(descriptor)
    forward_signals(worker)
    exit_as_worker(int(server.recv(32) or -signal.SIGKILL))


def inherited_descriptors() -> list[int]:
    """Return the file descriptors that this process got from its parent."""
    found = []
    for descriptor in sorted(map(int, os.listdir("/proc/self/fd"))):
        try:
            if os.get_inheritable(descriptor):
                found.append(descriptor)
        except OSError:  # it was the descriptor of the listing itself
            continue
    return found


def request_worker(descriptors: list[int], blocked: set[int]) -> tuple[socket.socket, int]:
    """Ask a server for a worker, and return the connection and the worker's process id."""
    arguments = sys.orig_argv[1:]
    is_option = not arguments or arguments[0].startswith("-")
    if (is_option and arguments[:1] not in (["-c"], ["-m"])) or "PYTHONSAFEPATH" in os.environ:
        raise StartCold("options of the interpreter")
    if not is_option and not os.path.isfile(arguments[0]):
        raise StartCold("the script is not a file")
    is_job = os.environ.get("HPCTRAIN_CODE") or os.environ.get("HPCTRAIN_REPORTS")
    if is_job and "/frozen/startup" in os.environ.get("PYTHONPATH", ""):
        raise StartCold("frozen code")  # its hooks rely on how Python itself starts a script
    if descriptors[:3] != [0, 1, 2]:
        raise StartCold("a closed standard stream")
    request = {
        "command": sys.orig_argv,
        "environment": dict(os.environ),
        "directory": os.getcwd(),
        "descriptors": descriptors,
        "limits": [resource.getrlimit(kind) for kind in LIMITS],
        "umask": current_umask(),
        "cpus": os.sched_getaffinity(0),
        "blocked": blocked,
        "ignored": [number for number in SIGNALS if signal.getsignal(number) == signal.SIG_IGN],
    }
    rights = b"".join(descriptor.to_bytes(4, sys.byteorder) for descriptor in descriptors)
    server = connect(descriptors)
    server.sendmsg([marshal.dumps(request)], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)])
    answer = server.recv(256).decode()
    if not answer.isdigit():
        server.close()
        raise StartCold(answer or "the server has ended")
    return server, int(answer)


def current_umask() -> int:
    """Return the umask, which can be read only by setting it."""
    umask = os.umask(0o077)
    os.umask(umask)
    return umask


def connect(descriptors: list[int]) -> socket.socket:
    """Connect to the server that suits this process, and start it if this is its first use."""
    variables = {name: os.environ[name] for name in os.environ if name.startswith(READ_AT_IMPORT)}
    variables.pop("PYTHONPATH", None)  # a worker applies its own
    # A fork keeps all of these, so only processes that agree on them can share a server.
    identity = [
        sorted(variables.items()),
        hash_seed_slot(),
        sys.executable,
        os.geteuid(),
        len(os.sched_getaffinity(0)) if "OMP_NUM_THREADS" not in os.environ else 0,
        [os.readlink(f"/proc/self/ns/{kind}") for kind in ("mnt", "net", "pid", "user", "uts")],
        [resource.getrlimit(kind)[1] for kind in LIMITS],
    ]
    address = f"{FOLDER}/{zlib.crc32(repr(identity).encode()):08x}"
    # Under the lock, nobody finds a socket that is bound and does not listen yet.
    with open(f"{FOLDER}/starting") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not os.path.exists(address):
            start_server(address, variables, descriptors)
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    server.connect(address)
    return server


def hash_seed_slot() -> int:
    """Choose among servers that differ only in their hash seed, which a fork cannot draw anew.

    The ranks of a job all get different seeds, and a rank may get another at the next launch. Equal
    seeds would hide code that depends on the order of a set.
    """
    if "PYTHONHASHSEED" in os.environ:
        return 0
    for rank, size in (
        ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
        ("PMI_RANK", "PMI_SIZE"),
        ("RANK", "WORLD_SIZE"),
    ):
        if os.environ.get(rank, "").isdigit() and os.environ.get(size, "").isdigit():
            launch = zlib.crc32(os.environ.get("PMIX_NAMESPACE", "").encode())
            return (launch + int(os.environ[rank])) % max(int(os.environ[size]), 2)
    return os.getpid() % 2


def start_server(address: str, variables: dict[str, str], descriptors: list[int]) -> None:
    """Start a server whose standard input listens at this address."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(address)
    listener.listen(256)  # requests wait here while the server imports
    os.posix_spawn(
        sys.executable,
        [sys.executable, os.path.join(os.path.dirname(__file__), "server.py"), FOLDER],
        {name: os.environ[name] for name in PASSED_ON if name in os.environ} | variables,
        file_actions=[
            *((os.POSIX_SPAWN_CLOSE, descriptor) for descriptor in descriptors),
            (os.POSIX_SPAWN_DUP2, listener.fileno(), 0),
            (os.POSIX_SPAWN_OPEN, 1, f"{address}.log", os.O_WRONLY | os.O_CREAT, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
        setsid=True,  # it must outlive the job that happened to start it
        setsigmask=[],
        setsigdef=SIGNALS,
    )
    listener.close()
    log_start("server")


def forward_signals(worker: int) -> None:
    """Forward every signal that can be caught, including those that have waited."""

    def forward(number: int, _: object) -> None:
        try:
            os.kill(worker, number)
        except ProcessLookupError:
            return

    for number in SIGNALS - {signal.SIGCHLD}:
        signal.signal(number, forward)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])


def exit_as_worker(code: int) -> None:
    """Exit with this code, or die of the signal that a negative code stands for."""
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -code in SIGNALS:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def log_start(how: str) -> None:
    """Add a line to the log that `count_starts` reads."""
    # A worker that replaces its program starts again under the same process id.
    start = f"{os.getpid()}-{time.time_ns() if how == 'warm' else 0}"
    try:
        with open(f"{FOLDER}/starts", "a") as log:
            log.write(f"{start} {how}\n")
    except OSError:  # the test run is over, or this process belongs to another user
        return


if __name__ == "__main__":
    main()
