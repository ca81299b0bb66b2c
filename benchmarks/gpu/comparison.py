"""What the checks share: NCCL between ranks on one GPU, and the verdict on their trainings."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from torch import nn

from benchmarks.gpu.bench import GpuBenchmark, Options
from hpctrain.params.checksum import combined_tensor_checksum
from hpctrain.transport import gpu_assignment
from hpctrain.transport.communicator import Communicator

LOSS_TOLERANCE = 0.01
"""The largest allowed difference from the CPU's loss after a few steps."""
LOW_RANK_TENSOR = "low_rank_powers"


@contextmanager
def nccl_on_any_gpus(bench: GpuBenchmark) -> Iterator[None]:
    """Let the ranks use NCCL in a `with` block, even if they must share a GPU.

    NCCL refuses two ranks on one GPU of a host. So each rank poses as a host of its own, and they
    talk over TCP. That gives NCCL's results, but not its speed.
    """
    if bench.options.tiny or bench.options.n_gpus >= bench.comm.size:
        yield
        return
    rank = bench.comm.rank
    # NCCL reads these once in a process, so they stay.
    os.environ["NCCL_HOSTID"] = f"host-of-rank-{rank}"
    os.environ["NCCL_NET"] = "Socket"
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    os.environ["NCCL_IB_DISABLE"] = "1"
    with patch.object(gpu_assignment, "unique_gpu_id", lambda index: f"GPU-{index}-of-{rank}"):
        yield


@dataclass(frozen=True)
class Outcome:
    """The end of a training."""

    loss: float
    checksums: list[bytes]
    """Those of each rank's parameters."""
    folder: Path


def gather_checksums(comm: Communicator, module: nn.Module) -> list[bytes]:
    """Return the checksum of each rank's parameters. Collective."""
    return list(comm.allgather_bytes(combined_tensor_checksum(module.parameters())))


def read_algorithm(folder: Path) -> str:
    """Return the line in which a run has described its exchange."""
    return str(json.loads((folder / "env.json").read_text())["exchange"])


def uses_triton(algorithm: str) -> bool:
    """Return whether an exchange's description says so. The reason for a fallback names it too."""
    return "triton" in algorithm and "kernels failed" not in algorithm


def find_missing_features(
    folder: Path, options: Options, words: Sequence[str] = ()
) -> Iterator[str]:
    """Yield a problem if a run's exchange lacks the fused kernels, or one of these words."""
    algorithm = read_algorithm(folder)
    missing = [word for word in words if word.lower() not in algorithm.lower()]
    if options.expects_triton and not uses_triton(algorithm):
        missing.append("fused kernels")
    if missing:
        yield f'no {" and no ".join(missing)} in "{algorithm}"'


def find_missing_low_rank_part(folder: Path) -> Iterator[str]:
    """Yield a problem unless a run's checkpoints hold the bases of top-k's low-rank part."""
    indexes = folder.glob("checkpoints/*/state.json")
    if not any(LOW_RANK_TENSOR in index.read_text() for index in indexes):
        yield "no low-rank part"


def find_other_bits(whole: Outcome, resumed: Outcome) -> Iterator[str]:
    """Yield the problems of a training and its resumed twin, whose ranks should all be equal."""
    if len(set(whole.checksums)) > 1 or len(set(resumed.checksums)) > 1:
        yield "the replicas differ"
    if resumed.checksums != whole.checksums:
        yield "the resume is not bitwise"


def record_comparison(
    bench: GpuBenchmark,
    losses: Sequence[float],
    problems: Sequence[str] = (),
    tolerance: float = LOSS_TOLERANCE,
) -> None:
    """Record whether the losses on the CPU, on the device and after any resume agree."""
    cpu, device, *resumed = losses
    if not all(abs(device - loss) < tolerance for loss in (cpu, *resumed)):
        problems = [f"the losses differ by more than {tolerance}", *problems]
    text = f"{'WRONG' if problems else 'ok'}: {device:.4f}, CPU {cpu:.4f}"
    for loss in resumed:
        text += ", resumed " + ("alike" if loss == device else f"to {abs(loss - device):.1e}")
    bench.record_result("", losses, "; ".join([text, *problems]), good=not problems)
