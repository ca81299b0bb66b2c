"""Whether all ranks have built the same model, before any of its tensors travels."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from itertools import zip_longest

from torch import Tensor

from hpctrain.errors import ConfigError
from hpctrain.transport.communicator import Communicator


def require_alike(comm: Communicator, named: Iterable[tuple[str, Tensor]], what: str) -> None:
    """Collective. Refuse tensors that differ between ranks in number, shape or dtype.

    Args:
        comm: The ranks.
        named: This rank's, in order; the names are for the message alone.
        what: What they are, such as "buffers".

    Raises:
        ConfigError: on all ranks; names the first difference.
    """
    own = [(name, f"{tuple(tensor.shape)} {tensor.dtype}") for name, tensor in named]
    digest = hashlib.blake2b(repr([kind for _, kind in own]).encode(), digest_size=8).digest()
    digests = comm.allgather_bytes(digest)
    if len(set(digests)) == 1:
        return
    other = next(rank for rank, found in enumerate(digests) if found != digests[0])
    pairs = zip_longest(
        comm.broadcast_json(own), comm.broadcast_json(own, other), fillvalue=("", "")
    )
    first, second = (
        f'"{name}" {kind}' if kind else "no more"
        for name, kind in next((a, b) for a, b in pairs if a[1] != b[1])
    )
    raise ConfigError(
        f"the ranks' models differ in their {what}: rank 0 has {first} where rank {other} has "
        f"{second}. Build and freeze the same model on all ranks; count classes or words in all "
        "of the data, not in a rank's share"
    )
