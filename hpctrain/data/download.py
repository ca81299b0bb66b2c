"""Atomic, checksum-verified downloads of the example datasets.

Each process writes to its own hidden file next to the target and renames it once the checksum
matches. Concurrent downloads of the same file therefore need no lock.
"""

from __future__ import annotations

import hashlib
import http.client
import os
import time
import urllib.error
import urllib.parse
import urllib.request
import uuid
from collections.abc import Callable, Generator, Iterable
from contextlib import closing, suppress
from pathlib import Path

from hpctrain import __version__
from hpctrain.atomic_file import fsync, replace_atomically
from hpctrain.data.dataset_registry import DownloadableFile
from hpctrain.data.file_io import COMPRESSED, DecompressingReader, compressed_name_variants
from hpctrain.errors import DataError, UsageError, WriteError
from hpctrain.redaction import redact_text

TIMEOUT_S = 30.0
"""Timeout for connecting, and for each read on the connection."""
_ABANDONED_AFTER_S = 3600.0
"""Age after which an unchanged partial download is assumed to be left by a killed process."""
_BLOCK_BYTES = 1 << 18


def resolve_download_url(file: DownloadableFile, mirror: str | None) -> str:
    """Return a dataset file's download URL, at its publisher or on a mirror.

    Raises:
        UsageError: the mirror is no usable URL.
    """
    if not mirror:
        return file.url
    if not _is_valid_mirror_url(mirror):
        # Without a scheme, the masking of an error's secrets would not recognize a login.
        shown = mirror if "://" in mirror else redact_text(f"://{mirror}").removeprefix("://")
        raise UsageError(
            f"the mirror {shown} must be a base URL without a login, a query or blanks, such as "
            "https://mirror.example.org/data or file:///project/data (--mirror, "
            "$HPCTRAIN_DATA_MIRROR)"
        )
    return f"{mirror.rstrip('/')}/{file.path}"


def _is_valid_mirror_url(text: str) -> bool:
    try:
        parts = urllib.parse.urlsplit(text)
        # Reading `parts.port` raises ValueError for an invalid port.
        remote = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    local = parts.scheme == "file" and not parts.netloc and parts.path.startswith("/")
    plain = text.isascii() and text.isprintable() and not set(text) & set(" ?#")
    return (remote or local) and plain and "@" not in parts.netloc


def find_verified_download(file: DownloadableFile, folders: Iterable[Path]) -> Path | None:
    """Return the path of an already downloaded file with the right checksum, or None.

    Only the first folder that holds a copy is checked. A file that is published uncompressed also
    counts if it has been compressed since.
    """
    published_compressed = Path(file.path).suffix in COMPRESSED
    names = [file.path] if published_compressed else compressed_name_variants(file.path)
    copies: list[Path] = []
    for folder in folders:
        copies = [folder / name for name in names if os.path.exists(folder / name)]
        if copies:
            break
    for path in copies:
        digest = hashlib.new(file.algorithm, usedforsecurity=False)
        with suppress(OSError, DataError):
            as_published = path.name == Path(file.path).name
            with open(path, "rb") if as_published else DecompressingReader(path) as stream:
                while block := stream.read(_BLOCK_BYTES):
                    digest.update(block)
            if digest.hexdigest() == file.checksum:
                return path
    return None


def download(
    file: DownloadableFile, url: str, folder: Path, advance: Callable[[int], None]
) -> Path:
    """Download a dataset file into the data folder and verify its checksum.

    Args:
        file: The expected path, size and checksum.
        url: The download URL. The proxy variables of the environment apply.
        folder: The data folder. A file at the target is replaced only by a verified one.
        advance: Called with the size of each block that has arrived.

    Returns:
        The path of the file.

    Raises:
        DataError: the transfer failed, or brought other bytes than the published ones.
        WriteError: the folder cannot be written, or the disk is full.
    """
    target = folder / file.path
    partial = target.with_name(f".{target.name}.part-{uuid.uuid4().hex}")
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        _remove_abandoned_downloads(target)
        with (
            replace_atomically(target, partial),
            open(partial, "xb") as out,
            closing(_stream_and_verify_url(file, url)) as blocks,
        ):
            for block in blocks:
                out.write(block)
                advance(len(block))
            out.flush()
            fsync(out.fileno())
    except OSError as error:
        raise WriteError(
            f"{target}: cannot be written: {error.strerror}. Name another data folder with "
            "--root, such as --root . for the working directory"
        ) from None
    return target


def _remove_abandoned_downloads(target: Path) -> None:
    for partial in target.parent.glob(f".{target.name}.part-*"):
        with suppress(OSError):
            if time.time() - partial.stat().st_mtime > _ABANDONED_AFTER_S:
                partial.unlink()


def _stream_and_verify_url(file: DownloadableFile, url: str) -> Generator[bytes, None, None]:
    """Download a file and yield its bytes block by block.

    At the end it raises `DataError` if the file's size or checksum is wrong.
    """
    digest = hashlib.new(file.algorithm, usedforsecurity=False)
    received = 0
    request = urllib.request.Request(url, headers={"User-Agent": f"hpctrain/{__version__}"})
    try:
        with urllib.request.build_opener().open(request, timeout=TIMEOUT_S) as response:
            announced = response.headers.get("Content-Length", "")
            while received <= file.size_bytes and (block := response.read1(_BLOCK_BYTES)):
                digest.update(block)
                received += len(block)
                yield block
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise DataError(_format_download_error(url, error)) from None
    # If the server sent all the bytes that it announced, a short response is a wrong file rather
    # than a broken transfer. The checksum test below reports that case.
    if received < file.size_bytes and announced != str(received):
        raise DataError(
            f"{url}: the connection ended after {received:,} of {file.size_bytes:,} bytes. "
            "Nothing of this file was kept; run the command again"
        )
    if digest.hexdigest() != file.checksum:
        size = f"over {file.size_bytes:,}" if received > file.size_bytes else f"{received:,}"
        raise DataError(
            f"{url}: is not the published file: {size} bytes with {file.algorithm} "
            f"{digest.hexdigest()}, instead of {file.size_bytes:,} bytes with {file.checksum}. "
            "Nothing of it was kept. A proxy may have answered with a page of its own; try again, "
            "or name another source with --mirror URL"
        )


def _format_download_error(url: str, error: Exception) -> str:
    """Build the error message for a failed download, with its cause and what to try next.

    A proxy's address is left out, as it may hold a password.
    """
    cause = error.reason if isinstance(error, urllib.error.URLError) else error
    if isinstance(error, urllib.error.HTTPError):
        error.close()
        reason = f"the server answered {error.code} {error.reason}"
    elif isinstance(cause, TimeoutError):
        reason = f"no answer for {TIMEOUT_S:g} s"
    elif isinstance(cause, ValueError | http.client.InvalidURL) and not isinstance(cause, OSError):
        reason = "the address of the proxy or of a redirection is not a valid URL"
    else:
        reason = getattr(cause, "strerror", None) or str(cause)
    parts = urllib.parse.urlsplit(url)
    if parts.scheme == "file":
        return f"{url}: {reason}. A mirror has the layout of a folder that `hpctrain data` filled"
    variable = f"${parts.scheme}_proxy"
    has_proxy = parts.scheme in urllib.request.getproxies()
    if has_proxy and not urllib.request.proxy_bypass(parts.netloc):
        reason = f"{reason} (through the proxy of {variable})"
        remedy = f"check {variable}"
    else:
        remedy = f"set {variable} if your site has a proxy"
    return (
        f"{url}: {reason}. Nothing of this file was kept. Run the command again on a node that "
        f"reaches this address, {remedy}, or name another source with --mirror URL"
    )
