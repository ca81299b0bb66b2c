"""AdamW before top-k selection matches torch's AdamW when everything is sent."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hpctrain.compress.topk.adam_second_moment import AdamHyperparams, AdamSecondMoment
from hpctrain.compress.topk.error_feedback import ErrorFeedback, PreTopkUpdateRule
from tests.support.topk_kernels import make_kernels, with_each_kernel

SIZES = [70, 40, 30]
WHERE = [slice(0, 70), slice(70, 110), slice(110, 140)]
N = sum(SIZES)


@with_each_kernel
@pytest.mark.parametrize("betas", [(0.9, 0.99), (0.0, 0.9)])
def test_matches_torch_adamw_with_sometimes_unused_parameters(kernel, betas):
    """The second parameter has no loss at every third step, and a step in between is refused."""
    generator = torch.Generator().manual_seed(0)
    expected = [torch.randn(size, generator=generator).requires_grad_() for size in SIZES]
    params_N = torch.cat([part.detach() for part in expected])
    adamw = torch.optim.AdamW(expected, lr=0.1, betas=betas, eps=1e-3, weight_decay=0.0)
    updates, grad_N = np.zeros(len(SIZES)), torch.zeros(N)
    second = AdamSecondMoment(AdamHyperparams(betas, 1e-3, 1), params_N, updates, np.array(SIZES))
    feedback = ErrorFeedback(
        PreTopkUpdateRule(betas[0]), grad_N, [], params_N, second_moment=second
    )
    kernels = make_kernels(kernel, block=64)
    for step in range(9):
        feedback.begin_step(0.1)
        grad_N.normal_(generator=generator)
        if step == 4:
            feedback.compute_accumulator(kernels)
            grad_N.normal_(generator=generator)
            feedback.begin_step(0.1)
        missed = [1] if step % 3 == 2 else []
        for position, (part, where) in enumerate(zip(expected, WHERE, strict=True)):
            part.grad = None if position in missed else grad_N[where].clone()
        adamw.step()
        looked = feedback.sample_accumulator(slice(1, None, 3))
        feedback.compute_accumulator(kernels)
        update = feedback.acc_N.clone()
        np.testing.assert_allclose(looked, update[1::3], rtol=1e-5, atol=1e-7)
        frozen = [WHERE[position] for position in missed]
        feedback.commit_step(sent_all=True, frozen=frozen)
        updates += 1.0
        for position in missed:
            updates[position] -= 1.0
            update[WHERE[position]] = 0.0
        params_N -= update
        torch.testing.assert_close(params_N, torch.cat([p.detach() for p in expected]))
