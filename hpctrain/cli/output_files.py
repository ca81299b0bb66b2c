"""Decides whether a command may replace the file that it is about to write."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpctrain.config.toml_read import iter_strings, parse_toml
from hpctrain.data.file_patterns import base_folder, is_pattern, list_matches
from hpctrain.errors import HpctrainError, UsageError
from hpctrain.runs.checkpoint.manifest import MANIFEST_FILE
from hpctrain.runs.size_limited_read import read_with_size_limit

_SOURCE_SUFFIXES = (".toml", ".py")


def check_output_file(
    file: Path,
    is_earlier_output: Callable[[Path], bool | None],
    *,
    is_named: bool,
    runs: Iterable[Path] = (),
    settings: Iterable[dict[str, Any]] = (),
    inputs: Iterable[str] = (),
) -> None:
    """Refuse to replace a file that the user can hardly have meant to lose.

    Inputs are never replaced. A file that the user has not named, or that may belong to a run, is
    replaced only if the same command has written it.

    Args:
        file: The file that the command will write.
        is_earlier_output: Tells if a file is this command's output; None if that does not show.
        is_named: False if the command has chosen the name.
        runs: The runs that the command reads. Their data count as inputs.
        settings: Further configurations whose data count as inputs.
        inputs: The paths or patterns that the command reads.

    Raises:
        UsageError: The file must stay.
    """
    if not os.path.isfile(file) or not os.path.getsize(file):
        return
    real_file = file.resolve()
    protected = _ProtectedFiles()
    for name in inputs:
        protected.add_input(name)
    for tree in settings:
        protected.add_settings(tree, [Path.cwd()], "the configuration")
    for run in runs:
        protected.add_run(run)
    if role := protected.find_role(real_file):
        raise UsageError(f"{file}: this is {role}; name another file")
    is_own = is_earlier_output(real_file)
    if not is_own and (role := protected.find_matching_role(real_file)):
        raise UsageError(f"{file}: this is {role}; name another file")
    doubt = protected.describe_doubt(real_file) if is_named else "you have not named it"
    if is_own is False and doubt:
        raise UsageError(
            f"{file} is not replaced, because it is no earlier output of this command and "
            f"{doubt}. Move it away, or name another output"
        )


def is_run_folder(folder: Path) -> bool:
    """Return True for the folder of a configured run or of a script's run."""
    return all(os.path.exists(folder / name) for name in ("status.json", "env.json"))


class _ProtectedFiles:
    """The files that a command and its runs read, each with its role for an error message."""

    def __init__(self) -> None:
        self._files: dict[Path, str] = {}
        self._matches: dict[Path, str] = {}
        """The matches of a run's patterns, which may include the command's earlier output."""
        self._folders: dict[Path, str] = {}
        self._has_unknown_data = False

    def add_input(self, name: str) -> None:
        """Add what the command itself reads, which includes every match of a pattern."""
        self._add(name, [Path.cwd()], "the input", matches=self._files)

    def _add(self, name: str, bases: list[Path], role: str, matches: dict[Path, str]) -> None:
        """Add a path, a pattern or an array (FILE:NAME), which is relative to one of `bases`."""
        for base in set(bases):
            for text in {name, name.partition(":")[0]} - {""}:
                path = base / os.path.expanduser(text)
                if os.path.isdir(path):
                    self._folders[path.resolve()] = role
                elif is_pattern(path):
                    folder = base_folder(path)
                    matches.update((folder / match, role) for match in list_matches(path))
                else:
                    self._files.setdefault(path, role)

    def add_run(self, run: Path) -> None:
        """Add the files that a run's configuration names."""
        # The run may have begun in another folder, and its project may have moved since.
        bases = [Path.cwd(), *run.resolve().parents[:2]]
        with suppress(OSError, ValueError, KeyError, HpctrainError):  # it is private to its owner
            environment = json.loads(read_with_size_limit(run / "env.json"))
            bases.append(Path(environment["working_directory"]))
        try:
            tree = parse_toml(read_with_size_limit(run / "config.toml").decode("utf-8-sig"), "")
            self.add_settings(tree, bases, f"the run {run}")
        except (OSError, ValueError, TypeError, HpctrainError):  # a script's run has no such file
            self._has_unknown_data = True

    def add_settings(self, tree: dict[str, Any], bases: list[Path], owner: str) -> None:
        """Add the data and the pretrained model that a configuration names."""
        data = dict(tree.get("data", {}))
        names = (data.pop("kind", ""), data.get("train"), data.get("test"))
        self._has_unknown_data |= ":" in str(names)  # a function may read any file
        root = data.pop("root", "") or os.environ.get("HPCTRAIN_DATA", "")
        data_bases = [*bases, *(base / os.path.expanduser(root) for base in bases)]
        for key, value in data.items():
            # Other texts, such as class names, may look like patterns.
            takes_patterns = key.endswith(("train", "test", "inputs", "targets", "args"))
            for name in iter_strings(value):
                if takes_patterns or not is_pattern(Path(name)):
                    self._add(name, data_bases, f"the data of {owner}", self._matches)
        for name in iter_strings(tree.get("model", {})):
            for path in (base / os.path.expanduser(name) for base in bases):
                for weights in (path, path / "model.safetensors"):
                    self._files.setdefault(weights, f"the initial model of {owner}")

    def find_role(self, file: Path) -> str:
        """Return the role of a file that is named as an input, or ""."""
        return _find_same_file(file, self._files)

    def find_matching_role(self, file: Path) -> str:
        """Return the role of a file that an input's pattern matches, or ""."""
        return _find_same_file(file, self._matches)

    def describe_doubt(self, file: Path) -> str:
        """Return why a run may need a file, or ""."""
        for folder in file.parents:
            if folder in self._folders:
                return f"lies in {self._folders[folder]}"
            is_checkpoint = folder == file.parent and os.path.exists(folder / MANIFEST_FILE)
            if is_checkpoint or is_run_folder(folder) or folder.suffix == ".job":
                return f"belongs to {folder}"
        if file.suffix in _SOURCE_SUFFIXES:
            return "may be a run's configuration or code"
        return "the run's own code may read it" if self._has_unknown_data else ""


def _find_same_file(file: Path, roles: dict[Path, str]) -> str:
    for path, role in roles.items():
        with suppress(OSError, ValueError):  # most of a configuration's texts are no paths
            if file.samefile(path):
                return role
    return ""
