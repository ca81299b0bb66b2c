"""Takes checksums of a launch's script and settings files, by which their edits are found."""

from __future__ import annotations

import math
import os
import re
import zlib
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path

from pydantic import BaseModel

from hpctrain.redaction import redact_text
from hpctrain.runs.frozen.changes import LIBRARY_FOLDERS
from hpctrain.runs.frozen.config_files import CONFIG_SUFFIXES, MAX_CONFIG_BYTES, names_output
from hpctrain.runs.frozen.import_hooks import get_active_code
from hpctrain.runs.size_limited_read import read_with_size_limit

_SCRIPT = "script"
"""The key of the script, which stays the same if the script is renamed."""
_SETTINGS_WORD = re.compile("conf|cfg|setting|param")
_PATH_IN_SCRIPT = r"""(?:\b(?:args|opts?|options|flags|FLAGS)\.(\w+)|["']([^"'\n]+)["'])"""
_WRITES = re.compile(
    rf"""open\({_PATH_IN_SCRIPT}, *(?:mode=)?["'](?:[wa]|r\+)"""
    rf"""|(?<!/)(?<!/ ){_PATH_IN_SCRIPT}\)?\.(?:write_text\(|open\(["'][wa])"""
    rf"""|OmegaConf\.save\(\w+, *{_PATH_IN_SCRIPT}\)"""
)


class SourceFile(BaseModel, frozen=True):
    """A script or a settings file, as a launch has found it. The names are keys in files."""

    name: str
    """The path, relative to the folder of the launch if it lies in there."""
    checksum: int
    """The CRC-32 of the text with its secrets masked, so that a renewed secret is no edit."""
    modified_s: float
    may_be_output: bool = False
    """True if the script writes this file, or the command does not say that it only reads it."""


def read_source_files(
    script: str, arguments: Sequence[str], start: Path = Path(), began_s: float = math.inf
) -> dict[str, SourceFile]:
    """Describe a script and the settings files among its arguments, as far as they can be read.

    Args:
        script: The script's path, or "".
        arguments: Its arguments.
        start: The folder to which the paths are relative.
        began_s: The Unix time at which the script began. It has written any newer file itself.
    """
    files = {}
    is_installed = not LIBRARY_FOLDERS.isdisjoint(Path(script).parts)
    if script and not is_installed and (file := _read_file(script, start)):
        files[_SCRIPT] = file
    rewritten = _list_rewritten(script, start)
    words = [word for argument in arguments for word in argument.split("=", 1)]
    for previous, word in pairwise(["", *words]):
        is_included = word.startswith("@")  # argparse reads further arguments from such a file
        if names_output(previous) or not (is_included or word.endswith((".py", *CONFIG_SUFFIXES))):
            continue
        # Scripts also write their results in these formats, above all in JSON.
        is_unclear = not is_included and (previous.startswith("-") or word.endswith(".json"))
        may_be_output = is_unclear and not _SETTINGS_WORD.search(f"{previous} {word}")
        option = previous.lstrip("-").replace("-", "_")
        if not previous.startswith("-"):  # the script's name for such an argument is unknown
            option = next(filter(_SETTINGS_WORD.search, rewritten), "")
        may_be_output |= not rewritten.isdisjoint({option, word})
        file = _read_file(word.removeprefix("@"), start, may_be_output=may_be_output)
        if file and file.modified_s < began_s:
            files[file.name] = file
    return files


def _list_rewritten(script: str, start: Path) -> set[str]:
    """Return the options and the paths whose files a script's text opens for writing.

    A file's time does not tell who has changed it, and watching `open` would slow down the steps.
    """
    try:
        text = read_with_size_limit(start / script, MAX_CONFIG_BYTES).decode("latin-1")
    except OSError:
        return set()
    return {name for names in _WRITES.findall(text) for name in names if name}


def read_again(files: Mapping[str, SourceFile]) -> dict[str, SourceFile]:
    """Describe an earlier launch's files as they are now, seen from the working directory."""
    present = {
        key: _read_file(file.name, Path(), may_be_output=file.may_be_output)
        for key, file in files.items()
    }
    return {key: file for key, file in present.items() if file}


def list_edited_files(
    files: Mapping[str, SourceFile] | None, earlier: Mapping[str, SourceFile] | None, run: Path
) -> list[SourceFile]:
    """Return the files of a launch that differ from those of a run, unless the run wrote them."""
    if not files or not earlier:
        return []
    # The last thing that a script does is to replace or remove a file in its run folder.
    ended_s = run.stat().st_mtime if run.exists() else 0.0
    changed = (
        file for key, file in files.items() if file.checksum != earlier.get(key, file).checksum
    )
    return [file for file in changed if not file.may_be_output or file.modified_s > ended_s]


def _read_file(name: str, start: Path, *, may_be_output: bool = False) -> SourceFile | None:
    """Describe a file, or its frozen copy if this job runs one; None if it is missing or large."""
    path = os.path.abspath(start / os.path.expanduser(name))
    code = get_active_code()
    try:
        modified_s = os.stat(path).st_mtime
        if code and code.has_file(path):
            content = code.read_file(path)
        else:
            content = read_with_size_limit(Path(path), MAX_CONFIG_BYTES)
    except OSError:
        return None
    return SourceFile(
        name=path.removeprefix(os.path.join(os.path.abspath(start), "")),
        checksum=zlib.crc32(redact_text(content.decode("latin-1")).encode()),
        modified_s=modified_s,
        may_be_output=may_be_output,
    )
