"""Tests sixteen custom training loops, modelled on public scripts, with three sync modes.

    python -m benchmarks.correctness.sixteen_loops [--loops mnist vae ...] [--modes dense ...]
        [--ranks 1 2 3]

Ranks are threads. Each loop of `loops/` runs at each world size without interruption, and again
with a stop in the middle and a resume. A cell of the table is good if all ranks end with equal
weights, the resumed run has the same losses and bitwise identical weights, and the run folder has
metrics and no warning. For `dense`, the cell shows the distance from the weights of one process
without hpctrain: the largest difference relative to a tensor's largest value, in float64 and
without noise. If a mode rejects a loop, the message is printed below the table.
"""

from __future__ import annotations

import argparse
import inspect
import json
import re
import tempfile
import warnings
from array import array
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
from hpctrain.runs.resume_warnings import read_resume_warnings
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


def attach_dense(model: nn.Module, optimizer: Any, *, comm: Communicator, **options: Any) -> Any:
    return hpctrain.attach(model, optimizer, comm=comm, **options)


def attach_topk(model: nn.Module, optimizer: Any, *, comm: Communicator, **options: Any) -> Any:
    exchange = Topk(gives="gradient", density=0.1, dense_below=0, hierarchy=False)
    return hpctrain.attach(model, optimizer, exchange, comm, **options)


def reconcile_average(model: nn.Module, optimizer: Any, *, comm: Communicator, **_: Any) -> Any:
    """Use periodic model averaging, ignoring the options: loss and batch norm are per replica."""
    return hpctrain.reconcile(model, optimizer, Average(every=3), comm=comm)


MODES = {"dense": attach_dense, "topk": attach_topk, "reconcile": reconcile_average}
STOP_AFTER = {"dense": 17, "topk": 17, "reconcile": 2}
"""Number of losses after which a stop is requested; replicas react up to 32 steps later."""


class SingleProcessStub:
    """A stand-in for the `hpctrain` module in one process, which keeps only the data order."""

    def __init__(self, comm: Communicator) -> None:
        self.share = partial(hpctrain.share, comm=comm)

    rank, size = staticmethod(lambda: 0), staticmethod(lambda: 1)
    epochs = steps = staticmethod(range)
    mean = sum = staticmethod(lambda value: value)

    def attach(self, *_: Any, **__: Any) -> SingleProcessStub:
        return self

    def backward(self, loss: Tensor, samples: int) -> None:
        loss.backward()

    def track(self, **_: Any) -> None: ...

    def record(self, **_: Any) -> None: ...


class MultiRankApi:
    """A stand-in for the `hpctrain` module on one of several ranks, with a selectable sync mode.

    Args:
        comm: The ranks.
        mode: The key in `MODES` that `attach` uses.
        out: The run folder.
        stops: Request a stop in the middle of the loop.
    """

    def __init__(self, comm: Communicator, mode: str, out: Path, *, stops: bool) -> None:
        self.share = partial(hpctrain.share, comm=comm)
        self.rank, self.size = (lambda: comm.rank), (lambda: comm.size)
        self._comm, self._attach, self._out = comm, MODES[mode], out
        self._stops_after = STOP_AFTER[mode] if stops else -1
        self.syncs: list[Any] = []
        self.losses = array("d")  # a resume would restore a list

    def attach(self, model: nn.Module, optimizer: Any = None, **options: Any) -> Any:
        sync = self._attach(model, optimizer, comm=self._comm, **options)
        sync.track = partial(sync.track, out=self._out, every=1000)
        sync.record = partial(self._record, sync, sync.record)
        self.syncs.append(sync)
        return sync

    def _record(self, sync: Any, record: Callable[..., None], **values: Any) -> None:
        record(**values)
        if "loss" in values:
            self.losses.append(values["loss"].item())
            if len(self.losses) == self._stops_after:
                sync._context.resume_manager._run_manager.stop._stop_file_seen = True


Weights = list[Tensor]


def clone_weights(models: list[nn.Module]) -> Weights:
    """Return copies of all parameters and buffers of the models."""
    return [t.detach().clone() for model in models for t in (*model.parameters(), *model.buffers())]


def run_loop(
    loop: Loop, mode: str, ranks: int, out: Path, *, noise: float = 1.0, stops: bool = False
) -> list[tuple[Any, Weights]]:
    """Run a loop on threads; return each rank's losses and weights (no weights if it stopped)."""
    results: list[tuple[Any, Weights]] = [([], [])] * ranks

    def rank_program(comm: Communicator) -> None:
        script = MultiRankApi(comm, mode, out, stops=stops)
        results[comm.rank] = script.losses, []
        models = loop(script, noise)
        for sync in script.syncs:
            sync.join()
        results[comm.rank][1].extend(clone_weights(models))

    try:
        run_threads(ranks, rank_program, only_waits=True)
    except RankError as error:
        cause = error.__cause__
        assert cause is not None
        if not isinstance(cause, SystemExit) or cause.code != EXIT_STOPPED:
            raise cause from None
    return results


def weight_distance(loop: Loop, ranks: int, folder: Path) -> float:
    """Return the largest relative difference between distributed and single-process weights."""
    with default_dtype(torch.float64):
        ((_, actual), *_) = run_loop(loop, "dense", ranks, folder / "quiet", noise=0.0)
        (expected,) = run_threads(1, lambda comm: clone_weights(loop(SingleProcessStub(comm), 0.0)))
    return max(
        float((a - b).abs().max() / b.abs().max().clamp(min=1e-30))
        for a, b in zip(actual, expected, strict=True)
    )


def find_faults(loop: Loop, mode: str, ranks: int, folder: Path) -> list[str]:
    """Run a loop with and without a stop and resume, and return the problems found.

    Raises:
        UsageError: The sync mode rejects the loop.
    """
    reference = run_loop(loop, mode, ranks, folder / "whole")
    first = run_loop(loop, mode, ranks, folder / "parts", stops=True)
    rest = run_loop(loop, mode, ranks, folder / "parts")
    problems = []
    if not all(weights_equal(weights, reference[0][1]) for _, weights in reference):
        problems.append("ranks differ")
    if any(weights for _, weights in first):
        problems.append("not stopped")
    for (losses, weights), (before, _), (after, again) in zip(reference, first, rest, strict=True):
        if before + after != losses or not weights_equal(again, weights):
            problems.append("resumed run differs")
            break
    rows = (folder / "whole" / "metrics.jsonl").read_text().splitlines()
    if not any(line["kind"] == "step" and line["loss"] for line in map(json.loads, rows)):
        problems.append("no metrics")
    problems += [f"warning: {text}" for _, text in read_resume_warnings(folder / "parts")]
    return problems


def weights_equal(first: Weights, second: Weights) -> bool:
    return len(first) == len(second) > 0 and all(map(torch.equal, first, second))


@contextmanager
def default_dtype(dtype: torch.dtype) -> Iterator[None]:
    before = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    try:
        yield
    finally:
        torch.set_default_dtype(before)


def count_hpctrain_lines(loop: Loop) -> int:
    """Return the number of lines in a loop's source that use hpctrain."""
    return len(re.findall(r"^.*\b(?:hpctrain\.|syncs?\b).*$", inspect.getsource(loop), re.M))


def format_cell(loop: Loop, mode: str, ranks: int, refusals: dict[str, str]) -> str:
    """Test one loop with one sync mode and world size, and return the text of its table cell."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        try:
            problems = find_faults(loop, mode, ranks, folder)
        except UsageError as error:
            refusals[f"{loop.__name__}, {mode}"] = str(error)
            return "refused"
        if problems:
            return ", ".join(problems)
        return f"{weight_distance(loop, ranks, folder):.0e}" if mode == "dense" else "good"


def main() -> None:
    """Print the table of results for all loops, sync modes and world sizes."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--loops", nargs="+", default=[loop.__name__ for loop in LOOPS])
    parser.add_argument("--modes", nargs="+", default=list(MODES), choices=list(MODES))
    parser.add_argument("--ranks", nargs="+", type=int, default=[1, 2, 3])
    args = parser.parse_args()
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    columns = [(mode, ranks) for mode in args.modes for ranks in args.ranks]
    print("| loop | lines |", " | ".join(f"{mode} {ranks}" for mode, ranks in columns), "|")
    print("|---" * (2 + len(columns)) + "|")
    refusals: dict[str, str] = {}
    for loop in LOOPS:
        if loop.__name__ in args.loops:
            print(f"| {loop.__name__} | {count_hpctrain_lines(loop)} |", end="", flush=True)
            for mode, ranks in columns:
                print(f" {format_cell(loop, mode, ranks, refusals)} |", end="", flush=True)
            print()
    for case, message in refusals.items():
        print(f"\n{case}: {message}")


if __name__ == "__main__":
    main()
