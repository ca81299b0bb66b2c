"""What an exchange of one shard needs beyond that of a whole model, under `track` and `attach`."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np
import torch
from torch import Tensor

from hpctrain.custom_loop.fsdp.layout import FsdpCommunicators
from hpctrain.custom_loop.model.loop_exchange import LoopExchange
from hpctrain.errors import warn_user
from hpctrain.exchange.topk.adam_bookkeeping import has_adam_rule
from hpctrain.params import dtensor
from hpctrain.state import SHARDS, FlatVectorLayout, Placed, State, StridedRange


class ShardExchange(LoopExchange):
    """Keeps the exchanges of a replica's shards in step, and each one's state in checkpoints."""

    _layout: FsdpCommunicators
    _has_warned = False
    """True once the user knows that the sharding has changed. A script's state is loaded twice."""

    @property
    def _shard_index(self) -> int:
        return self._layout.shard_comm.rank

    def _finish_sums(self) -> bool | Tensor:
        finite = super()._finish_sums()
        if isinstance(finite, Tensor) or not self.has_residual:
            return finite
        # The loop skips the step on all shards, so all of them must keep their old residuals.
        all_finite = np.array([finite], np.uint8)
        self._layout.shard_comm.allreduce(all_finite, "min")
        return bool(all_finite[0])

    def restore_buckets(self, saved: State, exchanged: Collection[str]) -> None:
        super().restore_buckets(saved, exchanged)
        if has_adam_rule(saved) and self.exchange.adam_rule:
            # Only the pieces that `error_feedback_state` names are read, and on another number of
            # nodes, top-k may have chosen to do without the run's low-rank part.
            self._node_defaults.load_counters(saved.counters)
            self.exchange.enable_adam_rule(range(len(self.flat.parameters)))

    def error_feedback_state(self) -> State:
        """Return the state of this shard's exchange, with its index before each tensor's name."""
        state = super().error_feedback_state()
        tensors = {name: _as_piece(placed) for name, placed in state.tensors.items()}
        counters = state.counters | {SHARDS: self._layout.shard_comm.size}
        own = State(tensors, counters)
        return dtensor.prefix_keys_with_shard_id(own, self._shard_index, keeps_pieces=True)

    def load_error_feedback_state(self, state: State) -> None:
        """Restore this shard's exchange. With another number of shards, its tensors begin anew.

        Collective, because the ranks of one shard may have been given different tensors.
        """
        own = dtensor.select_shard_state(state, self._shard_index)
        counters = dict(own.counters)
        shards_before = counters.pop(SHARDS, 0)
        shards = self._layout.shard_comm.size
        if shards_before == shards:
            # Top-k searches for what it lacks, which all of its ranks must do together.
            names = self._aux_comm.allgather_json(list(own.tensors))
            tensors = {n: p for n, p in own.tensors.items() if all(n in each for each in names)}
        else:
            fresh = self.exchange.state()
            tensors = fresh.tensors
            if "layout" in fresh.counters:
                counters["layout"] = fresh.counters["layout"]
            is_first_rank = self.comm.rank == self._shard_index == 0
            if self.has_residual and is_first_rank and not self._has_warned:
                self._has_warned = True
                warn_user(
                    f"the model has {shards} shard(s) now, and had {shards_before or 'none'}. The "
                    "exchange's residuals belong to other elements, and start from zero"
                )
        super().load_error_feedback_state(State(tensors, counters))


def _as_piece(placed: Placed) -> Placed:
    """Let a vector that is equal on a shard's ranks be written once, and survive a resize."""
    vector = placed.tensor
    is_float_vector = vector.ndim == 1 and vector.dtype == torch.float32
    if placed.placement != "replicated" or not is_float_vector:
        return placed
    spans = (StridedRange.contiguous(0, len(vector)),) if len(vector) else ()
    return Placed(vector, "pieces", "keep", FlatVectorLayout(party=0, parties=1, spans=spans))
