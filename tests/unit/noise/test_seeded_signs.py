"""The sketches' signs stay those that torch draws, so that resumed runs measure alike."""

import pytest
import torch

from hpctrain.noise.seeded_draws import draw_signs


@pytest.mark.parametrize("seed", [0, 11_000_033, 2**32 + 5, 2**63 - 1, -3])
def test_the_signs_are_those_of_torch(seed):
    bits = torch.randint(0, 2, (5000,), generator=torch.Generator().manual_seed(seed % 2**63))
    assert torch.equal(draw_signs(seed, 5000), 2.0 * bits - 1.0)
