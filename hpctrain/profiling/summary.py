"""Formats the summary of a trace that `hpctrain profile` prints."""

from __future__ import annotations

from hpctrain.profiling.flops import FlopCount, count_flops
from hpctrain.profiling.step_times import measure_steps
from hpctrain.profiling.trace import Trace

_N_OPERATIONS = 8
_NAME_WIDTH = 60


def format_summary(trace: Trace, peak_tflops: float | None) -> str:
    """Describe a mean step: its waits, its costliest operations and its FLOP/s. Pure.

    Args:
        trace: One rank's trace.
        peak_tflops: The peak rate of that rank's device in TFLOP/s, if it is known.
    """
    times = measure_steps(trace)

    def row(seconds: float, name: str) -> str:
        return f"{seconds * 1e3:10.2f} ms {seconds / times.step_s:6.1%}  {name[:_NAME_WIDTH]}"

    lines = []
    if trace.ended_early:
        lines.append(f"ended early: {trace.ended_early}")
    if trace.uses_gpu and not trace.kernels:
        lines.append("torch recorded no GPU kernel, so these are only the host's times")
    lines.append(f"step: {times.step_s * 1e3:.2f} ms (mean of {len(trace.steps)})")
    lines.append(row(times.communication_s, "waiting for communication"))
    if times.input_s is None:
        lines.append(f"{'not measured':>20}  waiting for input: the steps read no DataLoader")
    else:
        lines.append(row(times.input_s, "waiting for input"))
    lines.append(f"costliest operations on the {'GPU' if trace.kernels else 'CPU'}:")
    by_cost = sorted(times.operations_s.items(), key=lambda item: -item[1])
    lines += [row(seconds, name) for name, seconds in by_cost[:_N_OPERATIONS]]
    lines += _describe_flops(count_flops(trace), times.step_s, peak_tflops)
    return "\n".join(lines)


def _describe_flops(count: FlopCount, step_s: float, peak_tflops: float | None) -> list[str]:
    rate = count.per_step / step_s
    bound = "at least " if count.uncounted else ""
    lines = [f"achieved: {bound}{_format_flops(rate)}/s ({_format_flops(count.per_step)} per step)"]
    if count.uncounted:
        lines.append(f"not counted: {', '.join(name[:_NAME_WIDTH] for name in count.uncounted)}")
    if peak_tflops is None:
        lines.append("model FLOPs utilization: give the device's rate with --peak-tflops")
    else:
        lines.append(f"model FLOPs utilization: {bound}{rate / peak_tflops / 1e12:.1%}")
    return lines


def _format_flops(flops: float) -> str:
    for prefix, unit in (("T", 1e12), ("G", 1e9), ("M", 1e6)):
        if flops >= unit:
            return f"{flops / unit:,.2f} {prefix}FLOP"
    return f"{flops:,.0f} FLOP"
