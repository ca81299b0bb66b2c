"""Counts the FLOPs of a trace's matrix products, convolutions and attention from their shapes.

The formulas are those of `torch.utils.flop_counter`. Its `FlopCounterMode` cannot run in the job,
because a dispatch mode changes how a compiled model runs, and the profiler's `with_flops` knows
neither attention nor the backward pass of a convolution. As usual, elementwise operations count as
nothing, and causal attention counts in full.

A backward pass counts as one forward pass for each factor that gets a gradient. torch's backward
formulas would add the scores that fused attention recomputes, which are no FLOPs of the model, and
would ignore the groups of a convolution.
"""

from __future__ import annotations

import ast
import re
from dataclasses import dataclass

import torch
from torch.utils import flop_counter

from hpctrain.profiling.trace import Event, Trace

_PRODUCT = re.compile(r"aten::(mm|bmm|_scaled_mm|_int_mm|addmm|baddbmm|addbmm|_addmm_activation)_?")
_FUSED_ATTENTION = re.compile(r"aten::_scaled_dot_product_(flash|efficient|cudnn|fused)_attention")
_COSTLY_OPERATOR = re.compile(
    r"mm(_|$)|mv_?$|matmul|conv(olution|\d|_)|attention|rnn|lstm|gru|(::|_)(bi|tri)?linear$|fft"
    r"|cdist|linalg_(?!\w*norm)|transformer"
)
_COSTLY_KERNEL = re.compile(r"gemm|matmul|attn|attention|flash|fmha|triton_tem|GraphLaunch")
_OPERATOR = re.compile(r"(\w+)::\w+")
_BOOKKEEPING_LIBRARIES = ("c10d", "_c10d_functional", "fsdp", "inductor", "profiler", "prims")


@dataclass(frozen=True)
class FlopCount:
    """The FLOPs of a mean step on one rank, and the costly operations that are not among them."""

    per_step: float
    uncounted: list[str]


def count_flops(trace: Trace) -> FlopCount:
    """Count the outermost operations that have a formula, and name those that lack one. Pure."""
    total = 0
    events = [event for event in trace.host if trace.is_in_step(event)]
    counted: set[Event] = set()
    for event in events:
        if event.parent in counted:
            counted.add(event)
        elif (flops := _count_operation(event)) is not None:
            total += flops
            counted.add(event)

    uncounted = set()
    # These events need not be listed as uncounted. The loop adds their callers, because an operator
    # such as aten::linear only calls a counted one, aten::addmm.
    explained = set(counted)
    for event in reversed(events):  # inner events come before their callers
        if event not in explained and _may_be_costly(event):
            uncounted.add(event.name)
            explained.add(event)
        if event in explained and event.parent:
            explained.add(event.parent)
    for kernel in trace.kernels:  # an extension may launch its kernels without an operator
        launch = kernel.parent
        if launch is None or launch in explained or not trace.is_in_step(launch):
            continue
        is_caller_listed = launch.parent is not None and launch.parent.name in uncounted
        if _may_be_costly(kernel) and not is_caller_listed:
            uncounted.add(kernel.name)
    return FlopCount(total / len(trace.steps), sorted(uncounted))


def _may_be_costly(event: Event) -> bool:
    if event.category == "user_annotation":
        return False
    operator = _OPERATOR.fullmatch(event.name)
    if operator is None:
        is_elementwise = event.name.startswith(("triton_poi", "triton_red", "triton_per"))
        return bool(_COSTLY_KERNEL.search(event.name)) and not is_elementwise
    library = operator[1]
    if library == "aten":
        return bool(_COSTLY_OPERATOR.search(event.name))
    return library not in _BOOKKEEPING_LIBRARIES


def _count_operation(event: Event) -> int | None:
    """Return an operation's FLOPs; None if it has no formula, or its shapes do not fit it."""
    shapes = event.args.get("Input Dims", [])
    try:
        if _PRODUCT.fullmatch(event.name):
            first = 1 if "add" in event.name else 0  # the summand comes before the factors
            formula = flop_counter.bmm_flop if "bmm" in event.name else flop_counter.mm_flop
            return int(formula(shapes[first], shapes[first + 1]))
        if _FUSED_ATTENTION.match(event.name):
            # The formula takes query, key and value. In backward, the output's gradient is first.
            if event.name.endswith("_backward"):
                return 2 * int(flop_counter.sdpa_flop_count(*shapes[1:4]))
            return int(flop_counter.sdpa_flop_count(*shapes[:3]))
        if event.name in ("aten::convolution", "aten::_convolution"):
            return _count_convolution(shapes, event.args["Concrete Inputs"])
        if event.name == "aten::convolution_backward":
            return _count_convolution_backward(shapes, event.args["Concrete Inputs"])
    except (AssertionError, LookupError, RuntimeError, SyntaxError, TypeError, ValueError):
        pass  # nested tensors, for example, have no shape in a trace
    return None


def _count_convolution(shapes: list[list[int]], arguments: list[str]) -> int:
    inputs, weight = (torch.empty(shape, device="meta") for shape in shapes[:2])
    # In aten::convolution, these six follow the input, the weight and the bias.
    stride, padding, dilation, transposed, extra, groups = map(ast.literal_eval, arguments[3:9])
    # A trace lacks output shapes, so run the convolution on meta tensors to find the shape.
    output = torch.convolution(
        inputs, weight, None, stride, padding, dilation, transposed, extra, groups
    )
    return flop_counter.conv_flop_count(shapes[0], shapes[1], list(output.shape), transposed)


def _count_convolution_backward(shapes: list[list[int]], arguments: list[str]) -> int:
    output, inputs, weight = shapes[:3]
    # The positions are those in the signature of aten::convolution_backward.
    transposed = ast.literal_eval(arguments[7])
    output_mask = ast.literal_eval(arguments[10])
    n_gradients: int = sum(output_mask[:2])  # of the input and the weight, without the bias
    return n_gradients * flop_counter.conv_flop_count(inputs, weight, output, transposed)
