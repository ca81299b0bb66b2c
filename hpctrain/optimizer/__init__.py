"""Optimizers for the flat parameter vector: SGD, AdamW, Muon, and any `torch.optim` class.

The learning rate is configured in [lr], and is passed to every `step(lr, batch)`.

With `half_life_batch` = B0, the moments keep their half-life in samples when the batch size
changes: an update of B samples uses momentum^(B / B0) (sgd) or b2^(B / B0) (adamw) instead of
momentum or b2. AdamW then divides v by 1 - b2^(samples so far / B0), the sum of its weights. With
sgd, a gradient moves the parameters by lr / (1 - momentum) in total, so a longer half-life also
moves them farther.

Source: Marek et al. 2025, arXiv 2507.07101, who keep the half-life of b2 constant in tokens and
leave b1 unchanged. The same rule for SGD's momentum, and the bias correction of v for a changing
batch size, are ours.
"""

from __future__ import annotations

from hpctrain.optimizer.config import AdamW, CustomOptimizer, OptimizerConfig, Sgd

__all__ = ["AdamW", "CustomOptimizer", "OptimizerConfig", "Sgd"]
