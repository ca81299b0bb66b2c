"""Check that TMPDIR is short enough for the Unix sockets of DataLoader worker processes.

A socket path may have 107 characters. PyTorch's DataLoader hangs forever if it is longer.
"""

from __future__ import annotations

import os
import tempfile
from multiprocessing import util

from hpctrain.errors import BackendError

MAX_TMPDIR_LENGTH = 107 - len("/pymp-12345678/listener-12345678")
"""The longest TMPDIR that leaves enough characters for a worker's socket name."""


def tmpdir_path_length() -> int:
    """Return the length of the TMPDIR path, in which DataLoader workers create Unix sockets.

    Returns 0 on newer Python versions, which avoid an overlong socket path themselves.
    """
    if hasattr(util, "_get_base_temp_dir"):  # in newer versions
        return 0
    return len(os.fsencode(tempfile.gettempdir()))


def check_tmpdir_path_length() -> None:
    """Check that TMPDIR is short enough for DataLoader workers, before they start.

    Raises:
        BackendError: The workers could not open their sockets.
    """
    if (length := tmpdir_path_length()) > MAX_TMPDIR_LENGTH:
        raise BackendError(
            f"TMPDIR has {length} characters, but the sockets of DataLoader workers allow at "
            f"most {MAX_TMPDIR_LENGTH}: export TMPDIR=$(mktemp -d /tmp/XXXXXX), or read without "
            "workers"
        )
