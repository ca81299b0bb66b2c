"""Non-IID partitions of the training set among ranks, and the train/validation split.

    shard:      sort by label, cut into P contiguous pieces of equal size
    dirichlet:  for each class k: p ~ Dirichlet(alpha·1_P), rank r gets the share p_r of class k

Small alpha gives each rank few classes and unequal amounts of data; large alpha approaches equal
mixtures. Source of `shard`: McMahan et al., arXiv:1602.05629, section 3 (there two pieces per
client); of `dirichlet`: Yurochkin et al., arXiv:1905.12022, section 4. Deliberate difference: no
minimum size, a rank's part may be empty.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from hpctrain.data.spec import Samples
from hpctrain.data.stateless_rng import RngPurpose, make_seeded_generator
from hpctrain.errors import ConfigError, DataError
from hpctrain.state import shard_bounds

if TYPE_CHECKING:
    from hpctrain.data.config import Source

Shards = list[np.ndarray]
"""The sample indices of each rank."""


def partition_dataset(source: Source, train: Samples, size: int, seed: int) -> Shards | None:
    """Divide the training samples among the ranks unevenly by class, to simulate non-IID data.

    Returns each rank's sample indices as `data.partition` prescribes, or None for "iid", where all
    ranks draw from one global shuffle.

    The result is identical on all ranks.

    Raises:
        ConfigError: A Dirichlet partition is requested, but the samples have no labels.
    """
    if source.partition == "iid":
        return None
    labels_N = train.labels()
    if source.partition == "shard":
        return partition_by_label(labels_N, len(train), size)
    assert source.alpha is not None
    return partition_dirichlet(labels_N, size, source.alpha, seed)


def partition_by_label(labels_N: np.ndarray | None, n_samples: int, size: int) -> Shards:
    """Sort the samples by label and cut them into one contiguous shard per rank.

    Without labels (text, regression) the samples stay in their stored order.
    """
    order = np.arange(n_samples) if labels_N is None else np.argsort(labels_N, kind="stable")
    pieces = [order[slice(*shard_bounds(n_samples, rank, size))] for rank in range(size)]
    return [_to_compact_index_dtype(np.sort(piece), n_samples) for piece in pieces]


def partition_dirichlet(labels_N: np.ndarray | None, size: int, alpha: float, seed: int) -> Shards:
    """Divide each class among the ranks in Dirichlet(alpha) proportions; return the shards.

    Raises:
        ConfigError: the samples have no labels.
    """
    if labels_N is None:
        raise ConfigError(
            'data.partition = "dirichlet" needs class labels, and these data have none; use '
            '"shard" or "iid"'
        )
    rng = make_seeded_generator(RngPurpose.PARTITION, seed)
    parts: list[list[np.ndarray]] = [[] for _ in range(size)]
    for label in np.unique(labels_N):
        members = rng.permutation(np.flatnonzero(labels_N == label))
        shares = rng.dirichlet(np.full(size, alpha))
        cuts = np.round(np.cumsum(shares)[:-1] * len(members)).astype(np.int64)
        for part, piece in zip(parts, np.split(members, cuts), strict=True):
            part.append(piece)
    return [_to_compact_index_dtype(np.sort(np.concatenate(part)), len(labels_N)) for part in parts]


def train_test_split(
    labels_N: np.ndarray | None, n_samples: int, fraction: float, instead: str = ""
) -> tuple[np.ndarray, np.ndarray]:
    """Return (train, validation) indices of a stratified random split.

    The split is the same for every seed, so that runs are comparable.

    Args:
        labels_N: Class labels; None gives an unstratified split.
        n_samples: The size of the dataset.
        fraction: The fraction of each class to hold out, `data.test_fraction`.
        instead: An alternative remedy to suggest in the error message.

    Raises:
        DataError: One of the two splits would be empty.
    """
    share = f"{fraction:g}" if labels_N is None else f"{fraction:g} of each class"
    rng = make_seeded_generator(RngPurpose.SPLIT)
    is_test = np.zeros(n_samples, bool)
    labels_N = np.zeros(n_samples, np.int64) if labels_N is None else labels_N
    for label in np.unique(labels_N):
        members = rng.permutation(np.flatnonzero(labels_N == label))
        is_test[members[: round(fraction * len(members))]] = True
    if is_test.all() or not is_test.any():
        alternative = f", or {instead}" if instead else ""
        raise DataError(
            f"data.test_fraction = {share} holds out {'all' if is_test.any() else 'none'} of the "
            f"{n_samples:,} samples; change it{alternative}"
        )
    return np.flatnonzero(~is_test), np.flatnonzero(is_test)


def _to_compact_index_dtype(indices: np.ndarray, n_samples: int) -> np.ndarray:
    return indices.astype(np.uint32 if n_samples <= 2**32 else np.int64)
