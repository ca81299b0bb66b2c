"""`sync.gather`: a loss of all ranks' rows trains as in one process."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from hpctrain import attach, share
from hpctrain.errors import UsageError
from hpctrain.transport.threads import run_threads

pytestmark = pytest.mark.slow


def clip(samples: int, batch: int, weighted: bool = False, comm=None) -> np.ndarray:
    """Weights after some steps of CLIP's loss, whose temperature is trained too."""
    generator = torch.Generator().manual_seed(samples)
    pairs = torch.randn(samples, 2, 4, generator=generator, dtype=torch.float64)
    torch.manual_seed(0)
    model = nn.ModuleList([nn.Linear(4, 3), nn.Linear(4, 3), nn.ParameterList([torch.ones(())])])
    images, texts, (log_scale,) = model.double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    loader, sync = DataLoader(TensorDataset(pairs, torch.arange(samples)), batch), None
    if comm is not None:
        loader, sync = share(loader, comm=comm), attach(model, optimizer, comm=comm)
    for _ in range(2):
        for x, numbers in loader:
            optimizer.zero_grad()
            a, b = functional.normalize(images(x[:, 0])), functional.normalize(texts(x[:, 1]))
            if sync is not None:
                a, b, numbers = sync.gather(a), sync.gather(b), sync.gather(numbers)
            logits, right = log_scale.exp() * a @ b.T, numbers - numbers[0]
            loss = functional.cross_entropy(logits, right) + functional.cross_entropy(
                logits.T, right
            )
            sync.backward(loss, samples=len(x)) if weighted else loss.backward()
            optimizer.step()
    return torch.cat([p.detach().flatten() for p in model.parameters()]).numpy().copy()


@given(st.integers(1, 3), st.integers(2, 12), st.integers(2, 7), st.booleans())
@settings(max_examples=20, deadline=None)
def test_a_contrastive_loss_trains_as_in_one_process(size, samples, batch, weighted):
    """This holds even if the last batch has fewer samples than there are ranks."""
    alone = clip(samples, batch)
    for result in run_threads(size, lambda comm: clip(samples, batch, weighted, comm)):
        np.testing.assert_allclose(result, alone, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize(
    "dtype", [torch.bool, torch.uint8, torch.float16, torch.bfloat16, torch.float32, torch.cfloat]
)
def test_rows_are_gathered_unchanged_in_rank_order(dtype):
    rows = torch.randn(6, 2, 3, generator=torch.Generator().manual_seed(0)).to(dtype)
    cuts = [0, 3, 3, 6]

    def rank_program(comm):
        with attach(nn.Linear(1, 1), comm=comm) as sync:
            result = sync.gather(rows[cuts[comm.rank] : cuts[comm.rank + 1]])
            assert result.dtype == dtype
            assert torch.equal(result, rows)

    run_threads(3, rank_program)


def test_validation_during_a_padding_batch_gathers_all_rows():
    """One rank has only a padding sample in the last training batch."""

    def rank_program(comm):
        loader = share(DataLoader(torch.arange(5.0)[:, None], 4), comm=comm)
        with attach(nn.Linear(1, 1), comm=comm) as sync:
            result = []
            for x in loader:
                result.append(sync.gather(x).flatten().tolist())
                with torch.no_grad():
                    scores = torch.cat(list(loader))
                result.append(sync.gather(scores).flatten().sort().values.tolist())
            return result

    all_rows = [0, 1, 2, 3, 4]
    assert run_threads(2, rank_program) == [[[0, 1, 2, 3], all_rows, [4], all_rows]] * 2


@pytest.mark.parametrize(
    ("use", "message"),
    [
        (lambda sync, x: sync.gather(x.sum()), r"a row for each sample.*rank 1 \[\]"),
        (lambda sync, x: sync.gather(x.tolist()), r"a row for each sample.*rank 1 \[\] \[\["),
        (lambda sync, x: sync.gather(x[:, sync.rank :]), r"rank 0 \[2, 3\].*rank 1 \[2, 2\]"),
        (
            lambda sync, x: (
                (sync.gather(x) if sync.rank else (sync.gather(x), x)[1]).sum().backward()
            ),
            r"rank 0 in backward\(\), rank 1 in the gradient of sync.gather.*all must diff",
        ),
    ],
)
def test_mismatched_gather_calls_are_rejected(use, message):
    def rank_program(comm):
        model = nn.Linear(3, 3)
        sync = attach(model, comm=comm)
        with pytest.raises(UsageError, match=message):
            use(sync, model(torch.ones(2, 3)))

    run_threads(2, rank_program)
