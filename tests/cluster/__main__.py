"""A virtual cluster from the command line: up, run, on, bytes, kill, start, down."""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

from tests.cluster import mpi_environments
from tests.cluster.cluster import Cluster, ClusterError
from tests.cluster.plan import HEAD, OWN_NAMES
from tests.cluster.slurm import Slurm

EXAMPLES = """examples, as root and with the environment active:
  python -m tests.cluster up --nodes 4 --rate 1gbit
  python -m tests.cluster --name tree up --switches 2 --uplink 100mbit
  python -m tests.cluster run -n 4 --per-node 1 -- python -m hpctrain doctor
  python -m tests.cluster on node2 -- cat /proc/net/dev
  python -m tests.cluster bytes
  python -m tests.cluster down
"""


def parse(argv: list[str]) -> argparse.Namespace:
    """Parse the arguments. Everything after the first -- is the command, and is left unchanged."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.cluster",
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--name", default="default", help="which cluster, where there are several")
    commands = parser.add_subparsers(dest="command", required=True)
    up = commands.add_parser("up", help="start nodes and measure their links")
    up.add_argument("--nodes", type=int, default=4)
    up.add_argument("--rate", default="1gbit", help="1gbit, 100mbit, ...; none: not limited")
    up.add_argument("--switches", type=int, default=1, help="with as many nodes on each")
    up.add_argument("--uplink", default="none", help="rate between switches, as --rate")
    up.add_argument("--data-rate", default="", help="of a second network, eth1; as --rate")
    up.add_argument("--own-name", choices=OWN_NAMES, default="address",
                    help="what a node's own name leads to in its hosts file")  # fmt: skip
    up.add_argument("--mpi", choices=mpi_environments.NAMES, help="default: the MPI on PATH")
    up.add_argument("--share", type=Path, action="append", default=[], metavar="FOLDER",
                    help="a folder below /tmp that all nodes see; may be repeated")  # fmt: skip
    up.add_argument("--slurm", action="store_true", help="slurmctld on the head, slurmd on nodes")
    run = commands.add_parser("run", help="start ranks with mpirun")
    run.add_argument("-n", type=int, required=True, help="ranks")
    run.add_argument("--per-node", type=int, help="ranks on each node; default: spread evenly")
    on = commands.add_parser("on", help="run a command on one node (node1, ..., head)")
    on.add_argument("node")
    for subparser in (run, on):
        subparser.add_argument("words", nargs="*", metavar="-- COMMAND")
    commands.add_parser("bytes", help="what crossed each node's link so far")
    for name, text in (("kill", "a node loses its power"), ("start", "a killed node comes back")):
        commands.add_parser(name, help=text).add_argument("node")
    commands.add_parser("down", help="end everything and remove the cluster's folder")
    cut = argv.index("--") if "--" in argv else len(argv)
    args = parser.parse_args(argv[:cut])
    if args.command in ("run", "on"):
        args.words += argv[cut + 1 :]
        if not args.words:
            parser.error(f"{args.command}: give the command after --")
    return args


def main() -> int:
    args = parse(sys.argv[1:])
    try:
        return _run_subcommand(args)
    except (ClusterError, ValueError) as error:
        print(f"tests.cluster: {error}", file=sys.stderr)
        return 1


def _run_subcommand(args: argparse.Namespace) -> int:
    folder = Path("/tmp", f"cluster-{args.name}")
    cluster = Cluster.find(folder)
    if args.command == "up":
        if cluster:
            raise ClusterError(f"{args.name} is up already: end it with `down` first")
        Cluster.sweep(folder)
        cluster = Cluster.up(
            args.nodes,
            args.rate,
            switches=args.switches,
            uplink=args.uplink,
            data_rate=args.data_rate,
            own_name=args.own_name,
            mpi=args.mpi or "",
            folder=folder,
            shared=args.share,
            lasting=True,
        )
        for link in cluster.links:
            print(link)
        if args.slurm:
            Slurm(cluster).__enter__()
            print("SLURM is up: python -m tests.cluster on head -- sinfo")
        print(f"{args.nodes} nodes are up; state in {folder}")
        return 0
    if not cluster:
        Cluster.sweep(folder)
        if args.command == "down":
            print(f"no cluster {args.name} is up")
            return 0
        raise ClusterError(f"no cluster {args.name} is up: python -m tests.cluster up")
    if args.command == "down":
        cluster.down()
    elif args.command == "bytes":
        for node, (sent, received) in cluster.link_bytes().items():
            print(f"{node}  sent {sent:>15,}  received {received:>15,}")
    elif args.command == "kill":
        cluster.kill_node(args.node)
    elif args.command == "start":
        cluster.start_node(args.node)
    else:
        argv, node = args.words, HEAD
        if args.command == "run":
            argv = cluster.mpirun(argv, args.n, args.per_node)
        else:
            node = args.node
        return _wait(cluster.start(argv, node=node, cwd=Path.cwd()))
    return 0


def _wait(process: subprocess.Popen[str]) -> int:
    code = process.wait()
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
