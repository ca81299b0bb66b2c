"""Start the protection of the user's files, and check beforehand that this machine allows it.

`python -m hpctrain.verify.trial_files.protection SCRATCH FILE` is that check: it writes FILE.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from hpctrain.errors import BackendError
from hpctrain.verify.trial_files.layer import SEGMENT_LIST, SHARED_MEMORY, FileLayer
from hpctrain.verify.trial_files.redirection import CallRedirector
from hpctrain.verify.trial_files.tracer import trace_this_process

_SHARED_MEMORY_FILE = "shared-memory.json"
_PROBE_TIMEOUT_S = 300.0
_CACHE_WORDS = {"cache", "hub", "hf", "huggingface"}


def prepare_protection(scratch: Path) -> None:
    """Prepare the scratch folder for `protect_files`, and try that in a subprocess.

    Raises:
        BackendError: Files cannot be protected on this machine.
    """
    names = os.listdir(SHARED_MEMORY) if os.path.isdir(SHARED_MEMORY) else []
    (scratch / _SHARED_MEMORY_FILE).write_text(json.dumps(names))
    with tempfile.TemporaryDirectory(prefix="hpctrain-verify-") as folder:
        file = Path(folder, "probe")
        command = [sys.executable, "-m", __name__, str(scratch), str(file)]
        if reason := _find_obstacle(command, file):
            raise BackendError(
                f"verify cannot keep the script's writes away from your files here ({reason}). "
                "It traces the script as a debugger does: run it outside any debugger, on a "
                "machine where `strace true` works, such as a compute node or your own computer"
            )


def _find_obstacle(command: list[str], file: Path) -> str:
    """Run the check that writes `file`, and return why it has failed, or ""."""
    try:
        probe = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=_PROBE_TIMEOUT_S
        )
    except subprocess.TimeoutExpired:
        return f"a test has not ended within {_PROBE_TIMEOUT_S:g} s"
    if probe.returncode or file.exists():
        return probe.stderr.strip().rpartition("\n")[2] or "a write was not redirected"
    return ""


def protect_files(scratch: Path, layer_name: str) -> None:
    """Send all later changes of files, by this process and its descendants, to a layer. Local.

    Args:
        scratch: The prepared scratch folder. Its own files are written as usual.
        layer_name: The subfolder for the changes. Processes with the same name see each other's.
    """
    unprotected = [str(folder) for folder in (scratch, *_find_download_caches())]
    shared_memory = json.loads((scratch / _SHARED_MEMORY_FILE).read_text())
    layer = FileLayer(str(scratch / layer_name), unprotected, shared_memory)
    trace_this_process(CallRedirector(layer))


def remove_left_segments(scratch: Path) -> None:
    """Free the shared memory of all layers' scripts, which end without their own cleanup."""
    for segments in scratch.glob(f"*/{SEGMENT_LIST}"):
        for name in segments.read_text().splitlines():
            Path(SHARED_MEMORY, name).unlink(missing_ok=True)


def _find_download_caches() -> list[Path]:
    """Return the caches of Hugging Face and torch.hub, which each launch would else fill anew."""

    def choose(variable: str, default: Path) -> Path:
        return Path(os.path.expanduser(os.environ.get(variable) or default))

    cache = choose("XDG_CACHE_HOME", Path("~/.cache"))
    hugging_face = choose("HF_HOME", cache / "huggingface")
    folders = [
        choose("HF_HUB_CACHE", hugging_face / "hub"),
        choose("HF_DATASETS_CACHE", hugging_face / "datasets"),
        choose("TORCH_HOME", cache / "torch") / "hub",
    ]
    return [folder for folder in folders if _is_only_a_cache(folder)]


def _is_only_a_cache(folder: Path) -> bool:
    """Return False for a folder that may hold the user's files too, such as /scratch/NAME."""
    words = re.findall("[a-z]+", f"{folder.parent.name}/{folder.name}".lower())
    has_name_of_cache = not _CACHE_WORDS.isdisjoint(words)
    holds_project = Path.cwd().is_relative_to(folder.resolve())
    return has_name_of_cache and os.path.isdir(folder) and not holds_project


if __name__ == "__main__":
    protect_files(Path(sys.argv[1]), "probe")
    Path(sys.argv[2]).touch()
