"""Stop a process and its descendants at their file system calls, and let a handler change them."""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import signal
import struct
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from hpctrain.verify.trial_files.system_calls import SystemCall, build_filter, index_by_number

_PTRACE_CONT, _PTRACE_SYSCALL = 7, 24
_PTRACE_GETREGSET, _PTRACE_SETREGSET, _PTRACE_SEIZE, _PTRACE_LISTEN = 0x4204, 0x4205, 0x4206, 0x4208
_PTRACE_OPTIONS = 0x10009F
"""PTRACE_O_EXITKILL, and PTRACE_O_TRACE with SYSGOOD, FORK, VFORK, CLONE, EXEC and SECCOMP."""
_EVENT_SECCOMP, _EVENT_STOP = 7, 128
_CALL_RETURNED = signal.SIGTRAP | 0x80
_WAIT_FOR_THREADS = 0x40000000
_GENERAL_REGISTERS = 1
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _PR_SET_PTRACER = 22, 38, 0x59616D61
_SECCOMP_MODE_FILTER = 2
_RED_ZONE_BYTES = 128
"""A function may use this much memory below its stack pointer."""
_PATH_MAX = 4096

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class _RegisterLayout:
    """The positions of a system call's values in the kernel's `user_regs_struct`."""

    size: int
    number: int
    arguments: tuple[int, ...]
    result: int
    stack: int


_LAYOUTS = {
    "x86_64": _RegisterLayout(27, 15, (14, 13, 12, 7, 9, 8), result=10, stack=19),
    "aarch64": _RegisterLayout(34, 8, (0, 1, 2, 3, 4, 5), result=0, stack=31),
}


class StoppedCall:
    """A system call at whose start a thread is stopped."""

    def __init__(self, thread: int, kind: SystemCall, arguments: list[int], stack: int) -> None:
        self.thread = thread
        self.kind = kind
        self.arguments = arguments
        """The six arguments, which a handler may change."""
        self.result: int | None = None
        """If set, the script gets this result instead of the kernel's."""
        self.output: tuple[int, bytes] | None = None
        """An address, and the bytes to write there when the kernel has finished."""
        self._free_address = stack - _RED_ZONE_BYTES

    def skip(self, result: int) -> None:
        """Return `result`, or a negative error number, without carrying out the call."""
        self.arguments = [-1] * len(self.arguments)  # no address or descriptor is valid
        self.result = result

    def read(self, address: int, size: int) -> bytes:
        """Read the thread's memory, up to the end of its mapping."""
        memory = os.open(f"/proc/{self.thread}/mem", os.O_RDONLY)
        try:
            return os.pread(memory, size, address)
        finally:
            os.close(memory)

    def write(self, address: int, data: bytes) -> None:
        """Write to the thread's memory."""
        memory = os.open(f"/proc/{self.thread}/mem", os.O_WRONLY)
        try:
            if os.pwrite(memory, data, address) < len(data):
                raise OSError(errno.EFAULT, os.strerror(errno.EFAULT))
        finally:
            os.close(memory)

    def read_path(self, position: int) -> str:
        """Return the string at which an argument points; "" for a null pointer."""
        address = self.arguments[position]
        return os.fsdecode(self.read(address, _PATH_MAX).partition(b"\0")[0]) if address else ""

    def replace_data(self, position: int, data: bytes) -> None:
        """Point an argument at `data`, which is put on the unused part of the thread's stack."""
        self._free_address = (self._free_address - len(data)) & ~0xF
        self.write(self._free_address, data)
        self.arguments[position] = self._free_address


def trace_this_process(handle: Callable[[StoppedCall], None]) -> None:
    """Have `handle` called, in another process, for each file system call from now on.

    This covers the calling thread, and all threads and processes that it starts. They are killed
    when this process or the tracer ends, so none goes on unobserved.

    Raises:
        OSError: The kernel forbids tracing, or the processor is not supported.
    """
    machine = platform.machine()
    if machine not in _LAYOUTS:
        raise OSError(f"the processor is {machine}, and only {' and '.join(_LAYOUTS)} are known")
    _start_tracer(_Tracer(machine, handle))
    instructions = build_filter(machine)
    code = ctypes.create_string_buffer(b"".join(instructions))
    program = ctypes.create_string_buffer(
        struct.pack("HP", len(instructions), ctypes.addressof(code))
    )
    _call_libc("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    _call_libc("prctl", _PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(program), 0, 0)


def _start_tracer(tracer: _Tracer) -> None:
    """Fork the tracer, and wait until it has attached to this process."""
    script = os.getpid()
    read_request, write_request = os.pipe()
    read_answer, write_answer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            # A second fork hides the tracer from a script that waits for all of its children.
            if os.fork() == 0:
                os.close(write_request)
                os.write(write_answer, struct.pack("i", os.getpid()))
                os.read(read_request, 1)
                failure = _attach(script)
                os.write(write_answer, struct.pack("i", failure))
                if not failure:
                    tracer.run(script)
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    os.close(read_request)
    os.close(write_answer)
    with open(read_answer, "rb") as answers, open(write_request, "wb", buffering=0) as requests:
        (tracer_id,) = struct.unpack("i", answers.read(4))
        with suppress(OSError):  # only kernels with the Yama module know and need this permission
            _call_libc("prctl", _PR_SET_PTRACER, tracer_id, 0, 0, 0)
        requests.write(b"1")
        (failure,) = struct.unpack("i", answers.read(4))
    if failure:
        raise OSError(f"ptrace: {os.strerror(failure)}")


def _attach(process: int) -> int:
    """Begin to trace a process; return the error number, or 0."""
    try:
        _call_libc("ptrace", _PTRACE_SEIZE, process, 0, _PTRACE_OPTIONS)
    except OSError as error:
        return error.errno or errno.EPERM
    return 0


class _Tracer:
    """The loop of the process that traces the script."""

    def __init__(self, machine: str, handle: Callable[[StoppedCall], None]) -> None:
        self._handle = handle
        self._layout = _LAYOUTS[machine]
        self._kinds = index_by_number(machine)
        self._registers = (ctypes.c_int64 * self._layout.size)()
        address_and_size = ctypes.addressof(self._registers), ctypes.sizeof(self._registers)
        self._register_vector = (ctypes.c_size_t * 2)(*address_and_size)
        self._changed_calls: dict[int, tuple[StoppedCall, list[int]]] = {}
        """Each thread's running call, if it was changed, with the script's arguments."""

    def run(self, script: int) -> None:
        """Serve all traced threads until the process `script` has ended."""
        while True:
            thread, status = os.waitpid(-1, _WAIT_FOR_THREADS)
            if os.WIFSTOPPED(status):
                with suppress(ProcessLookupError):  # the thread was killed meanwhile
                    self._serve_stop(thread, os.WSTOPSIG(status), event=status >> 16)
            elif thread == script:
                return

    def _serve_stop(self, thread: int, signal_number: int, event: int) -> None:
        request = _PTRACE_CONT
        signal_to_deliver = 0
        if event == _EVENT_SECCOMP:
            if self._begin_call(thread):
                request = _PTRACE_SYSCALL  # stop again when the call returns
        elif signal_number == _CALL_RETURNED:
            self._end_call(thread)
        elif event == _EVENT_STOP and signal_number != signal.SIGTRAP:
            request = _PTRACE_LISTEN  # stay suspended, as after Ctrl-Z
        elif not event:
            signal_to_deliver = signal_number
        _call_libc("ptrace", request, thread, 0, signal_to_deliver)

    def _begin_call(self, thread: int) -> bool:
        """Let the handler see a call; return True if it has changed it."""
        registers, layout = self._registers, self._layout
        self._copy_registers(_PTRACE_GETREGSET, thread)
        arguments = [registers[position] for position in layout.arguments]
        kind = self._kinds[registers[layout.number]]
        call = StoppedCall(thread, kind, [*arguments], registers[layout.stack])
        try:
            self._handle(call)
        except OSError as error:
            call.skip(-(error.errno or errno.EIO))
        if call.arguments == arguments and call.result is None:
            return False
        self._changed_calls[thread] = call, arguments
        self._set_arguments(call.arguments)
        self._copy_registers(_PTRACE_SETREGSET, thread)
        return True

    def _end_call(self, thread: int) -> None:
        """Deliver a changed call's result, and restore the registers, on which compilers rely."""
        call, arguments = self._changed_calls.pop(thread)
        self._copy_registers(_PTRACE_GETREGSET, thread)
        result = self._registers[self._layout.result] if call.result is None else call.result
        if call.output:
            try:
                call.write(*call.output)
            except OSError:
                result = -errno.EFAULT
        self._set_arguments(arguments)
        self._registers[self._layout.result] = result
        self._copy_registers(_PTRACE_SETREGSET, thread)

    def _set_arguments(self, arguments: list[int]) -> None:
        for position, value in zip(self._layout.arguments, arguments, strict=True):
            self._registers[position] = value

    def _copy_registers(self, request: int, thread: int) -> None:
        vector = ctypes.addressof(self._register_vector)
        _call_libc("ptrace", request, thread, _GENERAL_REGISTERS, vector)


def _call_libc(function: str, *arguments: int) -> None:
    if getattr(_libc, function)(*map(ctypes.c_long, arguments)) == -1:
        code = ctypes.get_errno()
        raise OSError(code, f"{function}: {os.strerror(code)}")
