"""All checks and timings of the GPU benchmark by name, with the most important ones first.

A job serves consecutive parts with equally many ranks, so those stand together.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar

from benchmarks.gpu import (
    correctness,
    custom_loop,
    example_inputs,
    examples,
    exchange_cost,
    full_example,
    methods,
    multi_gpu,
    pinned_buffers,
    run_situations,
    script_situations,
    script_step,
    sharded_example,
    speed,
)
from benchmarks.gpu.bench import ALL_GPUS, GpuBenchmark, Part

Case = TypeVar("Case")


def _one_part_each(
    cases: Mapping[str, Case], run: Callable[[Case, GpuBenchmark], None], ranks: int
) -> dict[str, Part]:
    return {name: Part(partial(run, case), ranks) for name, case in cases.items()}


CHECKS = {
    **_one_part_each(full_example.CASES, full_example.check_full_example, ranks=4),
    **_one_part_each(custom_loop.ON_NODES, custom_loop.check_script_on_nodes, ranks=4),
    "sharded-llama": Part(sharded_example.check_sharded_example, sharded_example.RANKS, needs_s=60),
    **_one_part_each(correctness.CASES, correctness.check_configured_run, ranks=2),
    **_one_part_each(custom_loop.LOOPS, custom_loop.check_loop, ranks=2),
    "pinned": Part(pinned_buffers.check_host_memory, ranks=2),
    "case-flatten-run": Part(run_situations.check_flattened_weights, ranks=2),
    "case-lack-of-memory": Part(run_situations.check_lack_of_memory),
    "case-bad-index": Part(run_situations.check_bad_index),
    "case-no-context": Part(run_situations.check_no_context),
    **_one_part_each(script_situations.SCRIPTS, script_situations.check_resume, ranks=1),
    **_one_part_each(run_situations.BITWISE, run_situations.check_bitwise_resume, ranks=1),
    "case-peak-script": Part(script_situations.check_peak_at_resume),
    "case-peak-run": Part(run_situations.check_peak_at_resume),
}
TIMINGS = {
    **_one_part_each(exchange_cost.CASES, exchange_cost.time_exchange, ranks=1),
    **_one_part_each(script_step.CASES, script_step.time_step, ranks=1),
    **{
        f"example-{name}": Part(partial(examples.time_example, name), needs_s=40)
        for name in example_inputs.EXAMPLES
    },
    "limits": Part(speed.measure_hardware_limits),
    "methods": Part(methods.record_table, ALL_GPUS, needs_s=150),
    # It leaves a process group behind, so it is the last part of its job.
    "together": Part(multi_gpu.benchmark_all_gpus, ALL_GPUS, needs_s=40),
    "compiled-gpt": Part(partial(speed.benchmark_step, speed.gpt_workload), needs_s=100),
    "compiled-resnet": Part(partial(speed.benchmark_step, speed.resnet_workload), needs_s=100),
}
