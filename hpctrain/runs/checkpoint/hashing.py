"""Computes a file's checksum in a second thread, while the first one writes or reads the file."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from contextlib import suppress
from queue import Queue
from threading import Thread
from typing import Any

CHUNK_BYTES = 1 << 22
"""The most that is read or written in one call."""
_MAX_WAITING_CHUNKS = 8


def hash_chunks(chunks: Iterable[bytes | memoryview]) -> dict[str, Any]:
    """Return `{"bytes": size, "sha256": hex digest}` of consecutive chunks of bytes.

    A chunk is hashed while the iterator produces the next ones, so the iterator must not reuse
    their memory.
    """
    digest = hashlib.sha256()
    waiting: Queue[bytes | memoryview | None] = Queue(_MAX_WAITING_CHUNKS)

    def hash_waiting_chunks() -> None:
        while (chunk := waiting.get()) is not None:
            digest.update(chunk)

    thread = Thread(target=hash_waiting_chunks, name="hashing a checkpoint", daemon=True)
    with suppress(RuntimeError):
        # Python 3.12 cannot start a thread during interpreter exit. This thread then hashes.
        thread.start()
    submit = waiting.put if thread.is_alive() else digest.update
    size_bytes = 0
    try:
        for chunk in chunks:
            submit(chunk)
            size_bytes += len(chunk)
    finally:
        waiting.put(None)
    if thread.is_alive():
        thread.join()
    return {"bytes": size_bytes, "sha256": digest.hexdigest()}
