"""Runs a script in a new process that has the large libraries imported already.

    python preloaded.py serve SOCKET                  once on each node
    python -S preloaded.py run SOCKET SCRIPT ...      in place of `python SCRIPT ...`

Importing them takes longer than a short training. Each script gets a fork of the server, with the
caller's environment, folder and output streams. The server never trains or starts MPI.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import select
import signal
import socket
import sys
from importlib import import_module
from typing import Any

MODULES = (
    "accelerate",
    "datasets",
    "hpctrain.callbacks.lightning",
    "hpctrain.callbacks.transformers",
    "hpctrain.compress.int4_numba",
    "hpctrain.compress.topk_select_numba",
    "hpctrain.custom_loop.batch_size.setup",
    "hpctrain.custom_loop.ddp.handle",
    "hpctrain.custom_loop.resume.resume_manager",
    "torch._dynamo",
    "transformers.models.llama.modeling_llama",
    "transformers.models.auto.tokenization_auto",
    "transformers.trainer",
)


def fork_for_each_request(path: str) -> dict[str, Any]:
    """Serve one request at a time, forever. Only the forks return, each with its request."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(path)
    listener.listen()
    print("ready", flush=True)
    while True:
        with listener.accept()[0] as caller:
            message, streams, _, _ = socket.recv_fds(caller, 1 << 20, 2)
            if not (child := os.fork()):
                listener.close()
                for number, stream in enumerate(streams, start=1):
                    os.dup2(stream, number)
                return dict(json.loads(message))
            ended = os.pidfd_open(child)
            has_caller = caller not in select.select([caller, ended], [], [])[0]
            if not has_caller:
                os.kill(child, signal.SIGKILL)
            code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            for descriptor in (ended, *streams):
                os.close(descriptor)
            if has_caller:
                caller.send(bytes([code % 256]))


def serve(path: str) -> None:
    """Import the libraries, and run each requested script in a fork."""
    for name in MODULES:
        import_module(name)
    gc.freeze()
    request = fork_for_each_request(path)
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    sys.argv, sys.path[0] = request["command"], request["folder"]
    import_module("numpy.random").seed()  # as in a new process
    import_module("sitecustomize").instrument_rank()
    runpy.run_path(sys.argv[0], run_name="__main__")


def run(path: str, command: list[str]) -> int:
    """Let the server run a script, and return its exit code."""
    request = {"command": command, "folder": os.getcwd(), "environment": dict(os.environ)}
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(path)
        socket.send_fds(server, [json.dumps(request).encode()], [1, 2])
        return server.recv(1)[0]


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(sys.argv[2])
    else:
        sys.exit(run(sys.argv[2], sys.argv[3:]))
