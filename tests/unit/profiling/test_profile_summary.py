"""The FLOPs and the waits that are read from a trace."""

import json

import pytest
import torch
from torch import nn

from hpctrain.models.config import Gpt
from hpctrain.models.gpt import GptModule
from hpctrain.profiling.flops import FlopCount, count_flops
from hpctrain.profiling.recording import Recording
from hpctrain.profiling.step_times import measure_steps
from hpctrain.profiling.summary import format_summary
from hpctrain.profiling.trace import Trace
from hpctrain.transport.profile_marks import COMMUNICATION, INPUT, STEP


@pytest.fixture
def record(tmp_path):
    def run(step):
        recording = Recording(lambda _: None)
        try:
            recording.begin_step()
            step()
            recording.end_step()
        finally:
            recording.stop("")
        recording.export(tmp_path / "trace.json")
        return Trace(json.loads((tmp_path / "trace.json").read_text()))

    return run


@pytest.mark.parametrize("kernel", ["FLASH_ATTENTION", "MATH"])
def test_the_flop_count_of_a_gpt_matches_the_formula(kernel, record):
    from torch.nn.attention import SDPBackend, sdpa_kernel

    layers, width, context, vocabulary = 2, 32, 128, 50
    model = GptModule(Gpt(n_layer=layers, d_model=width, n_head=2), context, vocabulary)
    tokens = torch.zeros(3, context, dtype=torch.int64)
    with sdpa_kernel(getattr(SDPBackend, kernel)):
        trace = record(lambda: model(tokens).sum().backward())
    weights = 12 * layers * width**2 + vocabulary * width
    per_token = 6 * weights + 12 * layers * context * width
    assert count_flops(trace) == FlopCount(per_token * tokens.numel(), [])


@pytest.mark.parametrize("kernel", ["flash", "efficient", "cudnn"])
def test_the_attention_operators_of_gpus_are_counted(kernel, record):
    query, key, value = (
        torch.empty(2, 4, length, 8, device="meta", requires_grad=True) for length in (16, 32, 32)
    )
    attention = getattr(torch.ops.aten, f"_scaled_dot_product_{kernel}_attention")
    if kernel == "cudnn" and torch.__version__ < "2.6":
        pytest.skip("this torch cannot run the operator without a GPU")
    arguments = () if kernel == "flash" else (None, True)
    trace = record(lambda: attention(query, key, value, *arguments)[0].sum().backward())
    assert count_flops(trace) == FlopCount(12 * 2 * 4 * 16 * 32 * 8, [])


def test_the_flop_count_of_a_cnn_matches_the_formula(record):
    model = nn.Sequential(
        nn.Conv2d(3, 8, 3, stride=2, padding=1),
        nn.BatchNorm2d(8),
        nn.Conv2d(8, 8, 3, padding="same", groups=8),
        nn.ConvTranspose2d(8, 4, 2, stride=2),
        nn.Flatten(),
        nn.Linear(4 * 16 * 16, 10),
    )
    trace = record(lambda: model(torch.ones(5, 3, 16, 16)).sum().backward())
    first = 64 * 8 * 3 * 9  # multiplications of the layer whose input needs no gradient
    others = 64 * 8 * 9 + 64 * 8 * 4 * 4 + 1024 * 10
    assert count_flops(trace) == FlopCount(5 * (4 * first + 6 * others), [])


def test_an_operation_without_a_flop_formula_is_listed_as_not_counted(record):
    text = format_summary(record(lambda: torch.fft.rfft(torch.ones(8))), 1.0)
    assert "not counted: aten::_fft_r2c\n" in text
    assert "utilization: at least" in text
    assert "not measured  waiting for input" in text


def event(name, start_s, end_s, category="cpu_op", thread=1, **args):
    times = {"ts": start_s * 1e6, "dur": (end_s - start_s) * 1e6}
    return {"ph": "X", "name": name, "cat": category, "tid": thread, "args": args, **times}


def trace_of(*events):
    facts = {"steps": 1, "ended_early": "", "uses_gpu": False}
    return Trace({"hpctrain": facts, "traceEvents": events})


def test_only_non_overlapped_communication_counts_as_waiting():
    trace = trace_of(
        event(STEP, 0, 20, "user_annotation"),
        event(INPUT, 0, 2, "user_annotation"),
        event("aten::mm", 2, 8, **{"Input Dims": [[10**4, 10**4], [10**4, 10**5]]}),
        event("gloo:all_reduce", 5, 12, "user_annotation", thread=2),
        event("AccumulateGrad", 13, 17),
        event(COMMUNICATION, 14, 17, "user_annotation"),
    )
    times = measure_steps(trace)
    assert (times.step_s, times.communication_s, times.input_s) == (20, 7, 2)
    assert times.operations_s == {"aten::mm": 6, "AccumulateGrad": 1}
    assert "utilization: 25.0%" in format_summary(trace, 4.0)


def test_gpu_steps_are_timed_by_their_kernels():
    trace = trace_of(
        event("cudaLaunchKernel", -2, -1, "cuda_runtime", correlation=1),
        event("of the step before", -1, 2, "kernel", correlation=1),
        event(STEP, 0, 8, "user_annotation"),
        event(INPUT, 0, 3, "user_annotation"),
        event("aten::mm", 3, 5, thread=2, **{"Input Dims": [[2, 3], [3, 4]]}),
        event("cudaLaunchKernel", 3, 4, "cuda_runtime", thread=2, correlation=2),
        event("sgemm", 4, 10, "kernel", correlation=2),
        event("ncclDevKernel_AllReduce", 8, 15, "kernel"),
        event("cuLaunchKernel", 6, 7, "cuda_driver", correlation=3),
        event("own_attn", 15, 17, "kernel", correlation=3),
    )
    times = measure_steps(trace)
    assert (times.step_s, times.communication_s, times.input_s) == (15, 5, 1)
    assert times.operations_s == {"of the step before": 0, "aten::mm": 6, "own_attn": 2}
    assert count_flops(trace) == FlopCount(48, ["own_attn"])
