"""Baseline: Horovod's own DistributedOptimizer, with its defaults and those of the MPI library."""

from __future__ import annotations

from functools import partial

import horovod.torch as hvd

from benchmarks.convergence.peers.workload import Workload, make_parser


def main() -> None:
    parser = make_parser()
    parser.add_argument("--float16", action="store_true", help="send 16-bit gradients")
    args = parser.parse_args()

    hvd.init()
    work = Workload(args, hvd.rank(), hvd.size())
    model = work.model
    hvd.broadcast_parameters(dict(model.named_parameters()), root_rank=0)
    compression = hvd.Compression.fp16 if args.float16 else hvd.Compression.none
    optimizer = hvd.DistributedOptimizer(
        work.build_optimizer(), model.named_parameters(), compression
    )
    hvd.barrier()  # no step waits for the start-up of another rank

    for inputs, targets in work.steps():
        optimizer.zero_grad()
        work.loss(model, inputs, targets).backward()
        optimizer.synchronize()
        with optimizer.skip_synchronize():
            work.update(optimizer)
    work.write_result(partial(hvd.allreduce, op=hvd.Sum))


if __name__ == "__main__":
    main()
