"""How far scripts on several ranks end from the same scripts without hpctrain.

    tools/launch 3 -- python -m benchmarks.correctness.example_scripts

Prints for each script in docs/examples/own its lines for hpctrain, and the distance of the weights
over their length, in float64 and float32.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn

import hpctrain
from hpctrain.transport import mpi
from hpctrain.transport.communicator import Communicator

SCRIPTS = sorted((Path(__file__).resolve().parents[2] / "docs" / "examples" / "own").glob("*.py"))


def plain(text: str) -> str:
    """The script in one process; of hpctrain it has the order of the data alone."""
    text = re.sub(r"loader = hpctrain.share\(loader\).*\n", "loader = SHARE(loader)\n", text)
    text = re.sub(r".*  # \+.*\n", "", text)
    return re.sub(r"in \S+:  # was: (.*)\n", r"in \1:\n", text)


def lines(text: str) -> tuple[int, int]:
    """Lines added or changed: to train, and with saving and going on."""
    marked = re.findall(r"  # (\+|was:)(.*)\n", text)
    saving = [kind for kind, rest in marked if kind == "was:" or "saves" in rest]
    return len(marked) - len(saving), len(marked)


def weights(text: str, name: str, dtype: torch.dtype, alone: Communicator) -> Tensor:
    """Run a script; the parameters of all its models."""
    before = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    found: dict[str, Any] = {"__name__": "__main__", "SHARE": partial(hpctrain.share, comm=alone)}
    try:
        exec(compile(text, name, "exec"), found)
    finally:
        torch.set_default_dtype(before)
    for sync in found.get("sync", ()) if isinstance(found.get("sync"), tuple) else ():
        sync.join()
    if hasattr(found.get("sync"), "join"):
        found["sync"].join()
    models = {id(one): one for one in found.values() if isinstance(one, nn.Module)}.values()
    return torch.cat([p.detach().flatten().double() for one in models for p in one.parameters()])


def distance(script: Path, dtype: torch.dtype) -> float:
    """Collective. Of the weights on these ranks from those of one process, relative."""
    text, world = script.read_text(), mpi.start()
    alone_comm = world.split(world.rank)
    assert alone_comm is not None
    with tempfile.TemporaryDirectory() as folder:
        out = {"HPCTRAIN_OUT": f"{folder}/run"}
        with mock.patch.dict(os.environ, out):
            together = weights(text, str(script), dtype, alone_comm)
    alone = weights(plain(text), str(script), dtype, alone_comm)
    return float((together - alone).norm() / alone.norm())


def main() -> None:
    """Print the table."""
    for script in SCRIPTS:
        found = [distance(script, dtype) for dtype in (torch.float64, torch.float32)]
        if hpctrain.rank() == 0:
            to_train, to_save = lines(script.read_text())
            texts = " ".join(f"{value:8.1e}" for value in found)
            print(f"{script.stem:10} ranks {hpctrain.size()}  lines {to_train} {to_save}  {texts}")
            sys.stdout.flush()


if __name__ == "__main__":
    main()
