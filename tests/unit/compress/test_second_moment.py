"""AdamW before top-k selection matches torch's AdamW when everything is sent."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hpctrain.compress.adam_second_moment import Scaling, SecondMoment
from hpctrain.compress.error_feedback import Feedback, LocalRule
from hpctrain.compress.error_feedback_gpu import DeviceFeedback

SIZES = [70, 40, 30]
WHERE = [slice(0, 70), slice(70, 110), slice(110, 140)]
N = sum(SIZES)


@pytest.mark.parametrize("on_host", [True, False])
@pytest.mark.parametrize("betas", [(0.9, 0.99), (0.0, 0.9)])
def test_it_is_torchs_adamw_also_of_parameters_reached_now_and_then(on_host, betas):
    """The second parameter has no loss at every third step, and a step in between is refused."""
    generator = torch.Generator().manual_seed(0)
    expected = [torch.randn(size, generator=generator).requires_grad_() for size in SIZES]
    params_N = torch.cat([part.detach() for part in expected])
    adamw = torch.optim.AdamW(expected, lr=0.1, betas=betas, eps=1e-3, weight_decay=0.0)
    updates, grad_N = np.zeros(len(SIZES)), torch.zeros(N)
    second = SecondMoment(Scaling(betas, 1e-3, 1), params_N, updates, np.array(SIZES))
    rule, sums = LocalRule(betas[0]), np.zeros(N, np.float32)
    feedback = (
        Feedback(rule, grad_N.numpy(), [], params_N.numpy(), second=second, block=64)
        if on_host
        else DeviceFeedback(rule, grad_N, params_N, sums, second, waits=True)
    )
    for step in range(9):
        feedback.begin(0.1)
        grad_N.normal_(generator=generator)
        if step == 4:
            feedback.total()
            grad_N.normal_(generator=generator)
            feedback.begin(0.1)
        missed = [1] if step % 3 == 2 else []
        for position, (part, where) in enumerate(zip(expected, WHERE, strict=True)):
            part.grad = None if position in missed else grad_N[where].clone()
        adamw.step()
        looked = feedback.sample(slice(1, None, 3)).copy()
        update = torch.from_numpy(feedback.total()[0].copy())
        np.testing.assert_allclose(looked, update[1::3], rtol=1e-5, atol=1e-7)
        frozen = [WHERE[position] for position in missed]
        feedback.commit(sent_all=True, kept=frozen)
        updates += 1.0
        for position in missed:
            updates[position] -= 1.0
            update[WHERE[position]] = 0.0
        params_N -= update
        torch.testing.assert_close(params_N, torch.cat([p.detach() for p in expected]))
