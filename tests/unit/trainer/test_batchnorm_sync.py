"""torch's `SyncBatchNorm` normalizes over all ranks, in configured runs and with `attach`."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import hpctrain
from hpctrain.config.loader import load_config_from_dict
from hpctrain.models.sync_batchnorm import TorchSyncBatchNorms
from hpctrain.trainer.batchnorm_sync import BatchNormSync
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

pytestmark = pytest.mark.slow


def data():
    """Batches of 13 leave a last one of two samples, which not every rank gets a part of."""
    inputs = torch.randn(36, 4, generator=torch.Generator().manual_seed(0))
    targets = inputs[:, :2].square()
    return TensorDataset(inputs[8:], targets[8:]), TensorDataset(inputs[:8], targets[:8])


class SyncNormAndActivation(nn.SyncBatchNorm):
    def forward(self, inputs):
        return super().forward(inputs).tanh()


class NormAndActivation(nn.BatchNorm1d):
    def forward(self, inputs):
        parameters = self.running_mean, self.running_var, self.weight, self.bias
        return F.batch_norm(inputs, *parameters, self.training, 0.3).tanh()


NORMS = {"sync": nn.SyncBatchNorm, "subclass": SyncNormAndActivation, "own": NormAndActivation}


def network(spec=None, norm="sync"):
    blocks = [nn.Sequential(nn.Linear(4, 4), NORMS[norm](4), nn.Tanh()) for _ in range(2)]
    return nn.Sequential(*blocks, nn.Linear(4, 2))


def train(out, ranks, steps=6, norm="sync", **tables):
    tree = {
        "data": {"kind": f"{__name__}:data"},
        "model": {"kind": f"{__name__}:network", "args": {"norm": norm}},
        "batch": {"batch_global": 13},
        "lr": {"base": 0.1, "schedule": "constant"},
        "record": {"progress": "none"},
    } | tables
    tree["train"] = {"steps": steps} | tables.get("train", {})
    options = TrainCommandOptions(out=out, resume="auto")
    run_threads(
        ranks,
        lambda comm: run_training(ProcessGroupInfo(comm), load_config_from_dict(tree), options),
        node_of=range(ranks),
    )
    return load_file(out / "model.safetensors")


def assert_equal(first, second):
    torch.testing.assert_close(first, second, rtol=0, atol=0)


@pytest.mark.parametrize(
    "settings", [{}, {"norm": "subclass"}, {"train": {"recompute": True}}], ids=str
)
def test_a_configured_run_does_not_depend_on_the_number_of_ranks(settings, tmp_path):
    alone, together = (train(tmp_path / str(ranks), ranks, **settings) for ranks in (1, 3))
    torch.testing.assert_close(together, alone, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(
    "tables",
    [
        {"batch": {"batch_global": 13, "micro_batch": 4}},  # one rank has a pass more
        {"exchange": {"kind": "topk", "dense_below": 0}},
        {"exchange": {"scope": "size:2"}, "sync": [{"kind": "average", "every": 3}]},
    ],
    ids=["unequal passes", "top-k", "replicas"],
)
def test_a_synchronized_run_resumes_exactly(tables, tmp_path):
    ranks = 4 if "sync" in tables else 3
    train(tmp_path / "resumed", ranks, steps=3, **tables)
    resumed, whole = (train(tmp_path / name, ranks, **tables) for name in ("resumed", "whole"))
    assert_equal(resumed, whole)


def script(out, ranks, steps=6, norm="sync", **options):
    def program(comm):
        torch.manual_seed(0)
        model = network(norm=norm)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        sync = hpctrain.attach(model, optimizer, comm=comm, **options)
        loader = hpctrain.share(DataLoader(data()[0], batch_size=13), comm=comm)
        with sync, hpctrain.track(model, optimizer, loader=loader, out=out, comm=comm) as track:
            for _ in track.epochs(steps // 3):
                for inputs, targets in loader:
                    optimizer.zero_grad()
                    F.mse_loss(model(inputs), targets).backward()
                    optimizer.step()
        return model.state_dict()

    return run_threads(ranks, program)[0]


@pytest.mark.parametrize("settings", [{}, {"norm": "own", "sync_batchnorm": True}], ids=str)
def test_a_script_with_attach_does_not_depend_on_the_number_of_ranks(settings, tmp_path):
    alone = script(tmp_path / "alone", 1, norm=settings.get("norm", "sync"))
    script(tmp_path / "resumed", 3, steps=3, **settings)
    resumed = script(tmp_path / "resumed", 3, **settings)
    torch.testing.assert_close(resumed, alone, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize("run", [train, script])
def test_a_run_that_began_with_local_statistics_keeps_them(run, tmp_path, monkeypatch, capsys):
    shorter = TensorDataset(*(part[:23] for part in data()[0].tensors)), data()[1]
    monkeypatch.setitem(globals(), "data", lambda: shorter)  # no rank gets a single sample
    with monkeypatch.context() as patch:
        patch.setattr(TorchSyncBatchNorms, "communicates", False)
        patch.setattr(TorchSyncBatchNorms, "counters", {})
        whole = run(tmp_path / "whole", 2, steps=9)
        run(tmp_path / "resumed", 2, steps=3)
    run(tmp_path / "resumed", 2, steps=6)
    assert_equal(run(tmp_path / "resumed", 2, steps=9), whole)
    assert capsys.readouterr().err.count("keeps normalizing each rank's samples") == 2


def network_with_both_norms(spec):
    return nn.Sequential(nn.BatchNorm1d(4), nn.SyncBatchNorm(4), nn.Linear(4, 2))


def test_a_pass_on_padding_leaves_the_statistics_of_an_ordinary_layer(tmp_path, monkeypatch):
    """Rank 0 makes two passes and rank 1 only one, so rank 1 adds a pass on padding."""
    counts = []
    pass_padding = BatchNormSync.pass_padding

    def count_batches(self, autocast):
        ordinary, synchronized, _ = self._flat.module
        pass_padding(self, autocast)
        counts.append((int(ordinary.num_batches_tracked), int(synchronized.num_batches_tracked)))
        assert not ordinary.running_mean.any()

    monkeypatch.setattr(BatchNormSync, "pass_padding", count_batches)
    model = {"kind": f"{__name__}:network_with_both_norms"}
    train(tmp_path, 2, steps=1, model=model, batch={"batch_global": 9, "micro_batch": 4})
    assert counts == [(0, 1)]
