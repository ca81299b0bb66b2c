"""Restores the split of a run that began before `first_draws.py` could repeat an unseeded one."""

from __future__ import annotations

import base64
from collections.abc import Sized
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import Subset

from hpctrain.custom_loop.resume.instance_finder import InstanceFinder


def restore_split(dataset: Any, encoded: str) -> bool:
    """Give a `Subset` its stored samples, and the split's other parts the rest. Local.

    Args:
        dataset: A loader's dataset.
        encoded: One bit for each sample of the whole dataset, in base 64.

    Returns:
        False if nothing has changed, because the subset has those samples or another size.
    """
    if (found := _find_members(dataset)) is None:
        return False
    base, is_member_N = found
    bits = np.unpackbits(np.frombuffer(base64.b64decode(encoded), np.uint8))
    was_member_N = bits[: len(base)].astype(bool)
    if was_member_N.shape != is_member_N.shape or was_member_N.sum() != is_member_N.sum():
        return False
    # Each sample that has entered the subset changes places with one that has left it.
    entered = np.flatnonzero(is_member_N & ~was_member_N)
    left = np.flatnonzero(was_member_N & ~is_member_N)
    if not len(entered):
        return False
    replacement_N = np.arange(len(base))
    replacement_N[entered] = left
    replacement_N[left] = entered
    # The parts may be taken from copies of one dataset that have different transforms.
    for part in InstanceFinder(Subset).find_new():
        if type(part.dataset) is type(base) and len(part.dataset) == len(base):
            indices = np.asarray(part.indices, np.int64)
            # A part that overlaps the subset only partly belongs to another selection.
            if is_member_N[indices].sum() in (0, len(indices), is_member_N.sum()):
                part.indices = replacement_N[indices].tolist()
    return True


def _find_members(dataset: Any) -> tuple[Sized, NDArray[np.bool_]] | None:
    """Return the dataset inside nested subsets, and which of its samples the outermost holds."""
    if type(dataset) is not Subset:
        return None
    indices = np.arange(len(dataset))
    while type(dataset) is Subset:
        indices = np.asarray(dataset.indices, np.int64)[indices]
        dataset = dataset.dataset
    is_member_N = np.zeros(len(dataset), bool)
    is_member_N[indices] = True
    return dataset, is_member_N
