"""Temporarily load the averaged or the local replica's weights into the model for evaluation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from hpctrain.params.flat import FlatModel
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.payload_shard import PayloadShard
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.tensor_collectives import CollectivesPool


class EvalWeightSwapper:
    """Context managers that swap evaluation weights into the model and restore it afterwards.

    Construction is collective.

    Args:
        flat: The model.
        replicas: The assignment of ranks to replicas.
        comm: The communicator of all ranks.
        pool: Provides NCCL between the replicas.
    """

    def __init__(
        self, flat: FlatModel, replicas: ReplicaLayout, comm: Communicator, pool: CollectivesPool
    ) -> None:
        self._flat = flat
        self._replicas = replicas
        self._comm = comm
        self._payload = FlatParameterPacker(flat, {}, replicas.replica_comm)
        all_in_one_group = (0,) * comm.size
        self._group = ReplicaGroup(
            comm, replicas.replica_of_rank, all_in_one_group, self._payload.size, pool
        )

    @contextmanager
    def use_averaged_weights(self) -> Iterator[None]:
        """Put the model in eval mode with the average of all replicas' weights. Collective.

        Float buffers, which differ from rank to rank, are averaged over all ranks. The model is
        restored when the block ends without an error, from one saved shard on each rank.
        """
        with self.use_local_weights():
            if self._replicas.n_replicas == 1:
                yield
                return
            params = PayloadShard(self._payload, self._group, stop=self._payload.n_params)
            saved_K = params.read().clone()
            self._average()
            yield
            params.write(saved_K)

    def _average(self) -> None:
        shard = PayloadShard(self._payload, self._group)
        mean_K = shard.read()
        shard.mean(mean_K)
        shard.write(mean_K)

    @contextmanager
    def use_local_weights(self) -> Iterator[None]:
        """Put the model in eval mode with this replica's own weights. Collective.

        Float buffers are averaged over the replica's ranks. All buffers are restored when the block
        ends. Neither applies to a buffer that changes its shape, such as a growing table.
        """
        buffers = {name: buffer.clone() for name, buffer in self._flat.buffers.items()}
        self._payload.drop_resized_buffers(self._comm)
        self._payload.average_buffers()
        self._flat.module.eval()
        try:
            yield
        finally:
            self._flat.train()
            for name, buffer in self._flat.buffers.items():
                if name in buffers and buffer.shape == buffers[name].shape:
                    buffer.copy_(buffers[name])

    def metric_stats_over_replicas(
        self, results: dict[str, float], leader: int | None
    ) -> dict[str, float]:
        """Return each evaluation metric's min, mean and max over the model replicas.

        If Leader SGD has elected a `leader` replica, its value is included too.

        Collective.
        """
        values_MK = self._group.gather(list(results.values()))
        stats: dict[str, float] = {}
        for name, values_M in zip(results, values_MK.T, strict=True):
            stats |= {
                f"replica_{name}_min": float(values_M.min()),
                f"replica_{name}_mean": float(values_M.mean()),
                f"replica_{name}_max": float(values_M.max()),
            }
            if leader is not None:
                stats[f"leader_{name}"] = float(values_M[leader])
        return stats
