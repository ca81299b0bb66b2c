"""Measures the bytes that each [[sync]] method sends between nodes, and compares with formulas.

    python -m benchmarks.speed.sync_bytes [--nodes 4] [--per-node 1] [--out FILE.json]

The kernel's link counters of all nodes are read around two trainings that differ only in their
number of synchronization rounds, so start-up, evaluation and shutdown cancel. The difference is
divided by the number of rounds. The allowance above the formula is 8 % for packet headers and 64 kB
for leader elections and control messages. It needs root (tests/cluster) and Fashion-MNIST.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, train_command, write_results
from hpctrain.builders.models import build_module
from hpctrain.config.loader import load_config_from_dict
from hpctrain.config.toml_write import config_to_toml
from hpctrain.data.spec import Spec
from hpctrain.models import Cnn

if TYPE_CHECKING:
    from tests.cluster.cluster import Cluster

EVERY = 4
SYNC_ROUNDS = (2, 10)
DENSITY = 0.1
"""The density of qsparse, whose elements take 4 bytes each, like those of a dense vector."""
HEADERS, CONTROL_BYTES = 1.08, 64_000
MODEL = Cnn(channels=[32, 64], hidden=1000)
NONE = {"kind": "none"}
NODES = {"kind": "dense", "dense_backend": "mpi", "scope": "node"}


@dataclass(frozen=True)
class SyncCase:
    """A synchronization method, and the formula for its traffic on n nodes of r ranks."""

    rules: tuple[dict[str, Any], ...]
    vectors: Callable[[int, int], float]
    """Maps (n, r) to the total number of parameter vectors sent between nodes per round."""
    exchange: dict[str, Any]


def broadcast_volume(n: int, r: int) -> float:
    """Return the vectors that a broadcast along a chain of n nodes sends."""
    return n - 1


def allreduce_volume(n: int, r: int) -> float:
    """Return the vectors that a ring all-reduce over n nodes sends."""
    return 2 * (n - 1)


def make_case(kind: str, vectors: Callable[[int, int], float], **keys: Any) -> SyncCase:
    return SyncCase(({"kind": kind, "every": EVERY} | keys,), vectors, NONE)


CASES = {
    "leader": make_case("leader", broadcast_volume),
    "leader in nodes, then of all": SyncCase(
        ({"kind": "leader", "scope": "node", "every": 1}, {"kind": "leader", "every": EVERY}),
        broadcast_volume,
        NONE,
    ),
    "leader of nodes that are replicas": SyncCase(
        ({"kind": "leader", "every": EVERY},), broadcast_volume, NODES
    ),
    "average": make_case("average", allreduce_volume),
    "average, SlowMo": make_case("average", allreduce_volume, outer={"kind": "slowmo"}),
    "average, DiLoCo": make_case("average", allreduce_volume, outer={"kind": "nesterov"}),
    "average, GRAWA": make_case("average", allreduce_volume, weights="inverse_gradient_norm"),
    "elastic": make_case("elastic", allreduce_volume),
    "gossip, ring": make_case(
        "gossip", lambda n, r: 2 * n if n * r > 2 else 2, graph="ring", measure_every=0
    ),
    "qsparse": make_case("qsparse", lambda n, r: n * (n * r - 1) * DENSITY, density=DENSITY),
    "fedaware": make_case("fedaware", lambda n, r: (n - 1) * r + n * (n * r - 1) / (n * r)),
}


def measure_training_bytes(
    case: SyncCase, rounds: int, cluster: Cluster, folder: Path, per_node: int
) -> int:
    """Run one training, and return the bytes that all nodes sent during it."""
    ranks = cluster.plan.nodes * per_node
    tree = {
        "data": {"kind": "idx", "folder": "fashion-mnist", "limit_test": 100},
        "model": MODEL.model_dump(),
        "lr": {"base": 0.02},
        "batch": {"batch_global": 4 * ranks},
        "exchange": case.exchange,
        "sync": list(case.rules),
        "train": {"steps": EVERY * rounds, "threads": 1},
        "evaluate": {"every_epochs": 0.0, "replicas": "never"},
        "checkpoint": {"at_end": False},
        "record": {"progress": "none"},
    }
    with tempfile.TemporaryDirectory(dir=folder) as name:
        config = Path(name) / "bytes.toml"
        config.write_text(config_to_toml(load_config_from_dict(tree).run))
        argv = train_command(config, f"{name}/run")
        before = total_bytes_sent(cluster)
        command = cluster.mpirun(argv, ranks, per_node)
        with open(Path(name) / "log", "w+") as log:
            extra = {"PYTHONPATH": ".", "OMP_NUM_THREADS": "1"}
            process = cluster.start(command, extra=extra, stdout=log, stderr=log)
            if process.wait():
                log.seek(0)
                raise RuntimeError(log.read()[-4000:])
        return total_bytes_sent(cluster) - before


def total_bytes_sent(cluster: Cluster) -> int:
    """Return the bytes that all nodes have sent so far."""
    return sum(out for out, _ in cluster.link_bytes().values())


def main() -> None:
    """Measure all methods, print them next to their formulas, and write the results."""
    from tests.cluster.cluster import Cluster

    parser = make_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--per-node", type=int, default=1)
    args = parser.parse_args()
    parameters = build_module(
        MODEL, Spec("classification", (1, 28, 28), "float32", 10)
    ).parameters()
    vector_bytes = 4 * sum(parameter.numel() for parameter in parameters)
    results: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        with Cluster.up(args.nodes, "1gbit", shared=(folder,)) as cluster:
            for title, case in CASES.items():
                few, many = (
                    measure_training_bytes(case, number, cluster, folder, args.per_node)
                    for number in SYNC_ROUNDS
                )
                per_round = (many - few) / (SYNC_ROUNDS[1] - SYNC_ROUNDS[0])
                formula = case.vectors(args.nodes, args.per_node) * vector_bytes
                allowed = HEADERS * formula + CONTROL_BYTES
                results[title] = {
                    "formula_bytes": formula,
                    "link_bytes": per_round,
                    "allowed_bytes": allowed,
                }
                print(
                    f"{title:34} {per_round / 1e6:8.3f} MB/round, formula {formula / 1e6:8.3f}: "
                    f"{per_round / formula:.3f} ({'within' if per_round <= allowed else 'OVER'})",
                    flush=True,
                )
    record = {
        "nodes": args.nodes,
        "per_node": args.per_node,
        "vector_bytes": vector_bytes,
        "every": EVERY,
        "meetings": SYNC_ROUNDS,
        "rules": results,
        "machine": describe_machine(),
    }
    write_results(args.out, record)


if __name__ == "__main__":
    main()
