"""The reference for the orthogonal outer step."""

from __future__ import annotations

import numpy as np


def muon_orthogonal(matrix):
    """Apply the three polynomials of Muon's iterations to the singular values."""
    u, s, vt = np.linalg.svd(matrix, full_matrices=False)
    s = s / np.sqrt(1.02 * np.linalg.norm(s**2))
    for a, b, c in (
        (8.3837, -24.7659, 18.3571),
        (4.0434, -3.0114, 0.5695),
        (3.5056, -2.6267, 0.5257),
    ):
        s = a * s + b * s**3 + c * s**5
    return u * s @ vt
