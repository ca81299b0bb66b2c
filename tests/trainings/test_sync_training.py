"""Whole trainings with [[sync]] rules, on threads: against synchronous SGD, resumed, resized."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.trainer.entrypoint import TrainingResult, run_training
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads
from tests.support.golden_run import MLP
from tests.support.trained import trained

BASE: dict[str, Any] = MLP | {
    "batch": {"batch_global": 48},
    "train": {"steps": 40, "dtype": "float64"},
    "exchange": {"kind": "none"},
}

NODES = [0, 1, 0, 1]
SPARSELOCO = {"kind": "qsparse", "every": 2, "density": 0.1, "chunk": 64, "mean_over": "senders"}
SPARSELOCO |= {"residual_decay": 0.9, "clip_to_median": True}
RULES: dict[str, list[dict[str, Any]]] = {
    "average": [{"kind": "average", "every": 4}],
    "average, mixed momentum": [{"kind": "average", "every": 4, "momentum": "mix"}],
    "slowmo": [{"kind": "average", "every": 4, "outer": {"kind": "slowmo", "momentum": 0.3}}],
    "diloco": [{"kind": "average", "every": 8, "outer": {"kind": "nesterov", "lr": 0.5}}],
    "ortholoco": [{"kind": "ortholoco", "every": 4}],
    "ortholoco, scheduled": [{"kind": "ortholoco"}],
    "post-local": [{"kind": "average", "schedule": [[0, 1], [0.5, 4]]}],
    "total steps": [{"kind": "average", "every": 4, "unit": "total_steps"}],
    "diversity": [{"kind": "average", "every": 3, "adapt": "diversity"}],
    "grawa": [{"kind": "average", "every": 2, "pull": 0.5, "weights": "inverse_gradient_norm"}],
    "leader": [{"kind": "leader", "every": 4, "pull": 0.3, "drip": 0.1}],
    "leader, probe": [{"kind": "leader", "every": 4, "score": "probe", "probe_samples": 32}],
    "multi-leader": [
        {"kind": "leader", "scope": "node", "every": 2, "pull": 0.3},
        {"kind": "leader", "every": 6, "pull": 0.3},
    ],
    "elastic": [{"kind": "elastic", "every": 3}],
    "gossip": [{"kind": "gossip", "graph": "ring"}],
    "fedaware": [{"kind": "fedaware", "every": 4}],
    "qsparse": [{"kind": "qsparse", "every": 4, "density": 0.1}],
    "qsparse, sparseloco": [SPARSELOCO],
    "qsparse inside nodes": [SPARSELOCO | {"scope": "node"}, {"kind": "average", "every": 5}],
    "diloco inside nodes": [
        {"kind": "average", "scope": "node", "every": 2, "outer": {"kind": "nesterov", "lr": 0.2}},
        {"kind": "leader", "every": 8, "pull": 0.5},
    ],
    "downpour": [{"kind": "downpour", "every": 2}],
    "elastic, asynchronous": [{"kind": "elastic", "every": 3, "asynchronous": True}],
    "leader, asynchronous": [{"kind": "leader", "every": 4, "asynchronous": True}],
}


def batch_norm(spec: Spec) -> nn.Module:
    n_inputs, width = math.prod(spec.input_shape), 24
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(n_inputs, width),
        nn.BatchNorm1d(width),
        nn.ReLU(),
        nn.Linear(width, spec.n_outputs),
    )


def train(
    tree: dict[str, Any], size: int, folder: Path, node_of: list[int] | None = None, **options: Any
) -> list[TrainingResult]:
    loaded = load_config_from_dict(tree)
    return run_threads(
        size,
        lambda comm: run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=folder, **options)
        ),
        node_of=node_of,
    )


def lines(folder: Path, kind: str) -> list[dict[str, Any]]:
    text = (folder / "metrics.jsonl").read_text()
    return [line for line in map(json.loads, text.splitlines()) if line["kind"] == kind]


@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("size", [1, 2, 3, 4])
def test_averaging_at_every_step_is_synchronous_sgd(size, tmp_path):
    tree = BASE | {"optimiser": {"momentum": 0.9}, "lr": {"base": 0.05}}
    tree["train"] = {"steps": 25, "dtype": "float64"}  # within an epoch, whose last batch is uneven
    reference = trained(tree | {"exchange": {"kind": "dense"}}, [0]).outcomes[0]
    sync = [{"kind": "average", "every": 1}]
    parts = train(tree | {"sync": sync}, size, tmp_path / "average")
    assert parts[0].results["loss"] == pytest.approx(reference.results["loss"], rel=1e-10)


def tree_of(name: str) -> dict[str, Any]:
    """A run under this rule that also saves on its way."""
    lr = 0.03 if name == "downpour" else 0.1  # the steps of all ranks add up
    dtype = "float32" if name.startswith(("qsparse", "ortholoco")) else "float64"
    tree = BASE | {
        "sync": RULES[name],
        "lr": {"base": lr},
        "optimiser": {"momentum": 0.5},
        "train": {"steps": 40, "dtype": dtype},
        "checkpoint": {"every_steps": 21},
    }
    if name == "average":  # of the last sample of an epoch only one rank makes an update
        tree |= {"data": MLP["data"] | {"limit_train": 97}}
        tree |= {"optimiser": {"kind": "adamw"}, "lr": {"base": 0.01}}
    return tree


@pytest.mark.ci_cases(
    "average, mixed momentum",
    "slowmo",
    "ortholoco, scheduled",
    "post-local",
    "total steps",
    "diversity",
    "grawa",
    "leader, probe",
    "multi-leader",
    "elastic",
    "gossip",
    "fedaware",
    "qsparse, sparseloco",
    "diloco inside nodes",
    "downpour",
)
@pytest.mark.parametrize("name", RULES)
def test_each_rule_trains_and_synchronous_ones_resume_bitwise(name, tmp_path):
    tree = tree_of(name)
    reference = trained(tree, NODES)
    assert reference.outcomes[0].results["accuracy"] > 0.5
    folder = reference.left_at(reference.saved()[0], tmp_path / "parts")
    parts = train(tree, 4, folder, NODES, resume="auto")
    if load_config_from_dict(tree).run.sync[0].own_pace is False:
        assert parts[0].results == reference.outcomes[0].results
    assert parts[0].results["accuracy"] > 0.5


@pytest.mark.parametrize(
    ("name", "size"), [("multi-leader", 1), ("slowmo", 2), *((name, 3) for name in RULES)]
)
def test_a_resume_on_another_number_of_ranks_starts_at_the_replica_average(name, size, tmp_path):
    tree = tree_of(name)
    reference = trained(tree, NODES)
    folder = reference.left_at(reference.saved()[-1], tmp_path / "run")
    again = train(tree, size, folder, resume="auto")[0].results
    rel = 1e-5 if name.startswith(("qsparse", "ortholoco")) else 1e-9
    assert again["loss"] == pytest.approx(reference.outcomes[0].results["loss"], rel=rel)


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("size", [1, 2, 3])
def test_delayed_gradients_match_a_single_rank_and_resume_bitwise(size, tmp_path):
    exchange = {"kind": "delayed", "delay": 2}
    tree = BASE | {"exchange": exchange, "lr": {"base": 0.05}, "checkpoint": {"every_steps": 21}}
    single, reference = trained(tree, [0]), trained(tree, [0] * size)
    results = reference.outcomes[0].results
    assert results["loss"] == pytest.approx(single.outcomes[0].results["loss"], rel=1e-10)
    losses = [line["loss"] for line in lines(reference.folder, "step")]
    assert losses[-1] < losses[0]
    parts = train(tree, size, reference.left_at(21, tmp_path / "parts"), resume="auto")
    assert parts[0].results == results


@pytest.mark.parametrize("form", ["ascent", "average"])
def test_sam_trains_and_changes_the_loss(form, tmp_path):
    regulariser = [{"kind": "sam", "form": form, "rho": 0.1}]
    tree = BASE | {"exchange": {"kind": "dense"}, "regulariser": regulariser}
    plain = trained(BASE | {"exchange": {"kind": "dense"}}, [0, 0]).outcomes[0]
    sam = train(tree, 2, tmp_path / "sam")
    assert sam[0].results["accuracy"] > 0.5
    assert sam[0].results["loss"] != plain.results["loss"]


@pytest.mark.parametrize("size", [1, 2, 4])
def test_averaging_node_replicas_at_every_step_equals_synchronous_sgd(size, tmp_path):
    exchange = {"kind": "dense", "scope": "node", "dense_backend": "mpi"}
    sync = [{"kind": "average", "every": 1}]
    tree = BASE | {"train": {"steps": 25, "dtype": "float64"}}
    reference = trained(tree | {"exchange": {"kind": "dense"}}, [0]).outcomes[0]
    nodes = [rank % 2 for rank in range(size)]
    parts = train(tree | {"exchange": exchange, "sync": sync}, size, tmp_path / "node", nodes)
    assert parts[0].results["loss"] == pytest.approx(reference.results["loss"], rel=1e-10)


@pytest.mark.ci_cases("[0, 1, 1]")
@pytest.mark.parametrize("node_of", [[0, 1], [0, 0, 1, 1], [0, 1, 1]], ids=str)
def test_qsparse_equals_synchronous_sgd_at_full_density_and_resumes_bitwise(node_of, tmp_path):
    exchange, size = {"kind": "dense", "scope": "node", "dense_backend": "mpi"}, len(node_of)
    rule = {"kind": "qsparse", "every": 1, "density": 1.0, "value": "float32"}
    tree = BASE | {"train": {"steps": 25}, "exchange": exchange}
    reference = trained(tree | {"exchange": {"kind": "dense"}}, [0]).outcomes[0]
    parts = train(tree | {"sync": [rule]}, size, tmp_path / "node", node_of)
    # The mean of replicas is that of samples where nodes are equal; of unequal ones it only learns.
    if node_of.count(0) == node_of.count(1):
        assert parts[0].results["loss"] == pytest.approx(reference.results["loss"], rel=1e-4)
    tree |= {"sync": [{"kind": "qsparse", "every": 3, "density": 0.2}], "lr": {"base": 0.1}}
    tree["checkpoint"] = {"every_steps": 14}
    straight = trained(tree, node_of)
    cut = train(tree, size, straight.left_at(14, tmp_path / "cut"), node_of, resume="auto")
    assert cut[0].results == straight.outcomes[0].results


@pytest.mark.parametrize("node_of", [[0, 0, 1, 1], [0, 1, 1]], ids=str)
def test_sparseloco_does_not_depend_on_the_ranks_of_a_node(node_of, tmp_path):
    """Norms and senders are counted over the whole message, not over a rank's part of it."""
    exchange = {"kind": "dense", "scope": "node", "dense_backend": "mpi"}
    rule = SPARSELOCO | {"chunk": 1, "value": "float32"}  # chunks of one are the same in any part
    tree = BASE | {"train": {"steps": 10}, "exchange": exchange, "sync": [rule]}
    results = train(tree, len(node_of), tmp_path / "run", node_of)[0].results
    assert results["replica_loss_min"] == pytest.approx(results["replica_loss_max"], rel=1e-6)
    if len(node_of) == 4:
        single_ranks = train(tree, 2, tmp_path / "single", [0, 1])[0].results
        assert results["loss"] == pytest.approx(single_ranks["loss"], rel=1e-5)


@pytest.mark.parametrize("rule", ["leader", "qsparse"])
def test_replicas_with_interleaved_ranks_agree_after_a_round(rule, tmp_path):
    """A B B A: the second ranks of the replicas do not come in the order of the first ones."""
    tree = BASE | {
        "train": {"steps": 8},
        "exchange": {"kind": "dense", "scope": "group", "dense_backend": "mpi"},
        "topology": {"groups": [[0, 3], [1, 2]]},
        "sync": [{"kind": rule, "every": 4} | ({"pull": 1.0} if rule == "leader" else {})],
    }
    results = train(tree, 4, tmp_path / "run")[0].results
    assert results["replica_loss_min"] == results["replica_loss_max"]


def test_qsparse_refuses_non_finite_values(tmp_path):
    tree = BASE | {"train": {"steps": 8}, "lr": {"base": 1e30}, "sync": RULES["qsparse"]}
    with pytest.raises(RankError, match="inf or NaN"):
        train(tree, 2, tmp_path / "run")


@pytest.mark.ci_cases("leader, asynchronous")
@pytest.mark.parametrize("rule", ["leader, asynchronous", "elastic, asynchronous", "downpour"])
def test_ranks_of_a_replica_stay_equal_in_asynchronous_training(rule, tmp_path):
    exchange = {"kind": "dense", "scope": "node", "dense_backend": "mpi"}
    tree = BASE | {
        "exchange": exchange,
        "sync": RULES[rule],
        "model": {"kind": f"{__name__}:batch_norm"},
    }
    loaded = load_config_from_dict(tree | {"lr": {"base": 0.03}})

    def body(comm: Communicator) -> Tensor:
        options = TrainCommandOptions(out=tmp_path / "run")
        with build_or_resume_trainer(loaded, ProcessGroupInfo(comm), options) as trainer:
            assert trainer.train() is None
            assert trainer.evaluator.results["accuracy"] > 0.5
            return trainer.ctx.flat.params_P.clone()

    result = run_threads(4, body, node_of=[0, 0, 1, 1])
    assert torch.equal(result[0], result[1])
    assert torch.equal(result[2], result[3])


def test_clipping_leaves_the_weights_by_gradient_norm_as_they_are(tmp_path):
    norms = []
    for clip in ({}, {"clip_norm": 0.01}):
        tree = {"optimiser": {"kind": "sgd"} | clip, "sync": RULES["grawa"], "train": {"steps": 2}}
        train(BASE | tree, 2, tmp_path / str(clip))
        (saved,) = (tmp_path / str(clip) / "checkpoints").iterdir()
        norms.append(load_file(saved / "rank-00000.safetensors")["sync/0_average.gradient_norm"])
    assert norms[0] == pytest.approx(norms[1], rel=0.1)


def test_metrics_keep_the_last_consensus_distance(tmp_path):
    """Distances are measured at steps 1, 8, 15, ..., and no line is written at one of these."""
    sync = [{"kind": "gossip", "graph": "ring", "measure_every": 7}]
    train(BASE | {"sync": sync}, 3, tmp_path / "run")
    steps = lines(tmp_path / "run", "step")
    assert all(line["step"] % 7 != 1 for line in steps)
    assert all(line["sync"]["0_gossip.consensus_distance"] > 0.0 for line in steps)


def test_metrics_name_the_leader(tmp_path):
    train(BASE | {"sync": RULES["multi-leader"]}, 4, tmp_path / "run", [0, 0, 1, 1])
    step = lines(tmp_path / "run", "step")[-1]
    assert {"0_leader.leader", "1_leader.leader", "1_leader.leader_share"} <= step["sync"].keys()
    last = lines(tmp_path / "run", "eval")[-1]
    assert last["replica_accuracy_min"] <= last["leader_accuracy"] <= last["replica_accuracy_max"]
    assert step["loss"] > 0


@pytest.mark.parametrize("score", ["train_loss", "probe"])
@pytest.mark.parametrize("partition", ["iid", "shard"])
def test_electing_by_training_loss_warns_with_fixed_data_shards(partition, score, tmp_path, capfd):
    rule = {"kind": "leader", "score": score}
    data = MLP["data"] | {"partition": partition}
    tree = BASE | {"data": data, "record": {"progress": "plain"}, "train": {"steps": 1}}
    train(tree | {"sync": [rule]}, 2, tmp_path / "run")
    output = " ".join(capfd.readouterr().out.split())
    assert ("training losses say whose samples are easiest" in output) == (
        partition == "shard" and score == "train_loss"
    )


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"exchange": {"kind": "dense"}, "sync": RULES["average"]}, "keeps one"),
        ({"sync": []}, "replicas would never be synchronized"),
        ({"sync": [{"kind": "averag"}]}, 'did you mean "average"'),
        ({"sync": [{"kind": "average", "evry": 3}]}, "unknown key sync.0.evry"),
        ({"sync": [{"kind": "gossip", "matrix": [[0.5, 0.4], [0.5, 0.6]]}]}, "row 0"),
        ({"sync": [{"kind": "average", "every": 0}]}, "sync.0.every = 0"),
        ({"sync": [{"kind": "downpour", "unit": "seconds"}]}, "drop unit"),
        ({"sync": [{"kind": "leader", "unit": "seconds", "drip": 0.1}]}, "drop drip"),
        ({"sync": [*RULES["average"], *RULES["downpour"]]}, "wait for each other for ever"),
        (
            {"sync": [*RULES["slowmo"], *RULES["leader"]]},
            '"average" uses the change since its round began',
        ),
        (
            {"sync": [*RULES["qsparse"], *RULES["gossip"]]},
            '"qsparse" uses the change since its round began',
        ),
        (
            {
                "sync": RULES["grawa"],
                "exchange": {"kind": "topk", "scope": "node"},
                "train": {"steps": 1},
            },
            "whole replica",
        ),
        (
            {
                "sync": [{"kind": "average", "momentum": move} for move in ("reset", "mix")],
                "optimiser": {"kind": "torch.optim:RMSprop"},
            },
            "cannot mix the state",
        ),
    ],
)
def test_invalid_sync_configurations_are_refused(change, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        load_config_from_dict(BASE | change)


def test_overlapping_groups_are_refused_before_the_start():
    rule = {"kind": "average", "scope": "group"}
    with pytest.raises(ConfigError, match="rank 1 is in group 0 and in group 1"):
        load_config_from_dict(BASE | {"sync": [rule], "topology": {"groups": [[0, 1], [1, 2, 3]]}})


@pytest.mark.parametrize(
    ("groups", "message"),
    [
        ([[0, 1], [2]], "no group has rank"),
        ([[0, 1], [2, 3, 4]], "names rank 4"),
        ([[0, 1], [2, 3]], "never synchronize rank 0 with rank 2"),
    ],
)
def test_invalid_groups_are_refused(groups, message, tmp_path):
    rule = {"kind": "average", "scope": "group"}
    with pytest.raises(RankError, match=message):
        train(BASE | {"sync": [rule], "topology": {"groups": groups}}, 4, tmp_path / "run")


@pytest.mark.cross_product
@pytest.mark.parametrize("compact", [False, True], ids=["exact", "compact"])
@pytest.mark.parametrize("name", ["ortholoco", "ortholoco, scheduled"])
def test_ortholoco_resumes_on_other_numbers_of_replicas(name, compact, tmp_path):
    tree = BASE | {"sync": RULES[name], "exchange": {"scope": "node"}}
    tree |= {"optimiser": {"kind": "adamw"}, "lr": {"base": 0.003, "schedule": "constant"}}
    losses = []
    for job, node_of in enumerate(([0, 0, 1, 1], [0, 1, 2], [0], [0, 1]), 1):
        tree |= {"train": {"steps": 10 * job}, "checkpoint": {"compact": compact}}
        parts = train(tree, len(node_of), tmp_path, node_of, resume="auto")
        losses.append(parts[0].results["loss"])
    assert losses == sorted(set(losses), reverse=True)
    assert {line["attempt"] for line in lines(tmp_path, "step") if line["step"] > 30} == {4}
