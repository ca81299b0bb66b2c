"""Checks hpctrain's methods in public scripts: the loss, the bytes on the links, and the resume.

    python -m benchmarks.correctness.public_scripts.methods --sources FOLDER [SCRIPT[:METHOD] ...]

It needs what `__main__.py` needs. Each script of `methods.toml` trains with each method on four
virtual nodes, once uninterrupted, and once stopped by SIGUSR1 and resumed.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.correctness.public_scripts.__main__ import HERE, Script, ScriptRun, compare_updates
from hpctrain.config.toml_read import parse_toml
from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.resume_warnings import read_resume_warnings
from tests.cluster.cluster import Cluster
from tests.warm_start import fork_servers, warm_environment

NODES = 4
PERIOD = 4
"""A number of updates that holds whole rounds of every method."""
PAUSE_S = 0.5
"""The pause after each update before a stop, which replicas agree on only every few seconds."""
PRELOADED = (
    "accelerate",
    "datasets",
    "lightning",
    "transformers.models.llama.modeling_llama",
    "transformers.models.auto.tokenization_auto",
    "transformers.trainer",
)
"""Libraries whose import takes longer than a short training, so a fork server imports them once."""


@dataclass(frozen=True)
class Method:
    """The arguments of a method, and the bytes that its formula gives for all links together."""

    imports: str
    arguments: str
    bytes_per_parameter_and_update: float
    stop_at: int = 5
    """The update after which the stop is requested."""


METHODS = {
    "int4": Method(
        "from hpctrain.exchange import Dense",
        "exchange=Dense(wire_dtype='int4')",
        2 * (NODES - 1) * 4 / 8,
    ),
    "sparse": Method(
        "from hpctrain.sync import Qsparse",
        "sync=[Qsparse(every=4, density=1 / 64, chunk=4096, mean_over='senders', "
        "residual_decay=0.95, clip_to_median=True)]",
        4 * NODES * (NODES - 1) / 64 / 4,
    ),
    "leaders": Method(
        "from hpctrain.sync import Leader",
        "sync=[Leader(every=2, scope='group'), Leader(every=4)], groups='nodes:2'",
        NODES // 2 * 4 / 2 + (NODES - 1) * 4 / 4,
    ),
    "batch": Method(
        "from hpctrain.batch import NormTest",
        "batch=NormTest(batch_global=32, batch_max=64, measure='on', check_every=4)",
        2 * (NODES - 1) * 4,
        stop_at=13,  # the batch size has grown by then
    ),
}


def script_with_method(entry: dict[str, Any], name: str) -> Script:
    """Return the script of an entry of `methods.toml`, with the lines for one method."""
    entry, method = dict(entry), METHODS[name]
    batch_lines = entry.pop("batch_lines", {})
    lines = {
        where: line.replace("IMPORTS", method.imports).replace("METHOD", method.arguments)
        for where, line in entry.pop("lines").items()
    }
    return Script(**entry, lines=(batch_lines if name == "batch" else {}) | lines)


def bytes_per_update(received_by_node: list[list[int]]) -> float:
    """Return the bytes of all links per update, over whole periods without the start and the end.

    Args:
        received_by_node: The counter of each node's link after each update.
    """
    last = (len(received_by_node[0]) - 1) // PERIOD * PERIOD
    return sum(node[last - 1] - node[PERIOD - 1] for node in received_by_node) / (last - PERIOD)


def launch(cluster: Cluster, servers: Path, training: ScriptRun, stop_at: int = 0) -> None:
    """Run a training on all nodes, to its end or to a stop that is requested at that update."""
    variables = training.environment | {"STOP_AT": str(stop_at), "LINK": "eth0"}
    variables["PAUSE_S"] = str(PAUSE_S if stop_at else 0.0)
    variables |= warm_environment(servers, PRELOADED)
    # With the same cache and any hash seed, all trainings share one server on each node.
    cache = str(servers.parent / "cache")
    variables |= {"HF_HOME": cache, "HF_HUB_OFFLINE": "1", "PYTHONHASHSEED": "random"}
    command = ["env", *(f"{name}={value}" for name, value in variables.items())]
    command += ["hpctrain", "run", "--ddp", "--out=run", "--", sys.executable, *training.command]
    with (training.folder / "log").open("a") as log:
        mpirun = cluster.mpirun(command, NODES, per_node=1)
        code = cluster.start(mpirun, cwd=training.folder, stdout=log, stderr=log).wait(600)
    if code != (EXIT_STOPPED if stop_at else 0):
        log_end = (training.folder / "log").read_text(errors="replace")[-4000:]
        raise RuntimeError(f"ended with {code}\n{log_end}")


def describe_progress(run: Path) -> str:
    """Return the first and the last logged loss, and the batch size if it has changed."""
    rows = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    steps = [row for row in rows if row["kind"] == "step"]
    losses = [row["loss"] for row in steps if row.get("loss") is not None]
    text = f"loss {losses[0]:.2f} to {losses[-1]:.2f}"
    if (plan := run / "batch_plan.jsonl").exists() and "passes" in steps[-1]:
        first = json.loads(plan.read_text().splitlines()[0])
        text += f", batch {first['batch_global']} to {steps[-1]['batch_global']}"
    return text


def check_method(
    cluster: Cluster, servers: Path, script: Script, method: Method, sources: Path, folder: Path
) -> str:
    """Train uninterrupted and with a stop, and return what was measured."""
    whole, stopped = (ScriptRun(script, sources, folder / n, 0.0) for n in ("whole", "stopped"))
    launch(cluster, servers, whole)
    launch(cluster, servers, stopped, method.stop_at)
    launch(cluster, servers, stopped)
    links = [(whole.updates / f"{rank}.link").read_text().splitlines() for rank in range(NODES)]
    n_parameters = int(links[0][0].split()[1])
    measured = bytes_per_update([[int(line.split()[0]) for line in link] for link in links])
    formula = method.bytes_per_parameter_and_update * n_parameters
    parts = [
        f"{n_parameters:,} parameters",
        describe_progress(whole.folder / "run"),
        f"{measured / 1e3:,.0f} kB per update, formula {formula / 1e3:,.0f}",
        f"ratio {measured / formula:.3f}",
        compare_updates(whole, stopped, NODES),
        *(f"warning: {text}" for _, text in read_resume_warnings(stopped.folder / "run")),
    ]
    return "; ".join(parts)


def main() -> None:
    """Check the scripts and methods named on the command line, or all of them."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sources", type=Path, required=True, help="folder with the clones")
    parser.add_argument("names", nargs="*", metavar="SCRIPT[:METHOD]")
    args = parser.parse_args()
    from benchmarks.correctness.public_scripts import materials  # which needs packages

    table = parse_toml((HERE / "methods.toml").read_text(), "methods.toml")
    cases = [
        (name, method)
        for name in table
        for method in METHODS
        if method != "batch" or "batch_lines" in table[name]
        if not args.names or {name, f"{name}:{method}"} & set(args.names)
    ]
    with tempfile.TemporaryDirectory(prefix="public.") as work:
        materials.write_materials(Path(work, "materials"))
        cluster = Cluster.up(NODES, "none", shared=[Path(work)], measure=False)
        with cluster, fork_servers(Path(work)) as servers:
            for name, method in cases:
                script = script_with_method(table[name], method)
                folder = Path(work, f"{name}-{method}")
                try:
                    result = check_method(
                        cluster, servers, script, METHODS[method], args.sources, folder
                    )
                except RuntimeError as error:
                    result = f"FAILED: {error}"
                print(f"{name}:{method}: {result}", flush=True)


if __name__ == "__main__":
    main()
