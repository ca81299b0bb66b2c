"""The system calls of Linux that name or list files, and the seccomp filter that stops at them."""

from __future__ import annotations

import errno
import mmap
import os
import struct
from dataclasses import dataclass
from typing import Literal

Action = Literal[
    "read",
    "open",
    "truncate",
    "chmod",
    "set_attribute",
    "create",
    "link",
    "unlink",
    "rename",
    "list",
    "bind",
    "connect",
    "map",
    "getcwd",
]
AT_SYMLINK_NOFOLLOW, AT_REMOVEDIR = 0x100, 0x200


@dataclass(frozen=True)
class SystemCall:
    """What a system call does, and which of its arguments say where."""

    x86_64: int
    aarch64: int | None
    action: Action
    paths: tuple[int, ...] = ()
    """The positions of the paths among the arguments."""
    at: bool = False
    """True if each path follows the descriptor of the folder to which it is relative."""
    flags: int | None = None
    """The position of the flags."""
    implied: int = 0
    """The flags of a call that has no argument for them."""


SYSTEM_CALLS = {
    "stat": SystemCall(4, None, "read", (0,)),
    "lstat": SystemCall(6, None, "read", (0,), implied=AT_SYMLINK_NOFOLLOW),
    "newfstatat": SystemCall(262, 79, "read", (1,), at=True, flags=3),
    "statx": SystemCall(332, 291, "read", (1,), at=True, flags=2),
    "statfs": SystemCall(137, 43, "read", (0,)),
    "access": SystemCall(21, None, "read", (0,)),
    "faccessat": SystemCall(269, 48, "read", (1,), at=True),
    "faccessat2": SystemCall(439, 439, "read", (1,), at=True, flags=3),
    "readlink": SystemCall(89, None, "read", (0,), implied=AT_SYMLINK_NOFOLLOW),
    "readlinkat": SystemCall(267, 78, "read", (1,), at=True, implied=AT_SYMLINK_NOFOLLOW),
    "getxattr": SystemCall(191, 8, "read", (0,)),
    "lgetxattr": SystemCall(192, 9, "read", (0,), implied=AT_SYMLINK_NOFOLLOW),
    "listxattr": SystemCall(194, 11, "read", (0,)),
    "llistxattr": SystemCall(195, 12, "read", (0,), implied=AT_SYMLINK_NOFOLLOW),
    "inotify_add_watch": SystemCall(254, 27, "read", (1,)),
    "chdir": SystemCall(80, 49, "read", (0,)),
    "getcwd": SystemCall(79, 17, "getcwd"),
    "execve": SystemCall(59, 221, "read", (0,)),
    "execveat": SystemCall(322, 281, "read", (1,), at=True, flags=4),
    "open": SystemCall(2, None, "open", (0,), flags=1),
    "openat": SystemCall(257, 56, "open", (1,), at=True, flags=2),
    "creat": SystemCall(85, None, "open", (0,), implied=os.O_CREAT | os.O_WRONLY | os.O_TRUNC),
    "truncate": SystemCall(76, 45, "truncate", (0,)),
    "chmod": SystemCall(90, None, "chmod", (0,)),
    "fchmod": SystemCall(91, 52, "set_attribute"),
    "fchmodat": SystemCall(268, 53, "chmod", (1,), at=True),
    "chown": SystemCall(92, None, "set_attribute", (0,)),
    "lchown": SystemCall(94, None, "set_attribute", (0,), implied=AT_SYMLINK_NOFOLLOW),
    "fchown": SystemCall(93, 55, "set_attribute"),
    "fchownat": SystemCall(260, 54, "set_attribute", (1,), at=True, flags=4),
    "utime": SystemCall(132, None, "set_attribute", (0,)),
    "utimes": SystemCall(235, None, "set_attribute", (0,)),
    "futimesat": SystemCall(261, None, "set_attribute", (1,), at=True),
    "utimensat": SystemCall(280, 88, "set_attribute", (1,), at=True, flags=3),
    "setxattr": SystemCall(188, 5, "set_attribute", (0,)),
    "lsetxattr": SystemCall(189, 6, "set_attribute", (0,), implied=AT_SYMLINK_NOFOLLOW),
    "fsetxattr": SystemCall(190, 7, "set_attribute"),
    "removexattr": SystemCall(197, 14, "set_attribute", (0,)),
    "lremovexattr": SystemCall(198, 15, "set_attribute", (0,), implied=AT_SYMLINK_NOFOLLOW),
    "fremovexattr": SystemCall(199, 16, "set_attribute"),
    "mkdir": SystemCall(83, None, "create", (0,)),
    "mkdirat": SystemCall(258, 34, "create", (1,), at=True),
    "mknod": SystemCall(133, None, "create", (0,)),
    "mknodat": SystemCall(259, 33, "create", (1,), at=True),
    "symlink": SystemCall(88, None, "create", (1,)),
    "symlinkat": SystemCall(266, 36, "create", (2,), at=True),
    "link": SystemCall(86, None, "link", (0, 1)),
    "linkat": SystemCall(265, 37, "link", (1, 3), at=True, flags=4),
    "unlink": SystemCall(87, None, "unlink", (0,)),
    "unlinkat": SystemCall(263, 35, "unlink", (1,), at=True, flags=2),
    "rmdir": SystemCall(84, None, "unlink", (0,), implied=AT_REMOVEDIR),
    "rename": SystemCall(82, None, "rename", (0, 1)),
    "renameat": SystemCall(264, 38, "rename", (1, 3), at=True),
    "renameat2": SystemCall(316, 276, "rename", (1, 3), at=True, flags=4),
    "getdents64": SystemCall(217, 61, "list"),
    "bind": SystemCall(49, 200, "bind"),
    "connect": SystemCall(42, 203, "connect"),
    "mmap": SystemCall(9, 222, "map", flags=3),
}

# These calls could change files unseen. They fail as on an older kernel, which programs expect.
_IO_URING_SETUP = 425
_OPENAT2 = 437
_FIRST_UNKNOWN_CALL = 452

_AUDIT_ARCH = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
# Classic BPF, and the layout of the `seccomp_data` that it reads.
_LOAD, _JUMP_EQUAL, _JUMP_AT_LEAST, _JUMP_ANY_BIT, _RETURN = 0x20, 0x15, 0x35, 0x45, 0x06
_NUMBER_OFFSET, _ARCH_OFFSET, _FOURTH_ARGUMENT_OFFSET = 0, 4, 40
_ALLOW = 0x7FFF0000
_TRACE = 0x7FF00000
_NOT_IMPLEMENTED = 0x00050000 | errno.ENOSYS


def index_by_number(machine: str) -> dict[int, SystemCall]:
    """Return the system calls of an architecture by their numbers."""
    numbered = {getattr(call, machine): call for call in SYSTEM_CALLS.values()}
    return {number: call for number, call in numbered.items() if number is not None}


def build_filter(machine: str) -> list[bytes]:
    """Return the instructions of a seccomp filter that hands the listed calls to the tracer."""

    def encode(code: int, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
        return struct.pack("HBBI", code, skip_if_true, skip_if_false, value)

    def return_if(jump: int, value: int, verdict: int) -> list[bytes]:
        return [encode(jump, value, skip_if_false=1), encode(_RETURN, verdict)]

    program = [
        encode(_LOAD, _ARCH_OFFSET),
        encode(_JUMP_EQUAL, _AUDIT_ARCH[machine], skip_if_true=1),
        encode(_RETURN, _NOT_IMPLEMENTED),  # a 32-bit program numbers its calls differently
        encode(_LOAD, _NUMBER_OFFSET),
        *return_if(_JUMP_AT_LEAST, _FIRST_UNKNOWN_CALL, _NOT_IMPLEMENTED),
        *return_if(_JUMP_EQUAL, _IO_URING_SETUP, _NOT_IMPLEMENTED),
        *return_if(_JUMP_EQUAL, _OPENAT2, _NOT_IMPLEMENTED),
    ]
    for number, call in index_by_number(machine).items():
        if call.action != "map":
            program += return_if(_JUMP_EQUAL, number, _TRACE)
    # Every large allocation is an mmap, so only shared mappings stop.
    return [
        *program,
        encode(_JUMP_EQUAL, getattr(SYSTEM_CALLS["mmap"], machine), skip_if_false=3),
        encode(_LOAD, _FOURTH_ARGUMENT_OFFSET),
        *return_if(_JUMP_ANY_BIT, mmap.MAP_SHARED, _TRACE),
        encode(_RETURN, _ALLOW),
    ]
