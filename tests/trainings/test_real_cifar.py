"""The whole of CIFAR-10 out of its archive, which takes 20 s to unpack."""

from __future__ import annotations

import numpy as np
import pytest

from hpctrain.data import CifarBinary
from tests.support.data_files import load


@pytest.mark.release
@pytest.mark.data
def test_cifar_10_has_its_known_sizes_class_counts_and_statistics(data_root):
    data = load(CifarBinary(root=str(data_root)))
    assert (len(data.train), len(data.test)) == (50_000, 10_000)
    assert np.bincount(data.train.labels()).tolist() == [5000] * 10
    assert np.bincount(data.test.labels()).tolist() == [1000] * 10
    mean = np.array(data.train.mean_C) / 255
    np.testing.assert_allclose(mean, [0.4914, 0.4822, 0.4465], atol=1e-4)
    std = np.array(data.train.std_C) / 255
    np.testing.assert_allclose(std, [0.2470, 0.2435, 0.2616], atol=1e-4)
