"""Ranks agree on which parameters a loss has reached; the others stay as torch leaves them."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.params.flat import FlatModel
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.trainer.unused_params import UnusedParameterTracker
from hpctrain.transport.threads import run_threads


def branches() -> FlatModel:
    return FlatModel(nn.ModuleDict({name: nn.Linear(2, 1, bias=False) for name in "abc"}))


@pytest.mark.parametrize("told", [False, True])
def test_a_parameter_counts_as_used_if_any_rank_uses_it_also_after_a_resume(told):
    def body(comm):
        flat = branches()
        unreached, left = UnusedParameterTracker(flat, comm), []
        used = [("b", 0), None, ("a", 1), ("abc", 1), ("ab", 0)]
        for step in used:
            unreached.clear_used_flags()
            for name in step[0] if step and step[1] == comm.rank else ():
                flat.module[name](torch.zeros(1, 2)).sum().backward()  # a gradient of zeros
            all_somewhere = False
            if told:
                messages = np.array([unreached.all_used_locally], float)
                comm.allreduce(messages)
                all_somewhere = bool(messages[0])
            unreached.allreduce_used_flags(all_somewhere)
            left.append((unreached.positions, unreached.never_used_names))
            if len(left) == 3:
                later = UnusedParameterTracker(branches(), comm)
                later.load_never_used_state(unreached.never_used_state_dict())
                released = UnusedParameterTracker(branches(), comm)
                released.load_never_used_state({})
        return left, later.never_used_names, released.never_used_names

    ac, bc, c = ["a.weight", "c.weight"], [1, 2], ["c.weight"]
    expected = [([0, 2], ac), ([0, 1, 2], ac), (bc, c), ([], []), ([2], [])]
    assert run_threads(2, body) == [(expected, c, [])] * 2


class Sometimes(nn.Module):
    """A layer that the loss reaches in every third step, and one that it never reaches."""

    def __init__(self) -> None:
        super().__init__()
        self.always, self.now_and_then = nn.Linear(64, 10), nn.Linear(64, 10)
        self.never = nn.Linear(64, 10)
        self.before: list[Tensor] = []
        """The second layer at the start of each step."""
        self.register_buffer("step", torch.zeros((), dtype=torch.int64))

    def forward(self, x: Tensor) -> Tensor:
        flat = x.flatten(1)
        out = self.always(flat)
        if self.training:
            self.before.append(self.now_and_then.weight.detach().clone())
            self.step += 1
            if int(self.step) % 3 == 0:
                out = out + self.now_and_then(flat)
        return out


def sometimes(spec: Spec) -> nn.Module:
    return Sometimes()


STEPS = 20
MOMENTUM = {"kind": "sgd", "momentum": 0.9, "nesterov": True, "weight_decay": 0.05}
ADAMW = {"kind": "adamw", "weight_decay": 0.05}
BASE: dict[str, Any] = {
    "data": {"kind": "digits", "limit_train": 120, "limit_test": 20},
    "model": {"kind": f"{__name__}:sometimes"},
    "optimiser": MOMENTUM,
    "lr": {"base": 0.05},
    "batch": {"batch_global": 24},
    "train": {"steps": STEPS},
    "evaluate": {"every_epochs": 0},
    "record": {"progress": "none"},
}
TOPK = {"kind": "topk", "dense_below": 0, "density": 0.1, "values": "float32"}


def trained(tree: dict[str, Any], folder: Any, ranks: int = 2, steps: int = STEPS) -> Any:
    """The parameters that a run leaves; it goes on where the folder holds one."""
    loaded = load_config_from_dict(BASE | tree | {"train": {"steps": steps}})

    def body(comm: Any) -> Any:
        with build_or_resume_trainer(
            loaded, ProcessGroupInfo(comm), TrainCommandOptions(out=folder, resume="auto")
        ) as trainer:
            trainer.train()
            module = trainer.ctx.flat.module
            weights: dict[str, Any] = {n: p.detach().clone() for n, p in module.named_parameters()}
            return weights | {"before": module.before}

    return run_threads(ranks, body, node_of=range(ranks))[0]


def in_one_process(make: Any, tree: dict[str, Any]) -> dict[str, Tensor]:
    """The same steps by torch.optim, on whole batches."""
    loaded = load_config_from_dict(BASE | tree)

    def body(comm: Any) -> Any:
        with build_or_resume_trainer(
            loaded, ProcessGroupInfo(comm), TrainCommandOptions(dry_run=True)
        ) as trainer:
            module = Sometimes()
            module.load_state_dict(
                {n: v.clone() for n, v in trainer.ctx.flat.module.state_dict().items()}
            )
            optimizer = make(module)
            for _ in range(STEPS):
                ((inputs, targets),) = trainer.ctx.loader.next_batch(24).micro_batches
                optimizer.zero_grad()
                nn.functional.cross_entropy(module(inputs), targets).backward()
                optimizer.step()
            return dict(module.named_parameters())

    return run_threads(1, body)[0]


def sgd(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(
        module.parameters(), lr=0.05, momentum=0.9, nesterov=True, weight_decay=0.05
    )


def adamw(module: nn.Module) -> torch.optim.Optimizer:
    decays = [p for p in module.parameters() if p.ndim > 1]
    others = [p for p in module.parameters() if p.ndim < 2]
    groups = [{"params": decays}, {"params": others, "weight_decay": 0.0}]
    return torch.optim.AdamW(groups, lr=0.05, weight_decay=0.05)


def rmsprop(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.RMSprop(module.parameters(), lr=0.05, weight_decay=0.05)


RMSPROP = {"kind": "torch.optim:RMSprop", "args": {"weight_decay": 0.05}}
ALL = {"density": 1.0, "values": "float32"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimiser", "exchange", "make"),
    [
        (MOMENTUM, {"kind": "dense"}, sgd),
        (MOMENTUM | {"sharded": True}, {"kind": "dense"}, sgd),
        (MOMENTUM, {"kind": "topk"} | ALL, sgd),
        (MOMENTUM, {"kind": "topk", "gives": "gradient"} | ALL, sgd),
        (MOMENTUM, {"kind": "powersgd", "start_step": STEPS}, sgd),
        (ADAMW, {"kind": "dense"}, adamw),
        (ADAMW | {"sharded": True}, {"kind": "dense"}, adamw),
        (ADAMW, {"kind": "topk", "gives": "gradient"} | ALL, adamw),
        (RMSPROP, {"kind": "dense"}, rmsprop),
    ],
)
def test_an_occasionally_used_parameter_trains_as_in_one_process(
    optimiser, exchange, make, tmp_path
):
    tree = {"optimiser": optimiser, "exchange": exchange}
    weights = trained(tree, tmp_path / "run")
    expected = in_one_process(make, tree | {"exchange": {"kind": "dense"}})
    for name, values in expected.items():
        torch.testing.assert_close(weights[name], values.detach(), rtol=1e-4, atol=2e-5, msg=name)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("exchange", "optimiser"),
    [
        (TOPK, MOMENTUM),
        (TOPK, ADAMW),
        (TOPK | {"gives": "update"}, ADAMW),
        (TOPK | {"algorithm": "owner"}, MOMENTUM),
        (TOPK | {"algorithm": "exclusive"}, MOMENTUM),
        (TOPK | {"gives": "gradient"}, MOMENTUM),
        ({"kind": "powersgd", "matrix_rank": 1, "start_step": 0}, MOMENTUM),
        ({"kind": "quantise", "chunk": 32}, MOMENTUM),
        ({"kind": "delayed"}, MOMENTUM),
        ({"kind": "none"}, MOMENTUM),
    ],
)
def test_a_parameter_does_not_move_in_steps_that_do_not_use_it(exchange, optimiser, tmp_path):
    """Steps 1, 2, 4 and 5 do not use it. A delayed exchange applies each gradient a step later."""
    tree: dict[str, Any] = {"exchange": exchange, "optimiser": optimiser}
    if exchange["kind"] == "none":
        tree["sync"] = [{"kind": "average", "every": 100}]
    late = exchange["kind"] == "delayed"
    before = trained(tree, tmp_path / "run", 3, 8)["before"]
    moved = [not torch.equal(a, b) for a, b in pairwise(before)]
    assert moved == [False] * (2 + late) + [True, False, False, True] + [False] * (1 - late)


@pytest.mark.slow
@pytest.mark.parametrize(
    "tree",
    [
        {"optimiser": ADAMW},
        {"optimiser": ADAMW | {"sharded": True}},
        {"exchange": {"kind": "delayed", "delay": 2}},
        {"exchange": TOPK | {"algorithm": "owner"}},
        {"exchange": TOPK, "optimiser": ADAMW},
        {"exchange": TOPK | {"gives": "update"}, "optimiser": ADAMW},
    ],
)
def test_a_run_stopped_while_a_parameter_is_unused_resumes_bitwise(tree, tmp_path):
    uninterrupted = trained(tree, tmp_path / "whole", 2, 11)
    trained(tree, tmp_path / "parts", 2, 7)
    parts = trained(tree, tmp_path / "parts", 2, 11)
    assert all(torch.equal(parts[n], value) for n, value in uninterrupted.items() if n != "before")
