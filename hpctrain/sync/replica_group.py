"""The replicas that one rule reconciles, and how vectors cross between them.

A replica is the ranks that hold equal parameters: a single rank, or the ranks that an exchange with
a scope keeps equal. Place p of every replica carries part p of a vector to place p of the others,
so a vector leaves a replica once however many ranks it has; inside, the parts are put together
again. Where several replicas share a node, `NodeSum` sends one copy of a sum over the network.

Messages between replicas of several ranks.

Sums over replicas that share nodes: in the node's memory first, one copy crosses the network.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from hpctrain.state import State, shard_bounds
from hpctrain.transport.communicator import Communicator, Mailbox
from hpctrain.transport.topology import numbered, ranks_in

AllReduce = Callable[[Communicator, np.ndarray], None]
"""Collective. Sums a vector over ranks, in place."""


class NodeSum:
    """Sums vectors over ranks of which some share a node. Collective to make.

    Args:
        across: The ranks.
        nbytes: Of the longest vector.
    """

    def __init__(self, across: Communicator, nbytes: int) -> None:
        self._across = across
        self._window = across.node().window(nbytes)
        if across.topology.n_nodes > 1:
            across.cross()

    def __call__(self, part_K: np.ndarray, by: AllReduce) -> None:
        """Collective. In place: the sum, equal on all ranks; each node's ranks carry a share.

        Args:
            part_K: What is summed.
            by: How shares are summed between nodes.
        """
        across, window = self._across, self._window
        node, topology = across.node(), across.topology
        seats = min(len(topology.ranks_on(number)) for number in range(topology.n_nodes))
        boards = [piece[: part_K.nbytes].view(part_K.dtype) for piece in window.slices]
        boards[node.rank][:] = part_K
        window.fence()
        if node.rank < seats:
            mine = slice(*shard_bounds(part_K.size, node.rank, seats))
            total = boards[0][mine].copy()
            for board in boards[1:]:
                total += board[mine]
            if topology.n_nodes > 1:
                by(across.cross(), total)
            boards[0][mine] = total
        window.fence()
        part_K[:] = boards[0]
        window.fence()

    def close(self) -> None:
        """Collective. Free the shared memory."""
        self._window.close()


class Relay:
    """A replica's mailbox: its first rank posts and polls, and all its ranks see what arrives.

    Args:
        box: On the replica's first rank; None on the others.
        inside: The ranks of the replica.
    """

    def __init__(self, box: Mailbox | None, inside: Communicator) -> None:
        self._box, self._inside = box, inside

    def post(self, dest: int, payload: np.ndarray) -> None:
        """As `Mailbox.post`, with equal payloads on the ranks of the replica."""
        if self._box is not None:
            self._box.post(dest, payload)

    def poll(self) -> list[tuple[int, np.ndarray]]:
        """Collective over the replica. As `Mailbox.poll`; waits for no other replica."""
        return self._share([] if self._box is None else self._box.poll())

    def drain(self) -> list[tuple[int, np.ndarray]]:
        """Collective over the group. As `Mailbox.drain`."""
        return self._share([] if self._box is None else self._box.drain())

    def _share(self, messages: list[tuple[int, np.ndarray]]) -> list[tuple[int, np.ndarray]]:
        if self._inside.size == 1:
            return messages
        sizes = np.array([(source, payload.nbytes) for source, payload in messages], np.int64)
        told = sizes.tobytes() if self._inside.rank == 0 else None
        told = self._inside.broadcast_bytes(told, 0)
        if self._inside.rank > 0:
            rows = np.frombuffer(told, np.int64).reshape(-1, 2).tolist()
            messages = [(source, np.empty(nbytes, np.uint8)) for source, nbytes in rows]
        for _, payload in messages:
            self._inside.broadcast(payload, 0)
        return messages


def _as_it_is(comm: Communicator, vector_N: np.ndarray) -> None:
    comm.allreduce(vector_N)


class ReplicaGroup:
    """One rank's view of the replicas of its group. Collective over `comm` to make.

    Args:
        comm: All ranks, of whatever group.
        replica_of: Rank -> replica number.
        group_of: Rank -> group number; the ranks of a replica are in one group.
        n: Entries of the vectors that will travel.

    Attributes:
        rank: This rank's replica, numbered inside the group.
        size: Replicas in the group.
        inside: The ranks of this replica.
        across: The ranks at this rank's place in the group's replicas, numbered as these are; None
            on a rank without a place, where its replica has more ranks than the smallest of the
            group.
        everyone: Whether all ranks are in this group.
        part: What of a vector this rank carries; nothing without a place.
        group_of: As given.
        layout: Every rank's replica and group, which a checkpoint keeps.
    """

    def __init__(
        self, comm: Communicator, replica_of: Sequence[int], group_of: Sequence[int], n: int
    ) -> None:
        me, self.group_of = comm.rank, tuple(group_of)
        self.layout = " ".join(f"{r}/{g}" for r, g in zip(replica_of, group_of, strict=True))
        mine = [rank for rank in range(comm.size) if group_of[rank] == group_of[me]]
        self.everyone = len(mine) == comm.size
        replicas = numbered([replica_of[rank] for rank in mine])
        self.rank = replicas[mine.index(me)]
        self.size = max(replicas) + 1
        places = int(np.bincount(replicas).min())
        self.inside = comm.split_by(replica_of)
        place = self.inside.rank if self.inside.rank < places else None
        at = ranks_in(replica_of)
        places_of = [group * comm.size + at[r] for r, group in enumerate(group_of)]
        across = comm.split_by(places_of, order=numbered(replica_of))
        self.across = None if place is None else across
        self._parts = [slice(*shard_bounds(n, p, places)) for p in range(places)]
        self.part = self._parts[place] if place is not None else slice(0, 0)
        self._node_sum: NodeSum | None = None
        if self.across is not None and self.across.topology.n_nodes < self.across.size:
            longest = self._parts[0].stop - self._parts[0].start
            self._node_sum = NodeSum(self.across, longest * 8)

    def adopt(self, state: State) -> State:
        """Collective over the group. What a checkpoint holds of a rule, as these members have it.

        Where the rule had other members, vectors become their mean over the present ones, and what
        belongs to a single rank is left out. The first release kept no `layout`.
        """
        if state.counters.get("layout", self.layout) == self.layout:
            return state
        tensors = {}
        for name, placed in sorted(state.tensors.items()):
            if placed.placement != "per_rank":
                tensors[name] = replace(placed, tensor=placed.tensor.clone())
                self.mean(tensors[name].tensor.numpy())
        return State(tensors, state.counters)

    def sum(self, vector_N: np.ndarray, by: AllReduce = _as_it_is) -> None:
        """Collective over the group. In place: the sum over replicas, equal on all ranks.

        Args:
            vector_N: (n,) float32 or float64, equal on the ranks of a replica.
            by: How parts of it are summed between nodes.
        """
        if self.size == 1:
            return
        if self._node_sum is not None:
            self._node_sum(vector_N[self.part], by)
        elif self.across is not None:
            by(self.across, vector_N[self.part])
        self.spread(vector_N)

    def mean(self, vector_N: np.ndarray, by: AllReduce = _as_it_is) -> None:
        """Collective over the group. In place: the mean over replicas, equal on all ranks."""
        if self.size > 1:
            self.sum(vector_N, by)
            vector_N /= self.size

    def broadcast(self, vector_N: np.ndarray, root: int) -> None:
        """Collective over the group. In place: replica `root`'s vector; crosses each link once."""
        if self.size == 1:
            return
        if self.across is not None:
            self.across.broadcast(vector_N[self.part], root)
        if self.rank != root:
            self.spread(vector_N)

    def gather(self, numbers: Sequence[float]) -> np.ndarray:
        """Collective over the group. (size, len(numbers)) float64: what every replica said.

        `numbers` are equal on the ranks of a replica.
        """
        said = b""
        if self.across is not None:
            own = np.asarray(numbers, np.float64).tobytes()
            said = b"".join(self.across.allgather_bytes(own))
        if len(self._parts) < self.inside.size:
            said = self.inside.broadcast_bytes(said if self.inside.rank == 0 else None, 0)
        return np.frombuffer(said, np.float64).reshape(self.size, len(numbers))

    def receive(
        self, vector_N: np.ndarray, dests: Sequence[int], sources: Sequence[int]
    ) -> list[np.ndarray]:
        """Collective over the group. Send the vector to some replicas, take those of others.

        Every rank passes lists that fit those of the others.

        Returns:
            The vectors of `sources`, in that order, each (n,).
        """
        arrived = [np.empty_like(vector_N) for _ in sources]
        if self.across is not None:
            part, across = self.part, self.across
            under_way = [
                across.irecv(received[part], source)
                for received, source in zip(arrived, sources, strict=True)
            ]
            under_way += [across.isend(vector_N[part], dest) for dest in dests]
            for handle in under_way:
                handle.wait()
        for received in arrived:
            self.spread(received)
        return arrived

    def exchange_pieces(self, vector_N: np.ndarray) -> np.ndarray:
        """Collective over the group. (size, K): row i is this rank's piece of replica i's vector.

        A part is cut in `size` equal pieces, zeros behind its end. A rank without a place gets no
        columns.
        """
        if self.across is None:
            return np.empty((self.size, 0), vector_N.dtype)
        part_K = vector_N[self.part]
        piece = -(-part_K.size // self.size)
        padded = np.zeros(piece * self.size, vector_N.dtype)
        padded[: part_K.size] = part_K
        rows = np.empty_like(padded)
        self.across.ialltoall(padded, rows).wait()
        return rows.reshape(self.size, piece)

    def join_pieces(self, piece_K: np.ndarray, vector_N: np.ndarray) -> None:
        """Collective over the group. `vector_N` becomes what all ranks' pieces make up."""
        if self.across is not None:
            joined = self.gather_rows(piece_K).ravel()
            part_K = vector_N[self.part]
            part_K[:] = joined[: part_K.size]
        self.spread(vector_N)

    def gather_rows(self, row_K: np.ndarray) -> np.ndarray:
        """Collective over the ranks at this place. (size, K): every replica's row.

        Rows go round a ring, so that between nodes each crosses a link once; a non-blocking
        all-gather of Open MPI's would send it to every rank of the other node.
        """
        assert self.across is not None
        rows_MK = np.empty((self.size, row_K.size), row_K.dtype)
        rows_MK[self.rank] = row_K
        for turn in range(self.size - 1):
            leaving, arriving = ((self.rank - turn - late) % self.size for late in (0, 1))
            handle = self.across.irecv(rows_MK[arriving], (self.rank - 1) % self.size)
            self.across.isend(rows_MK[leaving], (self.rank + 1) % self.size).wait()
            handle.wait()
        return rows_MK

    def sum_pieces(self, numbers: np.ndarray) -> None:
        """Collective over the group. In place: sums, over all pieces, of numbers of each piece."""
        if self.across is not None:
            self.across.allreduce(numbers)
        else:
            numbers[...] = 0.0
        if self.inside.size > 1:
            self.inside.allreduce(numbers)

    def mailbox(self) -> Mailbox:
        """Collective over the group. Messages between replicas; `poll` is collective over each."""
        box = None
        if self.inside.rank == 0:
            assert self.across is not None
            box = self.across.mailbox()
        return Relay(box, self.inside)

    def close(self) -> None:
        """Collective over the group. Free the shared memory."""
        if self._node_sum is not None:
            self._node_sum.close()

    def spread(self, vector_N: np.ndarray) -> None:
        """Collective over the replica. In place: every place's part comes to all of its ranks."""
        if self.inside.size > 1:
            for place, part in enumerate(self._parts):
                self.inside.broadcast(vector_N[part], place)
