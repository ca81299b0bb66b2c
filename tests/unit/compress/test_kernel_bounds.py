"""The kernel of sparse rounds stays within its buffers, which numba does not normally check."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.cold]

EVERY_ELEMENT_IS_A_CANDIDATE = """
import numpy as np
from hpctrain.research.sync.sparse_rounds_numba import add_change_and_select

for n in (1, 63, 64, 130):
    residual, center, params, values = np.ones((4, n), np.float32)
    indices, norms = np.empty(n, np.uint32), np.empty(1)
    assert add_change_and_select(residual, 1, center, params, n, 1, indices, values, norms) == n
"""


def test_a_chunk_of_equal_values_fits_into_the_buffer_of_candidates():
    variables = os.environ | {"NUMBA_BOUNDSCHECK": "1"}
    subprocess.run([sys.executable, "-c", EVERY_ELEMENT_IS_A_CANDIDATE], env=variables, check=True)
