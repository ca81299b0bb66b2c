"""The `hpctrain profile` command, which records and summarizes some steps of a running job."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.console_output import print_escaped, print_to_stderr
from hpctrain.errors import BackendError, UsageError
from hpctrain.profiling.request import MAX_STEPS


def profile(
    run: Annotated[
        Path,
        typer.Argument(metavar="RUN", help="A run folder, or an earlier trace to summarize again."),
    ],
    steps: Annotated[
        int, typer.Option(min=1, max=MAX_STEPS, help="Number of optimizer steps to record.")
    ] = 5,
    rank: Annotated[
        str, typer.Option(metavar="N|N-M", help="Rank to record, or a range such as 4-7.")
    ] = "0",
    peak_tflops: Annotated[
        float | None,
        typer.Option(help="Peak TFLOP/s of one rank's device, for the model FLOPs utilization."),
    ] = None,
    timeout: Annotated[
        str, typer.Option(metavar="10m", help="How long to wait for the job's answer.")
    ] = "10m",
) -> None:
    """Profile the next steps of a running job.

    The command prints the costliest operations, the waits for communication and input, and the
    achieved FLOP/s. It leaves a trace for Perfetto in the run folder. You can run it on any machine
    that has access to that folder.

    Example: hpctrain profile runs/a --peak-tflops 312
    """
    from hpctrain.profiling import client
    from hpctrain.runs.nested_runs import find_current_training
    from hpctrain.units import parse_duration_option

    ranks = client.parse_ranks(rank)
    timeout_s = parse_duration_option("--timeout", timeout)
    if peak_tflops is not None and not 0 < peak_tflops < math.inf:
        raise UsageError(f"--peak-tflops {peak_tflops:g}: give a positive number, such as 312")
    if run.is_file():
        _print_summary(run, peak_tflops)
        return
    run = find_current_training(run)
    attempt = client.find_running_attempt(run)
    with client.request_profile(run, attempt, steps, ranks) as request:
        print_to_stderr(f"waiting for rank {rank} to record {steps} step(s)")
        client.wait_for_answers(run, attempt, request, timeout_s)
    errors = []
    for number in ranks:
        if (file := request.trace_file(run, number)).exists():
            _print_summary(file, peak_tflops)
        else:
            errors.append(f"no profile of rank {number}: {client.read_error(run, request, number)}")
    if errors:
        raise BackendError("\n".join(errors))


def _print_summary(file: Path, peak_tflops: float | None) -> None:
    from hpctrain.profiling.trace import read_trace

    trace = read_trace(file)
    print_escaped(f"trace: {file}", flush=True)
    from hpctrain.profiling.summary import format_summary  # loads torch, which takes seconds

    print_escaped(format_summary(trace, peak_tflops))
