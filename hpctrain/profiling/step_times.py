"""Finds in a trace how long the steps waited, and which operations cost the most.

A step waits for communication while a collective is in progress and its device computes nothing. So
communication that overlaps the backward pass is free, and waiting for a slower rank counts. The
same holds for input. Gloo, NCCL and the DataLoader name their own work in a trace, so plain DDP
needs no hook.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from hpctrain.profiling.intervals import Interval, length, overlap, subtract
from hpctrain.profiling.trace import Event, Trace
from hpctrain.transport import profile_marks

_COLLECTIVE_CALLS = ("c10d::", "_c10d_functional::", "record_param_comms")
_COMMUNICATION = (profile_marks.COMMUNICATION, "gloo:", "mpi:", *_COLLECTIVE_CALLS)
_INPUT = (profile_marks.INPUT, "enumerate(DataLoader)")


@dataclass(frozen=True)
class StepTimes:
    """The seconds of a mean step."""

    step_s: float
    communication_s: float
    input_s: float | None
    """None if the steps read no DataLoader."""
    operations_s: dict[str, float]
    """The time of each operation without nested operations; on a GPU, the time of its kernels."""


def measure_steps(trace: Trace) -> StepTimes:
    """Break down the mean step time, on the GPU's time line if the trace has kernels. Pure."""
    thread = trace.steps[0].thread
    inputs = [e.interval for e in trace.host if e.name.startswith(_INPUT) and e.thread == thread]
    transfers = [event.interval for event in trace.host if event.name.startswith(_COMMUNICATION)]
    if trace.kernels:
        kernels = [kernel for kernel in trace.kernels if not _is_nccl(kernel)]
        collectives = [kernel.interval for kernel in trace.kernels if _is_nccl(kernel)]
        steps = [_interval_on_gpu(step, kernels) for step in trace.steps]
        work = _group_kernels(kernels)
        busy = [kernel.interval for kernel in kernels]
        input_waits = subtract(inputs, busy + collectives)
        transfers += collectives
    else:
        steps = [step.interval for step in trace.steps]
        work = _group_host_operations(trace)
        busy = [interval for intervals in work.values() for interval in intervals]
        input_waits = inputs
    to_mean_s = 1e-6 / len(steps)  # from microseconds in all steps to seconds per step
    return StepTimes(
        step_s=length(steps) * to_mean_s,
        communication_s=overlap(steps, subtract(transfers, busy + input_waits)) * to_mean_s,
        input_s=overlap(steps, input_waits) * to_mean_s if inputs else None,
        operations_s={name: overlap(steps, times) * to_mean_s for name, times in work.items()},
    )


def _group_host_operations(trace: Trace) -> dict[str, list[Interval]]:
    """Return when the loop's thread computed, by the name of the innermost operation."""
    work = defaultdict(list)
    for event in trace.host:
        if not event.is_operation or event.thread != trace.steps[0].thread:
            continue
        # The caller of a blocking collective waits for it, as in a synchronized batch norm.
        calls_collective = any(child.name.startswith("c10d::") for child in event.children)
        if not (calls_collective or event.name.startswith(_COLLECTIVE_CALLS)):
            work[event.name].extend(event.self_intervals())
    return work


def _group_kernels(kernels: list[Event]) -> dict[str, list[Interval]]:
    """Return when the GPU computed, by the operator that launched each kernel, or by its name."""
    work = defaultdict(list)
    for kernel in kernels:
        launch = kernel.parent
        caller = launch.parent if launch else None
        named = caller if caller and caller.name.startswith("aten::") else kernel
        work[named.name].append(kernel.interval)
    return work


def _interval_on_gpu(step: Event, kernels: list[Event]) -> Interval:
    """Return when the GPU, which lags behind the host, reached the start and end of a step."""

    def reached_us(host_us: float) -> float:
        ends_us = (k.end_us for k in kernels if k.parent and k.parent.start_us < host_us)
        return max(host_us, max(ends_us, default=host_us))

    return reached_us(step.start_us), reached_us(step.end_us)


def _is_nccl(kernel: Event) -> bool:
    return kernel.name.removeprefix("void ").startswith(("nccl", "rccl"))
