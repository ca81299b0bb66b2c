"""Heuristics on the autograd graph that detect losses which data parallelism would change.

Two kinds are detected. Sums over the batch are torch's losses with `reduction="sum"`, and `.sum()`
of a per-sample value. Contrastive losses are a softmax over a square matrix of products of the
samples' embeddings.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import Tensor

from hpctrain import torch_compat
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.transport.failure_detection.thread_stacks import get_all_thread_stacks

_SUM_PRESERVING_OPS = frozenset({"AddBackward0", "SubBackward0", "NegBackward0", "ToCopyBackward0"})
"""Operations after which a sum is still a sum."""
_COMBINING_OPS = frozenset({"StackBackward0", "CatBackward0", "MulBackward0", "DivBackward0"})
"""Operations whose elements may be loss terms, or weighted by numbers that add up to 1."""
_TRANSPOSE_OPS = frozenset({"TBackward0", "TransposeBackward0", "PermuteBackward0"})
_TRANSPOSE_OR_SCALE_OPS = _TRANSPOSE_OPS | {"MulBackward0", "DivBackward0", "ToCopyBackward0"}
_MAX_NODES = 100


@never_raises
def detect_unsplittable_loss(thread: int, ranks: int) -> str | None:
    """Return a warning if the loss would change when the batch is split across ranks.

    That is the case if it looks like a sum over the batch, or like a contrastive loss. Otherwise
    the result is None. This is a heuristic. `thread` identifies the thread that has called
    `backward()` on the loss.
    """
    losses = [loss.grad_fn for loss in _find_losses_in_backward(thread)]
    if any(map(_is_batch_sum_node, _walk_autograd_graph(losses, _SUM_PRESERVING_OPS))):
        return (
            "the loss seems to be a sum over the batch, and gradients are averaged: they are "
            f'1/{ranks} of what one process has. hpctrain.attach(..., loss="sum") adds them up; or '
            "divide the loss by the number of samples"
        )
    through = _SUM_PRESERVING_OPS | _COMBINING_OPS | {"NllLossBackward0"}
    if any(map(_is_contrastive_loss_node, _walk_autograd_graph(losses, through))):
        return (
            "the loss seems to compare the samples of a batch with each other, and each rank sees "
            "only its own samples. x = sync.gather(x) gives it the rows of all ranks"
        )
    return None


def is_sum_over_batch(loss: Tensor) -> bool:
    """Return True if every term of the loss appears to be a sum over the batch."""
    through = _SUM_PRESERVING_OPS | {"MulBackward0"}  # multiplication by a scalar
    nodes = _walk_autograd_graph([loss.grad_fn], through)
    terms = [node for node in nodes if node.name() not in through]
    return bool(terms) and all(map(_is_batch_sum_node, terms))


def _walk_autograd_graph(nodes: list[Any], through: frozenset[str]) -> Iterator[Any]:
    """Yield the autograd nodes and their inputs, descending only through the named operations."""
    nodes = list(nodes)
    for _ in range(_MAX_NODES):
        if not nodes:
            return
        if (node := nodes.pop()) is not None:
            yield node
            if node.name() in through:
                nodes += [parent for parent, _ in node.next_functions]


def _first_input(node: Any) -> Any:
    input_node, _ = node.next_functions[0]
    return input_node


def _is_batch_sum_node(node: Any) -> bool:
    """Return True if the autograd node appears to sum a per-sample value over the batch."""
    adds = node.name() == "SumBackward0" and _first_input(node).name() not in _COMBINING_OPS
    return adds or torch_compat.is_sum_reduction(node)


def _is_contrastive_loss_node(node: Any) -> bool:
    """Return True if an autograd node looks like part of a contrastive loss.

    The pattern is a log-softmax over a square matrix product of two activations.
    """
    if node.name() != "LogSoftmaxBackward0":
        return False
    is_square = len(set(torch_compat.autograd_node_output_shape(node))) == 1
    if not is_square:
        return False
    product = _skip_autograd_nodes(_first_input(node), _TRANSPOSE_OR_SCALE_OPS)
    if product is None or product.name() != "MmBackward0":
        return False
    factors = [_skip_autograd_nodes(factor, _TRANSPOSE_OPS) for factor, _ in product.next_functions]
    # Both factors must be activations, not parameters or constants.
    return all(factor is not None and factor.next_functions for factor in factors)


def _skip_autograd_nodes(node: Any, names: frozenset[str]) -> Any:
    """Walk back from an autograd node past the named operations, and return the node reached.

    At each node it follows the first input.
    """
    while node is not None and node.name() in names:
        node = _first_input(node)
    return node


def _find_losses_in_backward(thread: int) -> Iterator[Tensor]:
    """Yield the tensors on which `thread` has called `backward()`, found on its stack.

    On a GPU, hooks run in autograd's own threads while the loop's thread waits in torch.autograd.
    """
    for frame in get_all_thread_stacks().get(thread, ()):
        if (roots := torch_compat.backward_root_tensors(frame)) is not None:
            yield from roots
            return
