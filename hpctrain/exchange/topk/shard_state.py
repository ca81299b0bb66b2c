"""Packs the residuals and optimizer moments of a rank's top-k shards for a checkpoint.

The residuals include the partial sums that the rank has received as the owner or leader of a slice,
but has not forwarded. With the same layout, all residuals are restored bit for bit. Otherwise each
new sender takes the sum of the old senders that map to it (`FlatVectorLayout`), with the owners'
residuals added, so the total is conserved up to rounding. Second moments are averaged over all
senders, which `AdamSecondMoment` is designed for. All functions are local.
"""

from __future__ import annotations

import torch

from hpctrain.exchange.topk.gradient_shards import GradientShards
from hpctrain.params.vector_ops import empty_vector
from hpctrain.state import FlatVectorLayout, Placed, State, StridedRange


def pack_state(shards: GradientShards) -> dict[str, Placed]:
    """Return copies of this rank's vectors, by their names in a checkpoint."""
    residuals: list[torch.Tensor] = []
    velocities: list[torch.Tensor] = []
    second_moments: list[torch.Tensor] = []
    spans: list[StridedRange] = []
    owner_residuals: list[torch.Tensor] = []
    owner_spans: list[StridedRange] = []
    for shard, feedback, partial_sums in shards.own.values():
        residual, velocity = feedback.residual_and_momentum()
        spans.append(StridedRange.contiguous(shard.layout.start, shard.layout.stop))
        residuals.append(residual)
        velocities.append(velocity)
        if feedback.second_moment:
            second_moments.append(feedback.second_moment.exp_avg_sq_N)
        pending = partial_sums.for_checkpoint(shard.layout.start)
        owner_spans.extend(pending)
        owner_residuals.extend(pending.values())

    index = shards.senders.index
    count = shards.senders.count
    all_spans = (*spans, *owner_spans)
    residual_layout = FlatVectorLayout(index, count, all_spans, spare=len(owner_spans))
    all_residuals = _concatenate(residuals + owner_residuals)
    placed = {"residual": Placed(all_residuals, "pieces", "sum", residual_layout, is_copy=True)}

    layout = FlatVectorLayout(index, count, tuple(spans))
    has_momentum = any(len(velocity) for velocity in velocities)
    if has_momentum:
        velocity_N = _concatenate(velocities)
        placed["velocity"] = Placed(velocity_N, "pieces", "sum", layout, is_copy=True)
    if shards.adam:
        squares_N = _concatenate(second_moments)
        placed["squares"] = Placed(squares_N, "pieces", "mean", layout, is_copy=True)
        placed["updates"] = Placed(torch.from_numpy(shards.step_counts))
    return placed


def unpack_state(shards: GradientShards, state: State, *, norm_tracked: bool) -> None:
    """Restore what `pack_state` has returned.

    `norm_tracked` is True if the last step before the checkpoint measured the residual norm.
    """
    residuals = state.tensors["residual"].tensor
    velocities = state.tensors.get("velocity")
    if shards.adam:
        shards.step_counts[:] = state.tensors["updates"].tensor.numpy()

    start = 0
    for shard, feedback, _ in shards.own.values():
        region = slice(start, start + shard.layout.numel)
        _, live_velocity = feedback.residual_and_momentum()
        velocity_N = velocities.tensor[region] if velocities and len(live_velocity) else None
        feedback.load_residual_and_momentum(
            residuals[region], velocity_N, norm_tracked=norm_tracked
        )
        if feedback.second_moment:
            feedback.second_moment.exp_avg_sq_N.copy_(state.tensors["squares"].tensor[region])
        start = region.stop

    # The partial sums follow in the same vector.
    for own in shards.own.values():
        for sums_N in own.partial_sums.list_current():
            sums_N.copy_(residuals[start : start + len(sums_N)])
            start += len(sums_N)


def scale_state(shards: GradientShards, factor: float, *, norm_tracked: bool) -> None:
    """Multiply the live vectors of `pack_state` by `factor`, if there is no rollback snapshot."""
    for _, feedback, partial_sums in shards.own.values():
        residual_N, velocity_N = feedback.residual_and_momentum()
        feedback.load_residual_and_momentum(
            residual_N.mul_(factor), velocity_N.mul_(factor), norm_tracked=norm_tracked
        )
        if feedback.second_moment:
            feedback.second_moment.exp_avg_sq_N.mul_(factor)
        for sums_N in partial_sums.list_current():
            sums_N.mul_(factor)


def _concatenate(parts: list[torch.Tensor]) -> torch.Tensor:
    """Concatenate the vectors of a rank's shards; a rank without shards gets an empty tensor."""
    if not parts:
        return torch.empty(0, dtype=torch.float32, device="cpu")
    whole = empty_vector(sum(map(len, parts)), parts[0].dtype, parts[0].device)
    return torch.cat(parts, out=whole)
