"""A sharded model with all four methods, on the simulated GPU with interpreted Triton kernels.

`tests/trainings/test_sharded_example.py` launches this file on six ranks, with TRITON_INTERPRET=1.
"""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import hpctrain
from hpctrain.batch import Diversity
from hpctrain.compress.topk.fused import check
from tests.ranks import ddp_scripts, sharded_scripts
from tests.ranks.sharded_scripts import TOPK, Net, on_nodes, request_stop, shard, weights
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_dtensor import Linear, with_dtensors

world, folder, meshes = ddp_scripts.world, ddp_scripts.folder, sharded_scripts.meshes


@pytest.mark.ranks(6, limit_s=850)
@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # NumPy's, in masked lanes
@pytest.mark.filterwarnings("ignore:FSDP2.* returned a view")  # as all simulated results are
def test_three_nodes_with_leaders_stop_and_resume(world, folder, meshes, monkeypatch):
    def train(device, name, stop_at=None):
        with torch._C.DisableTorchFunction():
            model = shard(Net(Linear if device == "cuda" else nn.Linear), meshes(3, 2))
        optimizer = torch.optim.AdamW(model.parameters(), 0.001)
        data = ddp_scripts.dataset(48)
        loader = DataLoader(data, 2, sampler=DistributedSampler(data))
        methods = {"exchange": TOPK, "groups": "auto", "batch": Diversity(batch_max=24)}
        run = {"out": folder / name, "comm": on_nodes(world, 0, 0, 1, 1, 2, 2)}
        with hpctrain.track(model, optimizer, loader=loader, **methods, **run) as track:
            for index, (x, y) in enumerate(loader):
                (model(x.to(device)) - y.to(device)).square().mean().backward()
                if track.update_due():
                    optimizer.step()
                    optimizer.zero_grad()
                if index == stop_at:
                    request_stop(track)
            return weights(model).cpu(), track.model.algorithm

    on_cpu, _ = train("cpu", "cpu")
    monkeypatch.setattr(check, "compare_with_reference", lambda *_: "")  # it has its own test
    with one_gpu(monkeypatch, interprets=True) as gpu:
        with_dtensors(gpu, monkeypatch)
        whole, algorithm = train("cuda", "whole")
        with pytest.raises(SystemExit):
            train("cuda", "parts", stop_at=1)
        resumed, _ = train("cuda", "parts")
    for words in ("selected with triton", "slice leaders in groups", "low-rank part of rank"):
        assert words in algorithm.lower()
    assert torch.equal(resumed, whole)
    # Rounding may change single selections.
    assert (whole - on_cpu).norm() < 0.05 * (on_cpu - weights(Net())).norm()
