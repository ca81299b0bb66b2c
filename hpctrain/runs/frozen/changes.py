"""Records a run's code and packages in env.json, and reports what has changed. No torch or MPI."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import hpctrain
from hpctrain.errors import warn_user
from hpctrain.runs.frozen.archive import FROZEN_CODE_ENV, ArchiveError, FrozenCode
from hpctrain.runs.frozen.config_files import read_checksum
from hpctrain.runs.frozen.import_hooks import get_active_code
from hpctrain.runs.size_limited_read import read_json_object, read_with_size_limit
from hpctrain.units import join_truncated

log = logging.getLogger(__name__)

LIBRARY_FOLDERS = frozenset({"site-packages", "dist-packages", "node_modules", "__pycache__"})
PACKAGE_FOLDER = os.path.realpath(os.path.dirname(hpctrain.__file__))
_GENERATED_PACKAGES = ("_remote_module", "transformers_modules", "datasets_modules")
_MAX_NAMES = 10
_NOT_IN_USE = (
    "the script runs the present code, not the frozen code. Start Python without -E, -I and -S, "
    "and let a wrapper add to PYTHONPATH instead of replacing it: PYTHONPATH=$PYTHONPATH:src"
)


def record_code_and_packages(folder: Path, attempt: int) -> dict[str, Any]:
    """Log how the code and the packages have changed, and return the entries for env.json.

    Call it before the previous attempt's env.json is replaced. Rank 0 only.
    """
    earlier = read_json_object(folder / "env.json")
    packages = list_packages()
    changes = [
        f"{name} {old} -> {packages.get(name, 'removed')} (attempt {attempt})"
        for name, old in _get_entry(earlier, "packages", dict).items()
        if packages.get(name) != old
    ]
    entries: dict[str, Any] = {
        "packages": packages,
        "package_changes": [*changes, *_get_entry(earlier, "package_changes", list)],
    }
    facts: dict[str, Any] = {"package_changes": changes}
    if code := get_active_code():
        # The working tree may have changed since the submission, so use the archive's git state.
        entries["git"] = code.manifest["git"]
        entries["code"] = {
            "archive": code.path,
            "in_use": True,
            "frozen_s": code.manifest["frozen_s"],
            "not_frozen": _find_unfrozen_modules(code),
            "changed_configs": _find_changed_configs(code),
        }
        facts |= {"git": entries["git"], "changed_files": find_changed_files(code)}
    elif archive := os.environ.get(FROZEN_CODE_ENV):
        entries["code"] = {"archive": archive, "in_use": False}
    for label, text in _format_rows(facts | entries.get("code", {})):
        warn_user(f"{label}: {text}")
        log.info("%s: %s", label, text)
    return entries


def read_code_status(folder: Path) -> dict[str, Any]:
    """Return what is known about a run's code, as JSON values.

    `changed_files` compares the archive with the files as they are now. It is None if there is no
    archive that this user can read.
    """
    environment = read_json_object(folder / "env.json")
    record = _get_entry(environment, "code", dict)
    changed_files = None
    changed_configs = set(map(str, _get_entry(record, "changed_configs", list)))
    if record.get("in_use"):
        with suppress(ArchiveError):
            code = FrozenCode(_get_entry(record, "archive", str))
            changed_files = find_changed_files(code)
            changed_configs.update(_find_changed_configs(code))
    return {
        "archive": record.get("archive"),
        "in_use": bool(record.get("in_use")),
        "frozen_s": _get_entry(record, "frozen_s", float) or None,
        "git": _get_entry(environment, "git", dict) or None,
        "changed_files": changed_files,
        "changed_configs": sorted(changed_configs),
        "not_frozen": _get_entry(record, "not_frozen", list),
        "package_changes": _get_entry(environment, "package_changes", list),
    }


def format_code_rows(folder: Path) -> list[tuple[str, str]]:
    """Return the (label, text) rows of `hpctrain status` on a run's code and packages."""
    return _format_rows(read_code_status(folder))


def make_file_stamp(info: os.stat_result) -> str:
    """Return a text that changes when a file is edited or replaced. Pure."""
    return f"{info.st_size} {info.st_ino} {info.st_ctime_ns}"


def find_changed_files(code: FrozenCode) -> list[str]:
    """Name the source files that differ from the frozen ones. For one rank only."""
    changed = []
    for path, name in code.files.items():
        try:
            if make_file_stamp(os.stat(path)) == code.manifest["files"][name]:
                continue
            if read_with_size_limit(Path(path)) != code.read_file(path):
                changed.append(name)
        except FileNotFoundError:
            changed.append(f"{name} (deleted)")
        except OSError:
            changed.append(f"{name} (unreadable)")
    return sorted(changed)


def list_packages() -> dict[str, str]:
    """Return the versions of Python and of all installed packages.

    They come from the names of the metadata folders. `importlib.metadata` would open hundreds of
    files on a shared file system.
    """
    versions = {"python": sys.version.split()[0], "hpctrain": hpctrain.__version__}
    for folder in sys.path:
        with suppress(OSError):
            for entry in sorted(os.listdir(folder)):
                if entry.endswith((".dist-info", ".egg-info")) and "-" in Path(entry).stem:
                    name, version, *_ = Path(entry).stem.split("-")
                    versions.setdefault(name.lower().replace(".", "_"), version)
    return versions


def _find_changed_configs(code: FrozenCode) -> list[str]:
    return sorted(
        name
        for name, checksum in code.manifest.get("configs", {}).items()
        if read_checksum(os.path.join(code.root, name)) != checksum
    )


def _find_unfrozen_modules(code: FrozenCode) -> list[str]:
    """Name the imported code that is not frozen: the project's files, and outside packages."""
    # Joining "" adds a final slash, so that a prefix matches only whole folder names.
    roots = [os.path.join(code.root, name, "") for name in code.manifest["script_folders"]]
    project_root = os.path.join(code.root, "")
    own = (project_root, *roots)
    standard_library = code.resolve(os.path.dirname(os.__file__))
    libraries = (f"{PACKAGE_FOLDER}/", f"{standard_library}/")
    names = set()
    installed = set()
    outside: dict[str, str] = {}
    for module_name, module in list(sys.modules.items()):
        try:
            file = str(object.__getattribute__(module, "__file__"))  # leaves a lazy module unloaded
        except AttributeError:
            continue
        if not (os.path.isabs(file) and file.endswith(".py")):
            continue
        package = module_name.partition(".")[0]
        if LIBRARY_FOLDERS.intersection(file.split(os.sep)):
            # This also excludes the submodules that the package generates in other folders.
            installed.add(package)
            continue
        if code.has_file(file):
            continue
        path = os.path.join(code.resolve(os.path.dirname(file)), os.path.basename(file))
        if path.startswith(libraries):
            continue
        is_inside = path.startswith(own) or os.path.normpath(file).startswith(own)
        if is_inside or module is sys.modules["__main__"]:
            names.add(path.removeprefix(project_root))
        elif not package.startswith(_GENERATED_PACKAGES):
            outside.setdefault(package, file)
    names.update(name for name in outside.keys() - installed if _is_editable(outside[name]))
    return sorted(names)


def _is_editable(file: str) -> bool:
    """Return False for a file of the site's software, of torch.hub or of `pip install --target`."""
    if not os.access(file, os.W_OK) or "/torch/hub/" in file:
        return False
    folders = set(Path(file).parents) & {Path(entry).absolute() for entry in sys.path}
    return not any(any(folder.glob("*.dist-info")) for folder in folders)


def _format_rows(facts: Mapping[str, Any]) -> list[tuple[str, str]]:
    rows = []
    if facts.get("in_use"):
        date = time.strftime("%Y-%m-%d %H:%M", time.localtime(facts["frozen_s"]))
        text = f"frozen on {date} in {os.path.basename(str(facts['archive']))}"
        if git := facts["git"]:
            text += f", commit {str(git.get('commit'))[:10]}"
            text += " with uncommitted changes" if git.get("dirty") else ""
        if facts["changed_files"] is None:
            text += "; the archive cannot be read"
        rows.append(("code", text))
    elif facts.get("archive"):
        rows.append(("warning", _NOT_IN_USE))
    for label, key, text in (
        ("code", "changed_files", "the run does not use the later changes to"),
        ("warning", "not_frozen", "these modules are not frozen, so edits affect the run:"),
        ("warning", "changed_configs", "these files are not frozen, and changed after submission:"),
        ("warning", "package_changes", "packages changed between attempts:"),
    ):
        if facts.get(key):
            rows.append((label, f"{text} {join_truncated(facts[key], _MAX_NAMES)}"))
    return rows


def _get_entry(table: object, key: str, kind: type) -> Any:
    """Return an entry of a JSON object, or an empty value if it is missing or damaged."""
    value = table.get(key) if isinstance(table, dict) else None
    return value if isinstance(value, kind) else kind()
