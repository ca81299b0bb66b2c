"""Notices losses of which N ranks have another gradient than one process, by their graph.

Sums over the batch: torch's losses with `reduction="sum"`, and `.sum()` of a value for each sample.
And losses that compare samples with each other, as contrastive ones do: a softmax over products of
what a model makes of them, with a row and a column for each.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import Tensor

from hpctrain import torch_compat
from hpctrain.transport.thread_stacks import thread_stacks

_AS_IT_IS = frozenset({"AddBackward0", "SubBackward0", "NegBackward0", "ToCopyBackward0"})
"""Operations after which a sum is still a sum."""
_NO_SAMPLES = frozenset({"StackBackward0", "CatBackward0", "MulBackward0", "DivBackward0"})
"""Operations whose entries may be terms of the loss, or weighted by numbers that add up to 1."""
_TURNED = frozenset({"TBackward0", "TransposeBackward0", "PermuteBackward0"})
_SCALED = _TURNED | {"MulBackward0", "DivBackward0", "ToCopyBackward0"}
_MOST_NODES = 100


def remark_on_loss(thread: int, ranks: int) -> str | None:
    """What to say of the loss whose backward pass this thread has begun. Local; it may guess."""
    losses = [loss.grad_fn for loss in _losses(thread)]
    if any(map(_sums, _reached(losses, _AS_IT_IS))):
        return (
            "the loss seems to be a sum over the batch, and gradients are averaged: they are "
            f'1/{ranks} of what one process has. hpctrain.attach(..., loss="sum") adds them up; or '
            "divide the loss by the number of samples"
        )
    if any(map(_compares, _reached(losses, _AS_IT_IS | _NO_SAMPLES | {"NllLossBackward0"}))):
        return (
            "the loss seems to compare the samples of a batch with each other, and each rank sees "
            "those of its own part alone. x = sync.gather(x) gives it the rows of all ranks"
        )
    return None


def sums_over_batch(loss: Tensor) -> bool:
    """Whether each term of a loss seems to be a sum over the batch. Local; it may guess."""
    through = _AS_IT_IS | {"MulBackward0"}  # by a number
    terms = [one for one in _reached([loss.grad_fn], through) if one.name() not in through]
    return bool(terms) and all(map(_sums, terms))


def _reached(nodes: list[Any], through: frozenset[str]) -> Iterator[Any]:
    """These nodes of a graph, and those before them as far as operations of these names go."""
    nodes = list(nodes)
    for _ in range(_MOST_NODES):
        if not nodes:
            return
        if (node := nodes.pop()) is not None:
            yield node
            if node.name() in through:
                nodes += [one for one, _ in node.next_functions]


def _sums(node: Any) -> bool:
    adds = node.name() == "SumBackward0" and node.next_functions[0][0].name() not in _NO_SAMPLES
    return adds or torch_compat.is_sum_reduction(node)


def _compares(node: Any) -> bool:
    if node.name() != "LogSoftmaxBackward0" or len(set(torch_compat.node_output_shape(node))) != 1:
        return False
    product = _before(node.next_functions[0][0], _SCALED)
    if product is None or product.name() != "MmBackward0":
        return False
    factors = [_before(one, _TURNED) for one, _ in product.next_functions]
    return all(one is not None and one.next_functions for one in factors)  # no parameter, no table


def _before(node: Any, names: frozenset[str]) -> Any:
    """The first node on the way back that has none of these names."""
    while node is not None and node.name() in names:
        node = node.next_functions[0][0]
    return node


def _losses(thread: int) -> Iterator[Tensor]:
    """On a GPU hooks run in threads of their own, and the loop's waits in torch.autograd."""
    for frame in thread_stacks().get(thread, ()):
        if (roots := torch_compat.backward_roots(frame)) is not None:
            yield from roots
            return
