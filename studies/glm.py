"""Closed forms of the gradient diversity B_S for generalized linear models, l_i(x_i . w).

The gradient of sample i is r_i x_i with the residual r_i = l_i'(x_i . w), so B_S depends only on
the features and one number per sample. These bounds hold for any residuals:

    B_S >= n min_i |x_i|² / sigma_max(X)²     attained if r is the top left singular vector of X
                                              and all rows have equal norms
    n d / (sqrt(n) + sqrt(d))²                the same for random features; of order min(n, d)
    B_S >= n / (rho + 1)                      rho: maximum degree of the graph that connects
                                              samples which share a feature

They are far below the values that real residuals give. They describe the data, whereas a
measurement describes the training.

Source: D. Yin et al., AISTATS 2018, arXiv 1706.05699, section 4 (generalized linear functions,
random and sparse features). The constants were derived anew; tests/studies/test_glm.py checks them.
"""

from __future__ import annotations

import math

import numpy as np


def b_s(x_ND: np.ndarray, residual_N: np.ndarray) -> float:
    """Return the gradient diversity B_S of a generalized linear model. Pure.

    B_S = n sum r_i² |x_i|² / |X' r|², or inf if the gradients cancel.

    Args:
        x_ND: (n, d) the features.
        residual_N: (n,) the residuals l_i'(x_i . w).
    """
    x = np.asarray(x_ND, np.float64)
    r = np.asarray(residual_N, np.float64)
    gradient_D = x.T @ r
    norm_sq = float(gradient_D @ gradient_D)
    sum_sq = float(r**2 @ (x**2).sum(1))
    return len(x) * sum_sq / norm_sq if norm_sq else math.inf


def feature_bound(x_ND: np.ndarray) -> float:
    """Return a lower bound on a generalized linear model's gradient diversity B_S. Pure.

    It depends only on the (n, d) feature matrix, and holds for any residuals.
    """
    x = np.asarray(x_ND, np.float64)
    return len(x) * float((x**2).sum(1).min()) / float(np.linalg.norm(x, 2)) ** 2


def worst_residuals(x_ND: np.ndarray) -> np.ndarray:
    """Return the (n,) residuals that give a generalized linear model the least gradient diversity.

    They attain `feature_bound` if all rows of the feature matrix have equal norms.

    Pure.
    """
    left, _, _ = np.linalg.svd(np.asarray(x_ND, np.float64), full_matrices=False)
    top_N: np.ndarray = left[:, 0]
    return top_N


def random_feature_bound(samples: int, features: int) -> float:
    """Return a lower bound on the gradient diversity B_S of a linear model on random features.

    The features are independent and have unit variance. Pure.
    """
    n = samples
    d = features
    return n * d / (math.sqrt(n) + math.sqrt(d)) ** 2


def conflicts(x_ND: np.ndarray) -> int:
    """Return the largest number of other samples with which any sample shares a non-zero feature.

    This is rho, the maximum degree of the conflict graph of the (n, d) feature matrix.

    Holds an (n, n) matrix in memory. Pure.
    """
    used = (np.asarray(x_ND) != 0).astype(np.float32)
    shared = used @ used.T > 0
    np.fill_diagonal(shared, False)
    return int(shared.sum(1).max())


def conflict_bound(x_ND: np.ndarray) -> float:
    """Return a lower bound on the gradient diversity B_S of a linear model on sparse features.

    It is n / (rho + 1), where each of the n samples shares features with at most rho others. Pure.
    """
    return len(x_ND) / (conflicts(x_ND) + 1.0)
