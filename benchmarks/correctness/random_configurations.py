"""Checks on random valid configurations that a stopped and resumed run equals an unbroken one.

    python -m benchmarks.correctness.random_configurations [--count 300] [--seed 0]
        [--only NUMBER] [--beside 2] [--out FILE.json]

Each trial combines data, a model (a third with batch normalization), an optimizer, a schedule, a
batch policy, an exchange, [[sync]] rules, regularizers and evaluations, on 1 to 4 ranks, which are
threads on nodes of 1 or 2. It is trained once without interruption, then again with a stop at a
random step and a resume. Parameters, buffers, samples, learning rates, evaluations and all other
logged metrics except times and bytes must be bitwise identical. Timing-dependent trials (goodput,
auto, rules that are asynchronous or count seconds) must only finish, with finite losses. A run that
is rejected before its first step is changed as the error message says, and must then train.

Configurations that fail validation are sampled again. Equal seeds give equal trials.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import json
import math
import multiprocessing
import random
import re
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from benchmarks.machine import describe_machine
from hpctrain.config.loader import load_config_from_dict
from hpctrain.control import stop_request
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.threads import RankError, run_threads

MODULE = "benchmarks.correctness.random_configurations"
Tree = dict[str, Any]
TIMEOUT_S = 600.0
"""A trial that takes longer counts as failed."""

SAM, NOISE = {"kind": "sam"}, {"kind": "noise", "variance": 0.01}
SAM_AVERAGE, WASSERSTEIN = SAM | {"form": "average"}, {"kind": "wasserstein", "strength": 0.1}
REGULARIZERS = [[SAM], [SAM_AVERAGE], [{"kind": "spectral"}], [WASSERSTEIN], [NOISE], [SAM, NOISE]]

TIMING_FIELDS = re.compile(
    r"time_s|attempt|.*_s$|bytes_sent_.*|samples_per_s|measure_share|measure_every|retry_share"
)
"""Matches the metrics fields that depend on timing or on the attempt."""


def samples(task: str, n: int) -> Dataset[Any]:
    """Return n samples: "classes" or "numbers" map (8,) to a class or 2 values, "tokens" 6 to 6."""
    rng = torch.Generator().manual_seed(5)
    if task == "tokens":
        tokens = torch.randint(0, 9, (n, 7), generator=rng)
        targets = tokens[:, 1:].clone()
        targets[torch.rand(n, 6, generator=rng) < 0.4] = -100  # rows may have none that counts
        return TensorDataset(tokens[:, :-1], targets)
    inputs = torch.randn(n, 8, generator=rng)
    outputs = inputs @ torch.randn(8, 3, generator=rng)
    return TensorDataset(inputs, outputs.argmax(1) if task == "classes" else outputs[:, :2])


class Net(nn.Module):
    """A small model with features that are hard to distribute: norms, dropout, unused layers."""

    def __init__(self, spec: Spec, norm: str, dropout: float, spare: str) -> None:
        super().__init__()
        width, self.tokens = 12, spec.task == "language"
        self.first = nn.Embedding(9, width) if self.tokens else nn.Linear(8, width)
        norms = {"batch": nn.BatchNorm1d, "layer": nn.LayerNorm, "none": nn.Identity}
        self.norm, self.batch = norms[norm](width), norm == "batch"
        self.hidden, self.drop = nn.Linear(width, width), nn.Dropout(dropout)
        self.last = nn.Linear(width, spec.n_outputs)
        self.spare = nn.Linear(width, width) if spare != "none" else None
        self.used = spare == "sometimes"

    def forward(self, x: Tensor) -> Tensor:
        h = self.first(x)
        transpose = self.batch and self.tokens
        h = self.norm(h.transpose(1, 2)).transpose(1, 2) if transpose else self.norm(h)
        h = h + torch.tanh(self.hidden(self.drop(h)))
        if self.used and self.spare is not None and self.training and torch.rand(()) < 0.4:
            h = h + self.spare(h)
        logits: Tensor = self.last(h)
        return logits


def net(spec: Spec, **args: Any) -> nn.Module:
    """Build the model of a random configuration."""
    return Net(spec, **args)


def span(outputs: Tensor, targets: Tensor) -> dict[str, float]:
    """Compute custom evaluation metrics: the range of the outputs and the number of targets."""
    return {"span": float(outputs.max() - outputs.min()), "count": float(len(targets))}


class RandomTrial:
    """A randomly sampled run configuration, with its world size and the step at which it stops."""

    def __init__(self, seed: int, number: int) -> None:
        self.rng = random.Random(f"{seed} {number}")
        self.redrawn = 0
        while True:
            self.ranks = self.rng.choice([1, 2, 2, 3, 4, 4])
            self.per_node = self.rng.choice([1, 2])
            self.tree = self._sample_config()
            try:
                self.loaded = load_config_from_dict(deepcopy(self.tree))
                break
            except ConfigError:
                self.redrawn += 1
        # Replicas learn of a stop request at least 16 steps later.
        self.stop_at = self.rng.randint(1, 30 if "sync" in self.tree else 12)

    @property
    def is_timing_dependent(self) -> bool:
        """True if the run's behaviour depends on how long its steps take."""
        tree = self.tree
        return (
            tree["batch"].get("kind") == "goodput"
            or tree["exchange"]["kind"] == "auto"
            or any(r.get("asynchronous") or r.get("unit") for r in tree.get("sync", []))
            or any(r["kind"] == "downpour" for r in tree.get("sync", []))
        )

    def summarize_choices(self) -> dict[str, str]:
        """Return the sampled kind of each configuration section."""
        tree = self.tree
        return {
            "ranks": str(self.ranks),
            "data": f"{tree['data']['args']['task']}, {tree['data'].get('partition', 'iid')}",
            "norm": tree["model"]["args"]["norm"],
            "optimiser": tree["optimiser"]["kind"]
            + (" sharded" if tree["optimiser"].get("sharded") else ""),
            "lr": f"{tree['lr']['kind']}, {tree['lr']['schedule']}",
            "batch": tree["batch"]["kind"],
            "exchange": tree["exchange"]["kind"]
            + (" gradient" if tree["exchange"].get("gives") == "gradient" else ""),
            "sync": " + ".join(rule["kind"] for rule in tree.get("sync", [])) or "none",
            "regulariser": " + ".join(r["kind"] for r in tree.get("regulariser", [])) or "none",
        }

    def _pick_keys(self, share: float, **keys: Any) -> Tree:
        """Include each key with probability `share`, with a random value from its list."""
        pick = self.rng.choice
        return {k: pick(v) for k, v in keys.items() if self.rng.random() < share}

    def _sample_config(self) -> Tree:
        pick, chance = self.rng.choice, self.rng.random
        task = pick(["classes", "numbers", "tokens"])
        data: Tree = {
            "kind": f"{MODULE}:samples",
            "args": {"task": task, "n": self.rng.randint(60, 150)},
            "ignore_index": -100 if task == "tokens" else None,
            "n_outputs": {"tokens": 9, "classes": 3}.get(task),
            "prefetch": pick([0, 1]),
        }
        if chance() < 0.3:
            data |= pick([{"partition": "shard"}, {"partition": "dirichlet", "alpha": 0.8}])
        tree: Tree = {
            "seed": self.rng.randrange(1000),
            "data": {key: value for key, value in data.items() if value is not None},
            "model": {
                "kind": f"{MODULE}:net",
                "args": {
                    "norm": pick(["batch", "layer", "none"]),
                    "dropout": pick([0.0, 0.2]),
                    "spare": pick(["none", "none", "never", "sometimes"]),
                },
            },
            "optimiser": self._sample_optimizer(),
            "batch": self._sample_batch(),
            "exchange": self._sample_exchange(),
            "evaluate": self._pick_keys(
                0.5, every_steps=[3, 7, 10], batch=[1, 5, 40], patience=[2, 4]
            )
            | {"keep_best": pick(["", "loss", "-span"]), "metrics": f"{MODULE}:span"}
            | {"replicas": pick(["never", "end", "always"])},
            "train": pick([{"epochs": 2}, {"epochs": 2.3}, {"steps": 27}, {"samples": 311}])
            | self._pick_keys(0.3, dtype=["float64"], average=[0.9], recompute=[True]),
            "checkpoint": self._pick_keys(0.3, every_steps=[4, 9]),
            "record": {"every_steps": 1, "progress": "none"},
        }
        tree["lr"] = self._sample_lr()
        if tree["exchange"].get("gives") == "update":
            tree["optimiser"] = self._sample_sgd() | self._pick_keys(0.3, clip_norm=[0.5])
        if tree["exchange"].get("scope", "world") != "world" or tree["exchange"]["kind"] == "none":
            tree["sync"] = [self._sample_sync_rule() for _ in range(pick([1, 1, 1, 2]))]
            tree["train"] = pick([{"epochs": 9}, {"steps": 75}])
            tree["train"] |= self._pick_keys(0.3, dtype=["float64"], recompute=[True])
        if chance() < 0.3:
            tree["regulariser"] = deepcopy(pick(REGULARIZERS))
        return tree

    def _sample_optimizer(self) -> Tree:
        names = ["Adam", "RMSprop", "Adagrad", "Adadelta", "NAdam", "RAdam", "Adamax", "ASGD"]
        torch_kinds = [f"torch.optim:{name}" for name in names]
        kind = self.rng.choice(["sgd"] * 8 + ["adamw"] * 4 + torch_kinds)
        config: Tree = {"kind": kind} | self._pick_keys(0.3, clip_norm=[0.5])
        if ":" in kind:
            return config | {"args": self._pick_keys(0.5, weight_decay=[0.01])}
        config |= self._pick_keys(0.6, weight_decay=[0.01, 0.1])
        config |= self._pick_keys(0.2, sharded=[True])
        config |= self._sample_sgd() if kind == "sgd" else {}
        return config | self._pick_keys(0.15, half_life_batch=[16])

    def _sample_sgd(self) -> Tree:
        config: Tree = {"kind": "sgd"}
        config |= self._pick_keys(0.7, momentum=[0.9, 0.5], weight_decay=[0.01])
        return config | (self._pick_keys(0.3, nesterov=[True]) if config.get("momentum") else {})

    def _sample_lr(self) -> Tree:
        schedule = self.rng.choice(["constant", "cosine", "onecycle", "wsd", "step"])
        kind = self.rng.choice(["none", "none", "linear", "sqrt", "adascale", "stich"])
        base = self.rng.choice([0.003, 0.02])
        config: Tree = {"kind": kind, "schedule": schedule, "base": base}
        config |= {"milestones": [0.5, 1.2]} if schedule == "step" else {}
        config |= {"reference_batch": 16} if kind != "none" else {}
        config |= {"critical_batch": 40} if kind == "stich" else {}
        return config | self._pick_keys(0.3, warmup_epochs=[0.4])

    def _sample_batch(self) -> Tree:
        others = ["normtest", "cosine", "divebatch", "goodput"]
        kind = self.rng.choice(["fixed"] * 5 + ["adabatch"] * 2 + others)
        config: Tree = {"kind": kind, "batch_global": self.rng.randint(4, 24)}
        # Noise is measured less often where that takes long, and decisions follow it.
        config |= {"measure": "on"} | self._pick_keys(0.3, micro_batch=[1, 2, 3, 5])
        if kind != "fixed":
            config |= {"batch_max": 40} | self._pick_keys(0.3, batch_min=[4])
        config |= {"every_epochs": 0.7, "factor": 1.5} if kind == "adabatch" else {}
        config |= {"resize_every": 1, "delta": 0.3} if kind == "divebatch" else {}
        return config | ({"check_every": 4} if kind not in ("fixed", "adabatch") else {})

    def _sample_exchange(self) -> Tree:
        pick = self.rng.choice
        others = ["powersgd", "quantise", "delayed", "auto"]
        kind = pick(["dense"] * 4 + ["topk"] * 5 + ["none"] * 8 + others)
        config: Tree = {"kind": kind}
        if kind in ("topk", "auto"):
            config |= {"dense_below": pick([0, 100]), "density": pick([0.05, 0.2])}
            config |= {"gives": pick(["update", "gradient"])}
            config |= self._pick_keys(0.3, warmup_steps=[6], masking=[False], hierarchy=[False])
            config |= self._pick_keys(
                0.3, algorithm=["gather", "owner", "exclusive"], index=["uint32"]
            )
            config |= self._pick_keys(0.3, values=["float32", "bfloat16", "sign"], xi_every=[5])
        config |= {"start_step": pick([0, 5])} if kind == "powersgd" else {}
        config |= pick([{"chunk": 32}, {"scheme": "qsgd", "bits": 4}]) if kind == "quantise" else {}
        config |= {"delay": pick([1, 2])} if kind == "delayed" else {}
        if kind != "none":
            config |= self._pick_keys(0.2, scope=["node"])
        return config

    def _sample_sync_rule(self) -> Tree:
        others = ["elastic", "gossip", "fedaware", "qsparse", "downpour"]
        kind = self.rng.choice(["average"] * 3 + ["leader"] * 2 + others)
        config: Tree = {"kind": kind, "every": self.rng.choice([1, 3, 5])}
        config |= self._pick_keys(0.2, momentum=["mix", "reset"], buffers=["own"], scope=["node"])
        if kind == "average":
            config |= self._pick_keys(0.3, pull=[0.5], weights=["inverse_gradient_norm"])
            config |= self._pick_keys(0.3, outer=[{"kind": "slowmo"}, {"kind": "nesterov"}])
            config |= self._pick_keys(0.1, unit=["total_steps"], adapt=["diversity"])
        if kind == "leader":
            config |= self._pick_keys(0.3, score=["probe"], drip=[0.01], pull_follows_lr=[True])
            config |= {"probe_samples": 9} if config.get("score") else {}
        if kind in ("leader", "elastic"):
            config |= self._pick_keys(0.2, asynchronous=[True])
        if kind == "gossip":
            config |= self._pick_keys(
                0.5, graph=["ring", "full"], order=["after"], measure_every=[3]
            )
        if kind == "qsparse":
            config |= {"density": 0.2}
        return config


def train_trial(
    draw: RandomTrial, tree: Tree, out: Path, stop_at: int = 0
) -> tuple[bool, list[dict[str, Tensor]]]:
    """Start or resume a run; return its completion and each rank's parameters and buffers."""
    loaded = load_config_from_dict(deepcopy(tree))

    def body(comm: Any) -> tuple[bool, dict[str, Tensor]]:
        polls = 0

        def poll(*_: object) -> int:
            nonlocal polls
            polls += 1
            return stop_request.STOP_FILE if polls == stop_at else stop_request.NONE

        options = TrainCommandOptions(out=out, resume="auto")
        with build_or_resume_trainer(loaded, ProcessGroupInfo(comm), options) as trainer:
            with mock.patch.object(trainer.ctx.run_manager.stop, "poll_stop_reason", poll):
                complete = trainer.train() is None
            trainer.ctx.logger.close()
            state = {n: p.tensor.clone() for n, p in trainer.ctx.flat.state().tensors.items()}
        return complete, state

    nodes = [rank // draw.per_node for rank in range(draw.ranks)]
    results = run_threads(draw.ranks, body, node_of=nodes, only_waits=True)
    return results[0][0], [state for _, state in results]


def read_metrics(run: Path) -> list[tuple[str, int, str]]:
    """Return (kind, step, other fields) of each step and evaluation row, without timing fields."""
    rows = []
    path = run / "metrics.jsonl"
    for text in path.read_text().splitlines() if path.exists() else ():
        line = json.loads(text)
        if line["kind"] in ("step", "eval"):
            rest = {k: v for k, v in line.items() if not TIMING_FIELDS.fullmatch(k)}
            rows.append((line["kind"], line["step"], json.dumps(rest, sort_keys=True)))
    return rows


def diff_metrics(reference: Path, resumed: Path) -> list[str]:
    """Describe the first row in which the metrics of two runs differ; [] if they are equal."""
    first, second = read_metrics(reference), read_metrics(resumed)
    steps, others = ([line[:2] for line in lines] for lines in (first, second))
    if steps != others:
        extra = [row for row in steps if row not in others]
        lacking = [row for row in others if row not in steps]
        return [f"lines that only the undisturbed run has: {extra}, only the other: {lacking}"]
    for row, other in zip(first, second, strict=True):
        if row != other:
            a, b = json.loads(row[2]), json.loads(other[2])
            return [f"{row[0]} {row[1]}: {k} {a[k]} != {b[k]}" for k in a if a[k] != b[k]]
    return []


def apply_remedy(tree: Tree, refusal: str) -> Tree | None:
    """Return the configuration changed as its error message suggests; None if that is unknown."""
    changed = deepcopy(tree)
    pattern = r"batch\.(batch_global|batch_min|micro_batch) = .*?set it to (\d+) or more"
    if match := re.search(pattern, refusal):
        changed["batch"][match[1]] = int(match[2])
        changed["batch"]["batch_global"] = max(changed["batch"]["batch_global"], int(match[2]))
    elif re.search(r'data\.partition .*(set data\.partition =|use .* or) "iid"', refusal):
        changed["data"].pop("alpha", None)
        changed["data"]["partition"] = "iid"
    elif match := re.search(r'set (batch\.measure|train\.dtype) = "(\w+)"', refusal):
        section, _, key = match[1].partition(".")
        changed[section][key] = match[2]
        if 'another lr.kind than "adascale"' in refusal and changed["lr"]["kind"] == "adascale":
            changed["lr"]["kind"] = "linear"
    elif "widen the last one's scope" in refusal or "Use a wider scope" in refusal:
        changed["sync"][-1]["scope"] = "world"
    else:
        return None
    return changed


def check_resume(draw: RandomTrial, folder: Path) -> dict[str, Any]:
    """Train a configuration with and without an interruption, and return the verdict."""
    tree = draw.tree
    for refusals in range(4):
        try:
            complete, reference = train_trial(draw, tree, folder / f"whole-{refusals}")
            break
        except RankError as error:
            cause = error.__cause__
            begun = any(map(read_metrics, folder.glob("whole-*")))
            if begun or not isinstance(cause, ConfigError):
                raise
            changed = apply_remedy(tree, str(cause))
            if changed is None or changed == tree:
                return {"found": "refused without a remedy that works", "said": str(cause)}
            tree = changed
    else:
        return {"found": "refused again and again"}
    after = {"refusals": refusals} if refusals else {}
    losses = [json.loads(rest)["loss"] for *_, rest in read_metrics(folder / f"whole-{refusals}")]
    if not complete or not all(math.isfinite(loss or 0.0) for loss in losses):
        return after | {"found": "no finite end"}
    first, resumed = train_trial(draw, tree, folder / "parts", draw.stop_at)
    if not first:
        complete, resumed = train_trial(draw, tree, folder / "parts")
    if not complete:
        return after | {"found": "not complete after a stop"}
    if draw.is_timing_dependent:
        return after | {"found": "ended"}
    for rank, (a, b) in enumerate(zip(reference, resumed, strict=True)):
        unequal = [n for n in a if not torch.equal(a[n].nan_to_num(7.7), b[n].nan_to_num(7.7))]
        if unequal:
            return after | {"found": "other parameters", "said": f"rank {rank}: {unequal}"}
    if diffs := diff_metrics(folder / f"whole-{refusals}", folder / "parts"):
        return after | {"found": "another record", "said": "; ".join(diffs)[:2000]}
    return after | {"found": "equal" if not first else "equal, over before the stop"}


def run_trial(seed: int, number: int, pipe: Any) -> None:
    """Run one trial with its output silenced, and send the result through a pipe."""
    torch.set_num_threads(1)
    began_s = time.monotonic()
    draw = RandomTrial(seed, number)
    with (
        tempfile.TemporaryDirectory(prefix="configuration.") as name,
        (Path(name) / "said").open("w") as log,
        contextlib.redirect_stdout(log),
        contextlib.redirect_stderr(log),
    ):
        try:
            result = check_resume(draw, Path(name))
        except Exception as error:
            root = error.__cause__ or error
            where = "".join(traceback.format_exception(root)[-3:])
            result = {"found": f"error: {type(root).__name__}", "said": where[-3000:]}
    seconds = round(time.monotonic() - began_s, 2)
    good = result["found"].startswith(("equal", "ended"))
    summary: Tree = {"number": number, "good": good, "redrawn": draw.redrawn, "seconds": seconds}
    details: Tree = {} if good else {"tree": draw.tree, "stop_at": draw.stop_at}
    pipe.send(summary | {"kinds": draw.summarize_choices()} | result | details)


def run_trial_in_fork(seed: int, number: int) -> dict[str, Any]:
    """Run one trial in a fork of this process, with a timeout, and return its result."""
    context = multiprocessing.get_context("fork")
    reader, writer = context.Pipe(duplex=False)
    child = context.Process(target=run_trial, args=(seed, number, writer))
    child.start()
    writer.close()
    result: dict[str, Any] = {"number": number, "good": False, "found": "no answer", "kinds": {}}
    try:
        if reader.poll(TIMEOUT_S):
            result = reader.recv()
    except EOFError:
        result["found"] = "the process died"
    if child.is_alive():
        child.join(5.0)
        child.kill()
    return result


def format_summary(results: list[dict[str, Any]]) -> str:
    """Format the number of trials by verdict and by sampled configuration kind."""
    verdicts = collections.Counter(result["found"] for result in results)
    refused = sum(bool(result.get("refusals")) for result in results)
    lines = [f"{len(results)} configurations", ""]
    lines += [f"{count:5}  {verdict}" for verdict, count in verdicts.most_common()]
    lines += [f"{refused:5}  of them refused at first, and then trained as the refusal said", ""]
    for name in results[0]["kinds"]:
        kinds = collections.Counter(result["kinds"].get(name) for result in results)
        lines.append(f"{name:12} " + ", ".join(f"{kind} {n}" for kind, n in kinds.most_common(14)))
    return "\n".join(lines)


def main() -> None:
    """Run the trials, print a summary, and optionally write the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=300)
    parser.add_argument("--first", type=int, default=0, help="number of the first draw")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--beside", type=int, default=2, help="how many at a time")
    parser.add_argument("--only", type=int, help="this draw alone; its configuration is shown")
    parser.add_argument("--out", type=Path, help="JSON file for the results")
    args = parser.parse_args()
    if args.only is not None:
        print(json.dumps(RandomTrial(args.seed, args.only).tree, indent=1))
        print(json.dumps(run_trial_in_fork(args.seed, args.only), indent=1))
        return
    results = []
    with ThreadPoolExecutor(args.beside) as pool:
        numbers = range(args.first, args.first + args.count)
        for result in pool.map(lambda number: run_trial_in_fork(args.seed, number), numbers):
            results.append(result)
            if not result["good"]:
                message = f"{result['found']}: {result.get('said', '')}"
                print(f"draw {result['number']}: {message}", flush=True)
    print(format_summary(results))
    if args.out:
        record = {"machine": describe_machine(), "seed": args.seed, "results": results}
        args.out.write_text(json.dumps(record, indent=1) + "\n")
    sys.exit(any(not result["good"] for result in results))


if __name__ == "__main__":
    main()
