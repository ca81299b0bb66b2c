"""Connects the rule for Adam (`adam_rule.py`) to top-k's steps, rollbacks and checkpoints."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from hpctrain.compress.topk.matrix_kernels import MatrixKernels
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.errors import MixedGpusError
from hpctrain.exchange.topk.adam_rule import RESIDUAL_DECAY, AdamRule
from hpctrain.exchange.topk.lookup_tables import OBSERVED_STEPS
from hpctrain.params.flat import FlatModel
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.gpu_assignment import gather_gpu_models

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings
    from hpctrain.exchange.topk.gradient_shards import ShardLayout


def has_adam_rule(state: State) -> bool:
    """Return True if the exchange that saved this state had the rule for Adam."""
    return state.counters.get("rule") == "adam"


def list_compressed(flat: FlatModel, config: TopkSettings) -> list[int]:
    """Return the positions of the parameters that top-k compresses, without empty shards."""
    shapes = enumerate(zip(flat.shapes, flat.whole_shapes, strict=True))
    return [i for i, (shape, whole) in shapes if shape.numel() and not config.comes_last(whole)]


class _Snapshot(NamedTuple):
    """What a rollback restores, and the number of the step that it returns to."""

    step: int
    squares_F: Tensor
    tables: Mapping[int, int]


class AdamBookkeeping:
    """Keeps an exchange's rule for Adam up to date. Without a rule, its methods do nothing.

    The constructor and `find_tables` are collective. Steps are counted in exchanges, from 0.

    Attributes:
        rule: None until `enable` succeeds, and in a run that began without the rule.
        gpu_models: The result of `gather_gpu_models`.
    """

    def __init__(self, flat: FlatModel, comm: Communicator, kernels: MatrixKernels) -> None:
        self._kernels = kernels
        self.rule: AdamRule | None = None
        self._flat = flat
        self._comm = comm
        self.gpu_models = gather_gpu_models(comm, flat.grads_P.device)
        self._snapshot: _Snapshot | None = None
        self._lacks_tables = False
        """True from loading a checkpoint without the lookup tables until they are found."""

    def enable(self, config: TopkSettings, positions: Collection[int]) -> str:
        """Create the rule, given the parameters whose first moment in Adam can be reached.

        Returns:
            The name of a compressed parameter that prevents the rule, or "".
        """
        if config.gives == "update" or config.rule == "plain" or not config.feedback:
            return ""
        compressed = list_compressed(self._flat, config)
        # The rule gains little or nothing unless it can correct Adam's momentum, so it is enabled
        # only if the first moment of every compressed parameter is accessible.
        missing = [position for position in compressed if position not in positions]
        if missing:
            return self._flat.names[missing[0]]
        if positions:  # otherwise nothing is compressed, and the optimizer is not Adam
            self.rule = AdamRule(self._flat, compressed, self._kernels, config.density)
        return ""

    def use_settings(self, config: TopkSettings, *, has_low_rank_part: bool) -> None:
        """Follow the settings that top-k has chosen, or that a checkpoint has brought.

        Raises:
            MixedGpusError: On all ranks, if their GPUs would compute different gradients.
        """
        # Each rank expands the factors and computes log4's weights itself. The bits of such
        # products and sums depend on the GPU's model, so the replicas would drift apart.
        decodes_with_weights = self.rule is not None and config.values == "log4"
        if len(self.gpu_models) > 1 and (has_low_rank_part or decodes_with_weights):
            raise MixedGpusError(
                'top-k\'s low-rank part and values = "log4" need GPUs of one model, but this job '
                f"has {', '.join(self.gpu_models)}. Ask the scheduler for one model, or start a "
                "new run with a density of your own, which turns these defaults off"
            )
        if self.rule:
            self.rule.density = config.density
            self.rule.has_low_rank_part = has_low_rank_part
            is_on_cpu = self._flat.device.type == "cpu"
            self.rule.matrices.is_portable = config.values == "log4" and is_on_cpu

    def weights(self, shard: ShardLayout) -> SelectionWeights | None:
        """Return the weights by which a shard's elements are ranked in this step."""
        return self.rule.weights(shard.start, shard.stop) if self.rule else None

    def residual_decay(self, step: int) -> float:
        """Return the factor on the residuals: once per optimizer step, not per accumulated pass."""
        if self.rule is None or not self.rule.needs_decay or self.accumulates(step):
            return 1.0
        return RESIDUAL_DECAY

    def observe_gradients(
        self, step: int, positions: Sequence[int], borrowed: Mapping[int, Tensor]
    ) -> None:
        """Show complete gradients to the search for lookup tables, in the steps that it needs."""
        if self.rule and self._seeks_tables(step):
            self.rule.table_finder.observe(positions, borrowed)

    def find_tables(self, step: int) -> None:
        """Agree on the lookup tables, if this step has looked for them. Collective."""
        if self.rule and self._seeks_tables(step):
            self.rule.tables = self.rule.table_finder.find(self._comm, self.rule.tables)
            self._lacks_tables = False

    def discard_step(self) -> None:
        """Cancel the momentum correction of a step that is skipped."""
        if self.rule:
            self.rule.discard_sum()

    def take_snapshot(self, step: int) -> None:
        """Note the running means and the lookup tables before `step`, without a copy."""
        if self.rule:
            self._snapshot = _Snapshot(step, self.rule.squares_F, self.rule.tables)

    def roll_back(self) -> None:
        """Return to the snapshot, if there is one."""
        if self.rule and self._snapshot:
            self.rule.tables = self._snapshot.tables
            self.rule.set_squares(self._snapshot.squares_F)
            self.rule.discard_sum()

    def drop_snapshot(self) -> None:
        """Make the steps since the snapshot final."""
        self._snapshot = None

    def state(self) -> State:
        """Return the rule's part of a checkpoint, as a rollback would leave it."""
        if self.rule is None:
            return State()
        source = self._snapshot or self.rule
        tensors = {}
        if not self._lacks_tables:
            # A tensor, because FSDP shards and replicas may find different tables.
            kinds = [source.tables.get(position, 0) for position in range(len(self._flat.names))]
            tensors["is_table"] = Placed(torch.tensor(kinds, dtype=torch.float32))
        tensors["mean_squares"] = Placed(source.squares_F)
        return State(tensors, {"rule": "adam"})

    def keep_rule_of(self, state: State) -> None:
        """Turn the rule off if the run has done without it, as when Adam lacked a parameter."""
        if not has_adam_rule(state):
            self.rule = None

    def load_state(self, state: State) -> None:
        """Restore the rule from a checkpoint, after `use_settings` has got that run's settings."""
        rule = self.rule
        if rule is None:
            return
        self._lacks_tables = "is_table" not in state.tensors
        if is_table := state.tensors.get("is_table"):
            kinds = enumerate(is_table.tensor.int().tolist())
            rule.tables = {position: kind for position, kind in kinds if kind}
        squares_F = torch.zeros_like(rule.squares_F)
        saved = state.tensors.get("mean_squares")
        # The running means restart from zero if the compressed matrices have changed, which
        # happens with other FSDP shards or another `dense_below`.
        if saved and saved.shape == squares_F.shape:
            squares_F.copy_(saved.tensor)
        rule.set_squares(squares_F)

    def _seeks_tables(self, step: int) -> bool:
        return step in OBSERVED_STEPS or self._lacks_tables

    def accumulates(self, step: int) -> bool:
        """Return True if a custom loop has already exchanged a gradient in this optimizer step."""
        return self._snapshot is not None and self._snapshot.step < step
