"""Run hpctrain with its ranks as threads of one process, with the same arithmetic as under MPI.

    python -m benchmarks.convergence.peers.threads CONFIG --out FOLDER --ranks 4 [--per-node 2]

One rank computes at a time, so a run uses one core. With fewer cores than ranks that is faster than
processes that wait for each other.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from hpctrain.config.loader import load_config
from hpctrain.errors import EXIT_COMPLETE, EXIT_STOPPED, NonFinite
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("config")
    parser.add_argument("--out", type=Path, required=True, help="the run folder")
    parser.add_argument("--ranks", type=int, required=True)
    parser.add_argument("--per-node", type=int, default=1, help="ranks on each emulated node")
    args = parser.parse_args()
    loaded, options = load_config(args.config), TrainCommandOptions(out=args.out)
    try:
        outcomes = run_threads(
            args.ranks,
            lambda comm: run_training(ProcessGroupInfo(comm), loaded, options),
            node_of=[rank // args.per_node for rank in range(args.ranks)],
            only_waits=True,
        )
    except RankError as error:
        if not isinstance(error.__cause__, NonFinite):
            raise
        print(error.__cause__, file=sys.stderr)
        return NonFinite.exit_code
    return EXIT_COMPLETE if outcomes[0].complete else EXIT_STOPPED


if __name__ == "__main__":
    sys.exit(main())
