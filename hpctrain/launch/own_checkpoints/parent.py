"""Runs one rank's program as a child process, on the orders of rank 0 (`coordinator.py`).

A rank receives the arguments to append, perhaps `STOP`, and at last the attempt's exit code. It
sends `STOP` if it gets a signal, and its program's exit code. No rank exits before the attempt has
ended, because mpirun would kill the others while they save.
"""

from __future__ import annotations

import ctypes
import json
import math
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Any

from hpctrain import errors
from hpctrain.control.stop_request import StopRequestWatcher
from hpctrain.host.launcher_env import STOP_SIGNAL_ENV
from hpctrain.launch.launcher_command import parse_launcher_command
from hpctrain.launch.own_checkpoints import process_tree as tree
from hpctrain.runs.status import get_process_start_ticks

STOP = "stop"
CLEAN_EXIT = "clean exit"
"""Precedes the exit code if the program has exited with 0, which a stop reports as 75."""
POLL_S = 0.1
SIGNAL_SPREAD_S = 0.3
"""The time that a scheduler's signal gets to reach all processes of a job."""
_SEARCH_S = 1.0
_WRAPPER_GRACE_S = 2.0
_PR_SET_PDEATHSIG = 1


def send(link: Connection, message: object) -> None:
    """Send a message as JSON. A broken connection is ignored here; `receive` reports it. Local."""
    with suppress(OSError):
        link.send_bytes(json.dumps(message).encode())


def receive(link: Connection) -> Any:
    """Wait for a message, which is the exit code 71 if the other side has died. Local."""
    try:
        return json.loads(link.recv_bytes())
    except (EOFError, OSError):
        return errors.EXIT_PROCESS_LOST


def run_child(argv: list[str], stop_signal: str, link: Connection, stop: StopRequestWatcher) -> int:
    """Run the program until rank 0 ends the attempt, and return the attempt's code. Collective."""
    message = receive(link)
    if isinstance(message, int):  # an exit code: the attempt ends before the program starts
        return message
    number = signal.Signals[f"SIG{stop_signal}"]
    is_launcher = parse_launcher_command(argv, in_container=True) is not None
    try:
        # A preemption signals every process, and a second signal may interrupt the saving. This
        # idle process dies of such a signal, and so tells whether the program has got it already.
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as witness:
            program = _Program(_start_child([*argv, *message], stop_signal), number, is_launcher)
            try:
                return _watch_program(program, witness, link, stop)
            finally:
                program.signal_everything(signal.SIGKILL)
    except OSError as error:
        errors.warn_user(f"{error.filename or argv[0]}: cannot be started: {error.strerror}")
        send(link, errors.EXIT_USAGE)
        receive(link)
        return errors.EXIT_USAGE
    finally:
        link.close()


def _start_child(argv: list[str], stop_signal: str) -> subprocess.Popen[bytes]:
    prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else None
    parent = os.getpid()

    def die_with_parent() -> None:
        if prctl:
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # the parent has died before prctl took effect
            os._exit(errors.EXIT_PROCESS_LOST)

    env = {**os.environ, STOP_SIGNAL_ENV: stop_signal}
    # MPI reaches its launcher through an inherited descriptor.
    return subprocess.Popen(argv, env=env, close_fds=False, preexec_fn=die_with_parent)


@dataclass
class _Program:
    """The child process, and the trainers that it may have started as a wrapper."""

    child: subprocess.Popen[bytes]
    stop_signal: int
    is_launcher: bool
    trainers: list[int] = field(default_factory=list)
    """The trainers' process ids, kept because a preemption kills their wrapper while they save."""

    def find_trainers(self) -> None:
        if self.child.poll() is not None:
            return
        pid = self.child.pid
        # If the command is a launcher such as torchrun, signal its children instead. The launcher
        # would kill them while they save.
        roots = tree.list_children(pid) if self.is_launcher else [pid]
        found = [
            handler for root in roots for handler in tree.find_handlers(root, self.stop_signal)
        ]
        self.trainers = found or self.trainers

    def has_trainers(self) -> bool:
        # A process that has ended has no start time.
        self.trainers = list(filter(get_process_start_ticks, self.trainers))
        return bool(self.trainers)

    def stop(self) -> None:
        self.find_trainers()
        if self.has_trainers():
            # A shell would go on to its next command, as if the training were complete.
            shells = filter(tree.is_shell, tree.list_tree(self.child.pid, without=self.trainers))
            tree.signal_all([*shells, *self.trainers], self.stop_signal)
        else:
            self.signal_everything(self.stop_signal)

    def signal_everything(self, number: int) -> None:
        roots = [self.child.pid] if self.child.poll() is None else []
        if self.has_trainers():
            roots += self.trainers
        tree.signal_all([pid for root in roots for pid in tree.list_tree(root)], number)


def _watch_program(
    program: _Program, witness: subprocess.Popen[bytes], link: Connection, stop: StopRequestWatcher
) -> int:
    is_stopping = False
    was_signaled = False
    has_reported = False
    search_s = 0.0
    wrapper_end_s = math.inf
    while True:
        if link.poll(POLL_S):
            if (message := receive(link)) != STOP:
                return int(message)
            is_stopping = True
            # If the witness has died of the signal, the program has received it too.
            if program.child.poll() is None and witness.poll() != -program.stop_signal:
                program.stop()
                was_signaled = True
        elif stop.is_signaled and not is_stopping:
            is_stopping = True
            send(link, STOP)

        now_s = time.monotonic()
        if not is_stopping and now_s > search_s:
            program.find_trainers()
            search_s = now_s + _SEARCH_S
        if program.has_trainers() and is_stopping:
            wrapper_end_s = now_s + _WRAPPER_GRACE_S
            continue
        if now_s > wrapper_end_s:
            # The signaled processes have ended, but they may have been mere helpers, or their
            # wrapper may keep running. So signal all remaining processes.
            program.signal_everything(program.stop_signal)
            wrapper_end_s = math.inf

        if not has_reported and (code := program.child.poll()) is not None:
            time.sleep(SIGNAL_SPREAD_S)
            if stop.is_signaled and not is_stopping:
                continue  # the wrapper has exited, but its trainers may still be saving
            if code == errors.EXIT_COMPLETE:
                send(link, CLEAN_EXIT)
            # A rank also fails because its peers have died of the signal.
            if was_signaled or stop.is_signaled or (code and is_stopping):
                code = errors.EXIT_STOPPED
            if code < 0:
                errors.warn_user(f"{os.uname().nodename}: the program has died of signal {-code}")
                code = 128 + abs(code)  # as a shell reports a signal
            send(link, code)
            has_reported = True
