"""Compares the example scripts on several ranks with the same scripts without hpctrain.

    tools/launch 3 -- python -m benchmarks.correctness.example_scripts

For each script in docs/examples/own, it prints the number of lines added for hpctrain and the
relative distance between the final weights, in float64 and float32.
"""

from __future__ import annotations

import os
import re
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn

import hpctrain
from hpctrain.transport import mpi
from hpctrain.transport.communicator import Communicator

SCRIPTS = sorted((Path(__file__).resolve().parents[2] / "docs" / "examples" / "own").glob("*.py"))


def strip_hpctrain_lines(text: str) -> str:
    """Return the single-process version of a script, which keeps only hpctrain's data order."""
    text = re.sub(r"loader = hpctrain.share\(loader\).*\n", "loader = SHARE(loader)\n", text)
    text = re.sub(r".*  # \+.*\n", "", text)
    return re.sub(r"in \S+:  # was: (.*)\n", r"in \1:\n", text)


def count_changed_lines(text: str) -> tuple[int, int]:
    """Return the number of lines added or changed: for training, and with checkpoint and resume."""
    marked = re.findall(r"  # (\+|was:)(.*)\n", text)
    saving = [kind for kind, rest in marked if kind == "was:" or "saves" in rest]
    return len(marked) - len(saving), len(marked)


def run_script(text: str, name: str, dtype: torch.dtype, alone: Communicator) -> Tensor:
    """Execute a script and return the parameters of all its models as one float64 vector."""
    before = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    scope: dict[str, Any] = {"__name__": "__main__", "SHARE": partial(hpctrain.share, comm=alone)}
    try:
        exec(compile(text, name, "exec"), scope)
    finally:
        torch.set_default_dtype(before)
    for sync in scope["sync"] if isinstance(scope.get("sync"), tuple) else [scope.get("sync")]:
        if hasattr(sync, "join"):
            sync.join()
    models = {id(obj): obj for obj in scope.values() if isinstance(obj, nn.Module)}.values()
    return torch.cat([p.detach().flatten().double() for obj in models for p in obj.parameters()])


def relative_weight_distance(script: Path, dtype: torch.dtype) -> float:
    """Return the relative distance between distributed and single-process weights. Collective."""
    text, world = script.read_text(), mpi.start()
    alone_comm = world.split(world.rank)
    assert alone_comm is not None
    with TemporaryDirectory() as tmp, mock.patch.dict(os.environ, HPCTRAIN_OUT=f"{tmp}/run"):
        distributed = run_script(text, str(script), dtype, alone_comm)
    single = run_script(strip_hpctrain_lines(text), str(script), dtype, alone_comm)
    return float((distributed - single).norm() / single.norm())


def main() -> None:
    """Print each script's changed lines and weight distances."""
    for script in SCRIPTS:
        distances = [relative_weight_distance(script, t) for t in (torch.float64, torch.float32)]
        if hpctrain.rank() == 0:
            to_train, to_save = count_changed_lines(script.read_text())
            texts = " ".join(f"{value:8.1e}" for value in distances)
            print(f"{script.stem:10} ranks {hpctrain.size()}  lines {to_train} {to_save}  {texts}")
            sys.stdout.flush()


if __name__ == "__main__":
    main()
