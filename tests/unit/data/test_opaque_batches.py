"""Whatever a collate function returns reaches the model, with each micro-batch collated apart."""

from __future__ import annotations

from collections import UserDict
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_sequence, pad_sequence

from hpctrain.config.loader import load_config_from_dict
from hpctrain.data import CustomData
from hpctrain.data.loading.opaque_batch import OpaqueBatch
from hpctrain.params.flat import FlatModel
from hpctrain.research.noise.full_dataset_diversity import measure_diversity
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.data_files import load
from tests.support.fake_gpu import one_gpu
from tests.support.recorded import lines, losses


def molecules(sizes=(1, 1, 3, 2, 1) * 8, scale=1.0):
    return [torch.randn(size, 4) * float(scale) for size in sizes]


def joined(items):
    graph = torch.cat([torch.full((len(item),), index) for index, item in enumerate(items)])
    return {"atoms": torch.cat(items), "graph": graph}


@dataclass(frozen=True, slots=True)
class Molecules:
    atoms: torch.Tensor
    graph: torch.Tensor
    names: list[str]


def named(items):
    return Molecules(**joined(items), names=["water"] * len(items))


def listed(items):
    return items


def paired(items):
    return items, ["water"] * len(items)


def padded(items):
    return pad_sequence(items, batch_first=True)


class Energy(nn.Linear):
    def __init__(self, spec):
        super().__init__(4, 1, bias=False)

    def predict(self, batch, names=None):
        if isinstance(batch, Molecules):
            batch = {"atoms": batch.atoms, "graph": batch.graph}
        if isinstance(batch, dict):
            graph = batch["graph"]
            batch = [batch["atoms"][graph == index] for index in range(int(graph.max()) + 1)]
        return torch.stack([self(atoms).sum() - atoms.sum() for atoms in batch])

    def per_sample_loss(self, *batch):
        return self.predict(*batch).square()


class EnergyPerAtom(Energy):
    def counts(self, batch):
        return batch["graph"].bincount()


def metrics(outputs, targets):
    return {"mae": outputs.abs().mean()}


def graphs():
    from torch_geometric.data import Data

    return [Data(x, torch.randint(len(x), (2, 3)), y=x.sum(), name="water") for x in molecules()]


class GraphNet(nn.Module):
    def __init__(self, spec):
        from torch_geometric.nn import GraphConv

        super().__init__()
        self.conv = GraphConv(4, 1)

    def per_sample_loss(self, batch):
        from torch_geometric.nn import global_add_pool

        nodes = self.conv(batch.x, batch.edge_index)
        return (global_add_pool(nodes, batch.batch)[:, 0] - batch.y) ** 2


def case(collate, model="Energy", **keys):
    return {
        "data": {"kind": f"{__name__}:molecules", "collate": f"{__name__}:{collate}"} | keys,
        "model": {"kind": f"{__name__}:{model}"},
        "evaluate": {"metrics": f"{__name__}:metrics", "batch": 3},
    }


PYG_TABLES = {
    "data": {"kind": f"{__name__}:graphs", "collate": "torch_geometric.data:Batch.from_data_list"},
    "model": {"kind": f"{__name__}:GraphNet"},
}
PYG = pytest.param(PYG_TABLES, id="pyg", marks=pytest.mark.frameworks("torch_geometric"))
OBJECTS = [pytest.param(case("named"), id="dataclass"), PYG]


def train(folder, tables, ranks=1, steps=4, device="cpu", **batch):
    tree = tables | {
        "lr": {"base": 0.01},
        "batch": {"batch_global": 8} | batch,
        "train": {"steps": steps, "dtype": "float64", "device": device},
        "record": {"every_steps": 1, "progress": "none"},
    }
    loaded = load_config_from_dict(tree)
    options = TrainCommandOptions(out=folder, resume="auto")
    outcomes = run_threads(
        ranks, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), only_waits=True
    )
    return losses(folder) | outcomes[0].results


@pytest.mark.slow
@pytest.mark.parametrize("collate", ["joined", "named", "listed", "paired"])
def test_every_form_of_batch_trains_like_padded_tensors(collate, tmp_path):
    expected = train(tmp_path / "padded", case("padded"))
    actual = train(tmp_path / collate, case(collate), ranks=2, micro_batch=2)
    assert actual == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize("tables", [case("joined", "EnergyPerAtom"), PYG])
def test_ranks_and_micro_batches_do_not_change_the_result(tables, tmp_path):
    expected = pytest.approx(train(tmp_path / "one", tables), rel=1e-12)
    assert train(tmp_path / "two", tables, ranks=2) == expected
    assert train(tmp_path / "micro", tables, micro_batch=2) == expected


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("tables", OBJECTS)
def test_the_diversity_policy_measures_the_noise_and_resumes_bitwise(tables, ranks, tmp_path):
    policy = {"kind": "diversity", "batch_global": 4, "batch_max": 16}
    expected = train(tmp_path / "whole", tables, ranks, 60, **policy)
    assert any(line["noise_s2"] for line in lines(tmp_path / "whole"))
    train(tmp_path / "parts", tables, ranks, 27, **policy)
    assert train(tmp_path / "parts", tables, ranks, 60, **policy) == expected


@pytest.mark.slow
@pytest.mark.parametrize("tables", OBJECTS)
def test_workers_and_a_gpu_do_not_change_the_result(tables, tmp_path, monkeypatch):
    tables = tables | {"regularizer": [{"kind": "sam"}]}  # it uses each micro-batch twice
    expected = train(tmp_path / "cpu", tables, micro_batch=2)
    with_workers = tables | {"data": tables["data"] | {"workers": 1}}
    assert train(tmp_path / "workers", with_workers, micro_batch=2) == expected
    with one_gpu(monkeypatch):
        actual = train(tmp_path / "gpu", tables, device="cuda", micro_batch=2)
    assert actual == pytest.approx(expected)


def test_replicas_are_compared_on_a_probe_set_of_graphs(tmp_path):
    leader = {"kind": "leader", "every": 2, "score": "probe", "probe_samples": 4}
    tables = {"exchange": {"kind": "none"}, "sync": [leader]}
    expected = train(tmp_path / "padded", case("padded") | tables, 2)
    actual = train(tmp_path / "joined", case("joined") | tables, 2, micro_batch=2)
    assert actual == pytest.approx(expected, rel=1e-12)


def test_graphs_have_the_per_sample_gradients_of_padded_tensors():
    flat = FlatModel(Energy(None).double())

    def measure(collate):
        data = load(CustomData(**case(collate)["data"]))
        (found,) = run_threads(1, lambda comm: measure_diversity(flat, data.spec, data.train, comm))
        return found.sum_sq, found.sum_norm_sq

    assert measure("named") == pytest.approx(measure("padded"), rel=1e-12)


def test_padded_batches_are_still_collated_whole():
    data = load(CustomData(**case("padded")["data"]))
    assert not data.train.is_opaque
    assert isinstance(data.train.batch(np.arange(4), 0)[0], torch.Tensor)


class CountsReads:
    reads = 0

    def __len__(self):
        return 20

    def __getitem__(self, index):
        self.reads += 1
        return torch.ones(2), 0.5


def test_a_collate_function_for_pairs_causes_no_extra_dataset_reads():
    kind = f"{__name__}:CountsReads"
    collated = load(CustomData(kind=kind, collate="torch.utils.data:default_collate"))
    assert collated.train.dataset.reads == load(CustomData(kind=kind)).train.dataset.reads


def test_a_nan_inside_an_object_is_blamed_on_the_data(tmp_path):
    with pytest.raises(RankError, match="samples of step 0 hold inf or NaN"):
        train(tmp_path / "run", case("named", args={"scale": "nan"}))


def test_moving_a_batch_keeps_its_types_and_the_original_and_uses_a_custom_to():
    class InPlace(UserDict):
        def to(self, device):
            self["x"] = self["x"].to(device)

    x = torch.ones(3)
    cyclic = SimpleNamespace(x=x)
    cyclic.parent = cyclic
    tree = [InPlace(x=x, lengths=x), pack_sequence([x]), cyclic, "text"]
    own, packed, plain, text = OpaqueBatch(tree, 1).to("meta").tree
    assert isinstance(own, InPlace)
    assert all(tensor.is_meta for tensor in (own["x"], packed.data, plain.x))
    assert all(tensor.is_cpu for tensor in (own["lengths"], tree[0]["x"], cyclic.x))
    assert text == "text"
