"""`ExchangeContext`: the model, communicator and optimizer that an exchange is built from."""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from hpctrain.exchange.bucket_sizing import BucketSizing
from hpctrain.exchange.topk.node_defaults import NodeDefaults
from hpctrain.optimizer import AdamW, OptimizerConfig, Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.transport.communicator import AsyncOpHandle, Communicator, DenseReducer
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.tensor_collectives import LazyCollectivesPool, TensorCollectives

if TYPE_CHECKING:
    from hpctrain.compress.topk.error_feedback import PreTopkUpdateRule


@dataclass(frozen=True)
class ExchangeContext:
    """The model, communicator and optimizer settings needed to set up gradient communication.

    It is passed to `builders/exchange.py`, and to the method `build` of a user's class.
    """

    flat: FlatModel
    """The model; exchanges read and overwrite its flat gradient."""
    comm: Communicator
    """The participating ranks; an exchange communicates on splits or duplicates of it."""
    make_reducer: Callable[..., DenseReducer | None]
    """Factory of the reducer that all-reduces buckets: (dense_backend, wire_dtype, bucket names,
    scatter=..., comm=...). Collective; see `make_dense_reducer` in `transport/dense_reducer.py`.
    """
    optimiser: OptimizerConfig | None = None
    """Configuration of the optimizer that runs after the exchange, or that the exchange applies
    itself. None in a custom training loop, which checks for inf and NaN just before its update.
    """
    divisor: Callable[[], Generator[AsyncOpHandle, None, int]] | None = None
    """In a custom training loop, returns the number by which this step's gradient must be divided
    before it enters a residual. It yields handles until all ranks have started backward.
    """
    may_perturb_parameters: bool = False
    """True if a regularizer may shift the parameters until a step's backward passes end."""
    run_sizing: BucketSizing | None = None
    """The ranks and device for which buckets are sized; None means the current ones."""
    group: int | None = None
    """The number of this rank's group in `topology.groups`, if the exchange sums inside groups."""
    seed: int = 0
    """The seed of a configured run, for random rounding."""
    pool: LazyCollectivesPool | None = None
    """Provides NCCL for `connect`; without it, tensors on GPUs pass through the host."""
    scopes: RankGroupResolver | None = None
    """Finds the job's `topology.groups` for top-k; None stands for the default."""
    has_private_gradient: bool = False
    """True if only the exchange and the optimizer read the gradient, and the run ends at any inf or
    NaN. Top-k on a CPU can then bypass the flat gradient (`topk/gradient_route.py`).
    """
    node_defaults: NodeDefaults | None = None
    """The settings that top-k chooses for the run; by default the exchange keeps its own."""

    def connect(self, subgroup: Communicator | None = None) -> TensorCollectives:
        """Return collectives on tensors of the model's device or the CPU. Collective over `comm`.

        Call it in `build`. hpctrain closes the connections after the exchange.

        Args:
            subgroup: This rank's part of a split of `comm`, such as `comm.node()`; by default all.
        """
        # On a duplicate, the exchange's messages cannot match those of the training loop.
        comm = (subgroup or self.comm).duplicate()
        if self.pool is None:
            return TensorCollectives(comm)
        return self.pool.connect(comm, self.flat.device)

    def gather_group_levels(self, shard: int | None, index: int) -> list[list[int]]:
        """Return the group of each peer node, as the `levels` argument of `plan_hops`.

        The peers are the ranks that send the same shard as this rank. Collective over `comm`.

        Args:
            shard: The shard of its node's gradient that this rank sends.
            index: Its index among the ranks that send the same shard.
        """
        topology = self.comm.topology
        if self.group is None or topology.n_nodes == 1:
            return []
        rows = self.comm.allgather_json((shard, index, self.group))
        shard_of, index_of, group_of = zip(*rows, strict=True)
        # A node belongs to the group of its first rank.
        group_of_node = [group_of[ranks[0]] for ranks in topology.ranks_by_node]
        peers = [rank for rank in range(len(rows)) if shard_of[rank] == shard]
        peers.sort(key=lambda rank: (index_of[rank], topology.node_of[rank]))
        group_of_peer = [group_of_node[topology.node_of[rank]] for rank in peers]
        return [group_of_peer]  # there is one level of groups

    @property
    def bucket_sizing(self) -> BucketSizing:
        """Gives the default size of gradient buckets, which a resumed run keeps."""
        return self.run_sizing or BucketSizing(self.comm.size, on_gpu=not self.on_host)

    @property
    def on_host(self) -> bool:
        """True if the gradients are in CPU memory."""
        return self.flat.grads_P.device.type == "cpu"

    def local_rule(
        self, gives: Literal["update", "gradient"], parties: int, *, feedback: bool, masking: bool
    ) -> PreTopkUpdateRule:
        """Return the momentum and weight decay to apply to a gradient before top-k selection.

        They are the part of the optimizer's update rule that each node or rank runs on its own.
        Local.

        For SGD, that part is the whole rule. For AdamW it is the first moment, without momentum
        masking; `AdamSecondMoment` holds the second moment, and the weight decay acts on the
        parameters. With `gives = "gradient"` it is only error feedback. `parties` is the number of
        senders.
        """
        from hpctrain.compress.topk.error_feedback import PreTopkUpdateRule

        if gives == "gradient":
            return PreTopkUpdateRule(feedback=feedback)
        if isinstance(self.optimiser, AdamW):
            return PreTopkUpdateRule(momentum=self.optimiser.betas[0], feedback=feedback)
        sgd = self.optimiser
        assert isinstance(sgd, Sgd), "refused by require_fit"
        # Every sender adds the weight decay and the updates are summed, so each adds only a share.
        weight_decay = sgd.weight_decay / parties
        masking = masking and sgd.momentum > 0.0
        return PreTopkUpdateRule(sgd.momentum, sgd.nesterov, weight_decay, feedback, masking)
