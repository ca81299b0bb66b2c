"""Sixteen loops after public scripts, through each door into a loop of one's own.

    python -m benchmarks.correctness.sixteen_loops [--loops mnist vae ...] [--doors dense ...] [--ranks 1 2 3]

Ranks are threads. Each loop of `benchmarks/loops` runs on each number of ranks as a whole, and once
more in two parts: it is stopped in the middle and started again. A cell of the table is good where
all ranks end with equal weights, the parts have the losses of the whole and end with its bits, and
the run folder has a record and no warning. For `dense` it says how far the weights are from those
of one process without hpctrain: the largest difference over the largest value of a tensor, in
float64 and without noise. What a door cannot do it refuses: its words stand below the table.
"""

from __future__ import annotations

import argparse
import inspect
import json
import re
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import hpctrain
from benchmarks.correctness.loops import images, others, text
from hpctrain.errors import EXIT_STOPPED, UsageError
from hpctrain.exchange.topk import Topk
from hpctrain.runs.resume_warnings import read_warnings
from hpctrain.sync.average import Average
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads

Loop = Callable[[Any, float], list[nn.Module]]
LOOPS: list[Loop] = [
    images.mnist,
    images.vae,
    images.forward_forward,
    images.siamese,
    text.word_language_model,
    others.time_sequence_prediction,
    others.actor_critic,
    others.gcn,
    text.nanogpt,
    images.unet,
    images.diffusion,
    text.padded_gpt2,
    text.lora,
    text.mixture_of_experts,
    others.maml,
    images.swa,
]


def dense(model: nn.Module, optimizer: Any = None, *, comm: Communicator, **options: Any) -> Any:
    return hpctrain.attach(model, optimizer, comm=comm, **options)


def topk(model: nn.Module, optimizer: Any = None, *, comm: Communicator, **options: Any) -> Any:
    exchange = Topk(gives="gradient", density=0.1, dense_below=0, hierarchy=False)
    return hpctrain.attach(model, optimizer, exchange, comm, **options)


def reconcile(model: nn.Module, optimizer: Any = None, *, comm: Communicator, **_: Any) -> Any:
    """Replicas have losses and batch normalisation of their own: no option is about them."""
    return hpctrain.reconcile(model, optimizer, Average(every=3), comm=comm)


DOORS = {"dense": dense, "topk": topk, "reconcile": reconcile}
ASKED_AFTER = {"dense": 17, "topk": 17, "reconcile": 2}
"""So many losses; replicas hear of a request up to 32 steps later."""


class OneProcess:
    """What `hpctrain` is to a loop that runs without: it has the order of the data alone."""

    def __init__(self, comm: Communicator) -> None:
        self.share = partial(hpctrain.share, comm=comm)

    rank, size = staticmethod(lambda: 0), staticmethod(lambda: 1)
    epochs = steps = staticmethod(range)
    mean = sum = staticmethod(lambda value: value)

    def attach(self, *_: Any, **__: Any) -> OneProcess:
        return self

    def backward(self, loss: Tensor, samples: int) -> None:
        loss.backward()

    def track(self, **_: Any) -> None: ...

    def record(self, **_: Any) -> None: ...


class Ranks:
    """What it is on several ranks, with one of the doors behind `attach`.

    Args:
        comm: The ranks.
        door: Its name.
        out: The run folder.
        stops: Whether the loop is asked to stop in the middle.
    """

    def __init__(self, comm: Communicator, door: str, out: Path, *, stops: bool) -> None:
        self.share = partial(hpctrain.share, comm=comm)
        self.rank, self.size = (lambda: comm.rank), (lambda: comm.size)
        self._comm, self._door, self._out = comm, DOORS[door], out
        self._stops_after = ASKED_AFTER[door] if stops else -1
        self.syncs: list[Any] = []
        self.losses: list[float] = []

    def attach(self, model: nn.Module, optimizer: Any = None, **options: Any) -> Any:
        sync = self._door(model, optimizer, comm=self._comm, **options)
        sync.track = partial(sync.track, out=self._out, every=1000)
        sync.record = partial(self._record, sync, sync.record)
        self.syncs.append(sync)
        return sync

    def _record(self, sync: Any, record: Callable[..., None], **values: Any) -> None:
        record(**values)
        if "loss" in values:
            self.losses.append(values["loss"].item())
            if len(self.losses) == self._stops_after:
                sync._script.tracking._keeper.stop._stop_file_seen = True


Trained = list[Tensor]


def trained(models: list[nn.Module]) -> Trained:
    """Copies of all that training changes."""
    found = [tensor for one in models for tensor in (*one.parameters(), *one.buffers())]
    return [tensor.detach().clone() for tensor in found]


def run(
    loop: Loop, door: str, ranks: int, out: Path, *, noise: float = 1.0, stops: bool = False
) -> list[tuple[list[float], Trained]]:
    """Of every rank its losses and what it trained, which is nothing where it was stopped."""
    here: list[tuple[list[float], Trained]] = [([], [])] * ranks

    def rank_program(comm: Communicator) -> None:
        script = Ranks(comm, door, out, stops=stops)
        here[comm.rank] = script.losses, []
        models = loop(script, noise)
        for sync in script.syncs:
            sync.join()
        here[comm.rank][1].extend(trained(models))

    try:
        run_threads(ranks, rank_program, only_waits=True)
    except RankError as error:
        cause = error.__cause__
        assert cause is not None
        if not isinstance(cause, SystemExit) or cause.code != EXIT_STOPPED:
            raise cause from None
    return here


def distance(loop: Loop, ranks: int, folder: Path) -> float:
    """Of the weights from those of one process."""
    with in_dtype(torch.float64):
        ((_, found), *_) = run(loop, "dense", ranks, folder / "quiet", noise=0.0)
        (alone,) = run_threads(1, lambda comm: trained(loop(OneProcess(comm), 0.0)))
    return max(
        float((one - other).abs().max() / other.abs().max().clamp(min=1e-30))
        for one, other in zip(found, alone, strict=True)
    )


def faults(loop: Loop, door: str, ranks: int, folder: Path) -> list[str]:
    """What is wrong where the loop runs as a whole, and stopped and started again.

    Raises:
        UsageError: the door refuses it.
    """
    whole = run(loop, door, ranks, folder / "whole")
    first = run(loop, door, ranks, folder / "parts", stops=True)
    rest = run(loop, door, ranks, folder / "parts")
    found = []
    if not all(equal(weights, whole[0][1]) for _, weights in whole):
        found.append("ranks differ")
    if any(weights for _, weights in first):
        found.append("not stopped")
    for (losses, weights), (before, _), (after, again) in zip(whole, first, rest, strict=True):
        if before + after != losses or not equal(again, weights):
            found.append("goes on otherwise")
            break
    record = (folder / "whole" / "metrics.jsonl").read_text().splitlines()
    if not any(line["kind"] == "step" and line["loss"] for line in map(json.loads, record)):
        found.append("no record")
    found += [f"warning: {text}" for _, text in read_warnings(folder / "parts")]
    return found


def equal(one: Trained, other: Trained) -> bool:
    return len(one) == len(other) > 0 and all(map(torch.equal, one, other))


@contextmanager
def in_dtype(dtype: torch.dtype) -> Iterator[None]:
    before = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    try:
        yield
    finally:
        torch.set_default_dtype(before)


def lines(loop: Loop) -> int:
    """Of the loop, those with hpctrain in them."""
    return len(re.findall(r"^.*\b(?:hpctrain\.|syncs?\b).*$", inspect.getsource(loop), re.M))


def cell(loop: Loop, door: str, ranks: int, refusals: dict[str, str]) -> str:
    """One of the table, for people."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        try:
            found = faults(loop, door, ranks, folder)
        except UsageError as error:
            refusals[f"{loop.__name__}, {door}"] = str(error)
            return "refused"
        if found:
            return ", ".join(found)
        return f"{distance(loop, ranks, folder):.0e}" if door == "dense" else "good"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--loops", nargs="+", default=[loop.__name__ for loop in LOOPS])
    parser.add_argument("--doors", nargs="+", default=list(DOORS), choices=list(DOORS))
    parser.add_argument("--ranks", nargs="+", type=int, default=[1, 2, 3])
    args = parser.parse_args()
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    columns = [(door, ranks) for door in args.doors for ranks in args.ranks]
    print("| loop | lines |", " | ".join(f"{door} {ranks}" for door, ranks in columns), "|")
    print("|---" * (2 + len(columns)) + "|")
    refusals: dict[str, str] = {}
    for loop in LOOPS:
        if loop.__name__ in args.loops:
            print(f"| {loop.__name__} | {lines(loop)} |", end="", flush=True)
            for door, ranks in columns:
                print(f" {cell(loop, door, ranks, refusals)} |", end="", flush=True)
            print()
    for where, words in refusals.items():
        print(f"\n{where}: {words}")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
