"""Finds the weight matrices whose outer update is orthogonalized."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor, nn

from hpctrain.errors import ConfigError
from hpctrain.optimizer.muon import embedding_weights
from hpctrain.params.dtensor import is_dtensor, shard_for_checkpoint
from hpctrain.params.flat import FlatModel


@dataclass(frozen=True)
class MatrixRange:
    """The location of a row-major weight matrix in the flat parameter vector."""

    position: int
    """The index of the parameter that holds the matrix."""
    where: slice
    """The matrix's range in the flat vector; under FSDP, the range of this rank's rows."""
    rows: int
    """The number of rows of the whole matrix."""


def find_hidden_matrices(flat: FlatModel, *, scheduled: bool) -> list[MatrixRange]:
    """Return the real parameters with several rows and columns, other than embeddings.

    A convolution's weight is a matrix with one row for each output channel.

    Args:
        flat: The model.
        scheduled: True for the rule "scheduled", which leaves out an untied output layer, and takes
            a parameter of shape (experts, rows, columns) as one matrix for each expert.

    Raises:
        ConfigError: FSDP shards a matrix along a dimension other than the first.
    """
    excluded = embedding_weights(flat.module)
    stacks: set[Tensor] = set()
    if scheduled:
        excluded |= _find_output_layers(flat.module)
        stacks = _find_stacked_experts(flat.module)
    matrices = []
    for position, weight in enumerate(flat.parameters):
        # With fewer rows than elements, there is more than one column.
        is_matrix = weight.ndim > 1 and 1 < weight.shape[0] < weight.numel()
        if not is_matrix or weight.is_complex() or weight in excluded:
            continue
        placements = getattr(weight, "placements", ())
        # Only a sharded placement has a `dim`.
        if any(getattr(placement, "dim", 0) != 0 for placement in placements):
            raise ConfigError(
                f'an orthogonal outer step needs matrices that are sharded by rows, and "'
                f'{flat.names[position]}" is not. Leave out shard_placement_fn'
            )
        where = flat.slices[position]
        if weight in stacks:
            experts = _split_into_experts(weight, where)
            matrices += [MatrixRange(position, expert, weight.shape[1]) for expert in experts]
        else:
            matrices.append(MatrixRange(position, where, weight.shape[0]))
    return matrices


def _find_output_layers(module: nn.Module) -> set[Tensor]:
    """Return the weights of untied output layers, which have the shape of an embedding."""
    embeddings = embedding_weights(module)
    linear_layers = [layer for layer in module.modules() if isinstance(layer, nn.Linear)]
    if any(embeddings.intersection(layer.parameters()) for layer in linear_layers):
        return set()  # the output layer is tied
    matrices = [p for p in module.parameters() if p.ndim == 2 and p not in embeddings]
    found: set[Tensor] = set()
    for shape in {embedding.shape for embedding in embeddings}:
        alike = [matrix for matrix in matrices if matrix.shape == shape]
        # A hidden matrix can have an embedding's shape too, such as 1,024 x 1,024 in a model with
        # 1,024 positions. Hidden matrices recur in every block, so accept a matrix only if no other
        # has this shape or if it is the model's last one.
        if len(alike) == 1 or (alike and alike[-1] is matrices[-1]):
            found.add(alike[-1])
    return found


def _find_stacked_experts(module: nn.Module) -> set[Tensor]:
    """Return the parameters of three dimensions that do not belong to a convolution."""
    stacks: set[Tensor] = {p for p in module.parameters() if p.ndim == 3 and min(p.shape) > 1}
    for layer in module.modules():
        if isinstance(layer, nn.Conv1d | nn.ConvTranspose1d):
            stacks.difference_update(layer.parameters())
    return stacks


def _split_into_experts(weight: Tensor, where: slice) -> list[slice]:
    """Return each expert's range within `where`; empty for experts on another FSDP rank."""
    start = where.start
    shard = shard_for_checkpoint(weight).pieces if is_dtensor(weight) else None
    if shard and shard.spans:
        # Go back to where the first expert would begin if this rank held all of them.
        start -= shard.spans[0].start
    size = weight.shape[1:].numel()
    ranges = []
    for expert in range(weight.shape[0]):
        first = start + expert * size
        is_here = where.start <= first < where.stop
        ranges.append(slice(first, first + size) if is_here else slice(where.start, where.start))
    return ranges
