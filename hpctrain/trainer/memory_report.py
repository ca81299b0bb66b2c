"""What a run takes of its device's memory, part by part, and what would make it less."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from hpctrain.errors import BackendError
from hpctrain.trainer.session import Session
from hpctrain.transport.communicator import Communicator
from hpctrain.units import size_text

_NEARLY_ALL = 0.9


def memory_by_part(session: Session) -> dict[str, int]:
    """Local. Bytes that this rank holds between two steps."""
    parts, vector = session.parts(), session.flat.params_P.nbytes

    def held(name: str) -> int:
        return sum(placed.tensor.nbytes for placed in parts[name].tensors.values())

    return {
        "parameters": held("model"),
        "gradients": vector,
        "optimiser": held("optimiser"),
        "exchange": held("exchange"),
        "average": vector if session.run.train.average else 0,
    }


def peak(device: torch.device) -> int:
    """Local. Most bytes that were in use at a time: of the GPU, or of this process."""
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def report(session: Session, ranks: int | None = None) -> list[str]:
    """Local, after a step. What a rank needs, in words, and what to change where it hardly fits.

    Args:
        session: The run.
        ranks: That will share the work of this one, where it stands for each of them.
    """
    by_part, most, device = memory_by_part(session), peak(session.device), session.device
    parties = ranks or session.replicas.inside.size
    if ranks and session.run.optimiser.sharded:
        most -= by_part["optimiser"] - by_part["optimiser"] // ranks
        by_part["optimiser"] //= ranks
    rest = max(0, most - sum(by_part.values()))
    parts = [*by_part.items(), ("activations, batch, libraries", rest)]
    told = ", ".join(f"{name} {size_text(size)}" for name, size in parts if size)
    where = f"on each of {ranks} ranks" if ranks and ranks > 1 else "on rank 0"
    lines = [f"memory    at most {size_text(most)} {where}: {told}"]
    if device.type == "cuda":
        there = torch.cuda.get_device_properties(device).total_memory
        lines[0] += f"; {device} has {size_text(there)}"
        if most > _NEARLY_ALL * there:
            lines += [f"          that is nearly all. Less takes: {'; '.join(remedies(session))}"]
            return lines
    spared = by_part["optimiser"] * (1 - 1 / parties)
    if session.run.leaves_mean and session.optimiser.vectors and spared > most / 20:
        less = size_text(spared)
        lines.append(f"          optimiser.sharded = true would save {less} on each rank")
    return lines


def remedies(session: Session) -> list[str]:
    """Local. Keys that make a run take less memory and are not set, the cheapest first."""
    run, found = session.run, []
    if run.train.precision != "bfloat16" and session.device.type == "cuda":
        found.append('train.precision = "bfloat16"')
    if run.leaves_mean and session.replicas.inside.size > 1 and session.optimiser.vectors:
        found.append("optimiser.sharded = true")
    most = run.batch.micro_for(session.comm.size) or -(-run.batch.batch_global // session.comm.size)
    if most > 1:
        found.append(f"batch.micro_batch = {most // 2} (the same update in more passes)")
    if not run.train.recompute:
        found.append("train.recompute = true (a third more time)")
    return [*found, "a smaller model"]


@contextmanager
def explained(comm: Communicator, session: Session | None = None) -> Iterator[None]:
    """Local. Say what to do where the memory does not suffice, for training or to begin it.

    Raises:
        BackendError: in place of torch's own error.
    """
    try:
        yield
    except (torch.cuda.OutOfMemoryError, MemoryError, RuntimeError) as error:
        text = str(error) or type(error).__name__
        on_host = isinstance(error, MemoryError) or "DefaultCPUAllocator" in text
        if not on_host and not isinstance(error, torch.cuda.OutOfMemoryError):
            raise
        when = "before the first step"
        remedy = "fewer ranks on a node; a smaller model or data set"
        if session:
            when = f"at step {session.clock.step}"
            remedy = "; ".join(remedies(session))
            remedy += ". --resume auto goes on from the last checkpoint"
        raise BackendError(
            f"the memory of the {'node' if on_host else 'GPU'} does not suffice {when} (rank "
            f"{comm.rank} on {comm.topology.hosts[comm.rank]}): {text.splitlines()[0][:200]} "
            f"What to do: {remedy}"
        ) from error
