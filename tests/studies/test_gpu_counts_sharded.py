"""Top-k adds few launches and little memory to HSDP's step on a GPU, and `plan` knows how much."""

import pytest
import torch

from benchmarks.gpu.counts.sharded import LlamaJob, count_added_cost
from hpctrain.analysis.plan.forecast import forecast
from hpctrain.analysis.plan.methods import METHODS
from hpctrain.analysis.plan.network import Network, NetworkLink
from hpctrain.analysis.plan.workload import Workload

pytestmark = pytest.mark.skipif(
    torch.__version__ < "2.6", reason="fully_shard is public from torch 2.6 on"
)


def test_a_llama_of_7_billion_parameters_stays_within_its_launches_and_memory():
    cost = count_added_cost(LlamaJob())
    assert 300 < cost.launches <= 360
    assert 8 < cost.peak <= 12, "two residuals take 8 bytes"

    work = Workload(7 * 10**9, 2.0, 10_000, ranks_per_node=4, has_gpus=True, gpu_bytes=80 * 10**9)
    (topk,) = (method for method in METHODS if method.name == "topk")
    planned = forecast(work, Network(NetworkLink(30e-6, 25e9 / 8)), topk, nodes=4, batch=0)
    assert planned.sharded
    assert planned.extra_bytes == pytest.approx(cost.peak * work.parameters / 4, rel=0.02)
    assert planned.step_s < 2.15, "the exchange overlaps with the backward pass"
