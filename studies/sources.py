"""Four of the papers that hpctrain's methods come from: what they say, tried on Fashion-MNIST.

    python -m studies.sources [sparsified divebatch local leader] [--seeds 0 1 2]
                              [--out studies/results/sources.json]

    sparsified   Alistarh et al. 2018, arXiv 1809.10505: the largest entries, with error feedback
    divebatch    Chen, Wang, Sundaram 2025, arXiv 2509.16173: a batch that follows the diversity
    local        Haddadpour, Mahdavi 2019, arXiv 1910.14425: local steps on unlike data
    leader       Teng et al. 2019, arXiv 1905.10395: Leader SGD beside EASGD

An MLP of 784-64-10, or a linear model where that is said, trained by SGD without momentum. All
systems of a study have the same seeds, the same number of samples, and one learning rate that was
not tuned for any of them. Ranks are threads of one process, each on a node of its own. Accuracy and
loss are those on the held-out set, of the replicas' average where there are several. Two trainings
run at a time; all of it takes 13 minutes on two cores.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.figures import create_panels, read_results
from benchmarks.machine import describe_machine
from hpctrain.config.loader import LoadedConfig, load_config_from_dict
from hpctrain.runs.metrics.jsonl import read_jsonl
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

if TYPE_CHECKING:
    from matplotlib.figure import Figure

Tree = dict[str, Any]
LINEAR: Tree = {"model": {"kind": "logistic"}}


def topk(density: float, **extra: Any) -> Tree:
    return {"exchange": {"kind": "topk", "density": density, "dense_below": 0} | extra}


def local_sgd(every: int, kind: str, partition: str = "iid", **extra: Any) -> Tree:
    """Return the configuration of replicas that synchronize every `every` steps."""
    data = {"partition": partition} | ({"alpha": 0.1} if partition == "dirichlet" else {})
    rule = {"kind": kind, "every": every} | extra
    return {"exchange": {"kind": "none"}, "sync": [rule], "data": data}


def batches(**policy: Any) -> Tree:
    return {"batch": {"batch_max": 4096} | policy} if "kind" in policy else {"batch": policy}


SPARSE = {
    "dense": {},
    "10 %": topk(0.1),
    "1 %": topk(0.01),
    "0.1 %": topk(0.001),
    "1 %, no feedback": topk(0.01, feedback=False, values="float32"),
    "0.1 %, no feedback": topk(0.001, feedback=False, values="float32"),
}
STUDIES: dict[str, tuple[int, Tree, dict[str, Tree]]] = {
    "sparsified": (
        4,
        {"lr": {"base": 0.1}, "batch": {"batch_global": 128}, "train": {"steps": 480}},
        SPARSE | {f"linear, {name}": LINEAR | tree for name, tree in SPARSE.items()},
    ),
    "divebatch": (
        1,
        {"lr": {"base": 0.05, "kind": "none"}, "train": {"epochs": 9.0}},
        {
            "batch 128": batches(batch_global=128),
            "batch 1024": batches(batch_global=1024),
            "AdaBatch": batches(kind="adabatch", batch_global=128, every_epochs=3.0),
            "DiveBatch": batches(kind="divebatch", batch_global=128, resize_every=3),
            "DiveBatch, lr with it": batches(
                kind="divebatch", batch_global=128, resize_every=3, rescale_lr=True
            ),
        },
    ),
    "local": (
        8,
        {"lr": {"base": 0.05}, "batch": {"batch_global": 256}, "train": {"steps": 384}},
        {
            f"{name}, every {every}": local_sgd(every, "average", partition)
            for name, partition in (("like", "iid"), ("unlike", "dirichlet"))
            for every in (1, 4, 16, 64)
        },
    ),
    "leader": (
        4,
        {"lr": {"base": 0.1}, "batch": {"batch_global": 128}, "train": {"steps": 480}},
        {"synchronous": {}}
        | {
            f"{name}, every {every}": local_sgd(every, kind, **extra)
            for every in (4, 64)
            for name, kind, extra in (
                ("Leader SGD", "leader", {"pull": 0.1}),
                ("Leader SGD, pull 0.5", "leader", {"pull": 0.5}),
                ("EASGD", "elastic", {}),
                ("averaging", "average", {}),
            )
        },
    ),
}
"""Ranks, what all systems share, and the systems."""


EVALUATED = {"sparsified": 40, "divebatch": 100, "local": 32, "leader": 40}
"""Steps from one evaluation to the next."""


def configuration(study: str, system: str, seed: int) -> LoadedConfig:
    """Return the configuration of one training."""
    _, shared, systems = STUDIES[study]
    overrides = systems[system]
    tree = {"model": {"kind": "mlp", "widths": [64]}} | shared | overrides
    data = {"kind": "idx", "folder": "fashion-mnist", "prefetch": 0}
    return load_config_from_dict(
        tree
        | {
            "seed": seed,
            "data": data | overrides.get("data", {}),
            "train": tree["train"] | {"threads": 1, "device": "cpu"},
            "evaluate": {"every_epochs": 0.0, "every_steps": EVALUATED[study]},
            "record": {"every_steps": 50, "progress": "none"},
            "checkpoint": {"at_end": False},
        }
    )


def train(study: str, system: str, seed: int) -> Tree:
    """Run one training and return its results."""
    ranks, loaded = STUDIES[study][0], configuration(study, system, seed)
    with tempfile.TemporaryDirectory() as name:
        options = TrainCommandOptions(out=Path(name) / "run")
        run_threads(
            ranks,
            lambda comm: run_training(ProcessGroupInfo(comm), loaded, options),
            node_of=range(ranks),
            only_waits=True,
        )
        lines = list(read_jsonl(Path(name) / "run" / "metrics.jsonl"))
    evaluations = [line for line in lines if line["kind"] == "eval"]
    steps = [line for line in lines if line["kind"] == "step"]
    curve = [[line[key] for key in ("step", "loss", "accuracy")] for line in evaluations]
    return {
        "study": study,
        "system": system,
        "seed": seed,
        "curve": curve,
        "steps": steps[-1]["step"],
        "bytes": statistics.mean(line["bytes_sent_inter"] or 0 for line in steps) / ranks,
    }


def table(runs: list[Tree]) -> list[Tree]:
    """A row for each system: means over seeds, with half their range."""
    rows = []
    for system in dict.fromkeys(run["system"] for run in runs):
        rows_of_system = [run for run in runs if run["system"] == system]
        ends = [100 * run["curve"][-1][2] for run in rows_of_system]
        losses = [run["curve"][-1][1] for run in rows_of_system]
        rows.append(
            {
                "system": system,
                "accuracy": round(statistics.mean(ends), 1),
                "spread": round((max(ends) - min(ends)) / 2, 1),
                "loss": round(statistics.mean(losses), 3),
                "steps": round(statistics.mean(run["steps"] for run in rows_of_system)),
                "kilobytes": round(
                    statistics.mean(run["bytes"] for run in rows_of_system) / 1e3, 1
                ),
            }
        )
    return rows


def draw(study: str, results: Path) -> Figure:
    """Accuracy against steps, the mean over seeds; half of the systems in each panel."""
    runs = [run for run in read_results(results / "sources.json")["runs"] if run["study"] == study]
    systems = list(dict.fromkeys(run["system"] for run in runs))
    halves = [systems] if len(systems) < 6 else [systems[: -(-len(systems) // 2)], []]
    if len(halves) > 1:
        halves[1] = systems[len(halves[0]) :]
    size = (4.6 * len(halves), 3.2)
    figure, panels = create_panels(1, len(halves), size, TITLES[study], sharey=True)
    for panel, names in zip(panels, halves, strict=True):
        for system in names:
            curves = [run["curve"] for run in runs if run["system"] == system]
            points = [list(map(statistics.mean, zip(*p, strict=True))) for p in zip(*curves)]  # noqa: B905
            panel.plot(
                [p[0] for p in points], [100 * p[2] for p in points], label=legend_label(system)
            )
        panel.set_xlabel("step")
        panel.legend(frameon=False, fontsize=7, loc="lower right")
    panels[0].set_ylabel("validation accuracy (%)")
    panels[0].set_ylim(LOWEST[study], 90)
    return figure


def legend_label(system: str) -> str:
    """Return the legend's text for a system's key in the stored results."""
    for key, text in (
        ("unlike,", "non-IID,"),
        ("like,", "IID,"),
        ("no feedback", "no error feedback"),
        ("lr with it", "scaled learning rate"),
        ("batch 1", "batch size 1"),
        ("Leader SGD, every", "Leader SGD, pull 0.1, every"),
        ("every", "period"),
    ):
        system = system.replace(key, text)
    return system


LOWEST = {"sparsified": 40, "divebatch": 74, "local": 45, "leader": 68}
"""Accuracy at the bottom of the figure."""
TITLES = {
    "sparsified": "Top-k sparsification by density: MLP (left) and linear model (right)",
    "divebatch": "DiveBatch, AdaBatch and fixed batch sizes",
    "local": "Local SGD on IID data (left) and non-IID data (right)",
    "leader": "Leader SGD, EASGD and model averaging, every 4 steps (left) and 64 steps (right)",
}
draw_sparsified = partial(draw, "sparsified")
draw_divebatch = partial(draw, "divebatch")
draw_local = partial(draw, "local")
draw_leader = partial(draw, "leader")


def main() -> None:
    """Run the trainings that are asked for, and keep the others' results."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("studies", nargs="*", metavar="STUDY", help=", ".join(STUDIES))
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    requested = args.studies or list(STUDIES)
    cases = [
        (s, system, seed) for s in requested for system, seed in product(STUDIES[s][2], args.seeds)
    ]
    for case in cases:  # a slip in the last one must not cost the time of the others
        configuration(*case)
    with ProcessPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        runs = list(pool.map(train, *zip(*cases, strict=True)))
    for study in requested:
        for row in table([run for run in runs if run["study"] == study]):
            print(study, json.dumps(row), flush=True)
    if args.out:
        old = read_results(args.out)["runs"] if args.out.exists() else []
        runs = [run for run in old if run["study"] not in requested] + runs
        args.out.write_text(json.dumps({"machine": describe_machine(), "runs": runs}) + "\n")


if __name__ == "__main__":
    main()
