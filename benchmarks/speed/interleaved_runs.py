"""A configured run and loops of one's own that take turns in the same processes, on slow links.

What else happens on the machine then falls on all of them alike. The configured run's model holds
the other loops: before each of its blocks of steps, each of them makes as many.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from hpctrain.data.spec import Spec

Table = dict[str, Any]
CONFIGURED = "configured"
RULES = {
    "sgd": (torch.optim.SGD, {"lr": 0.01, "momentum": 0.9}),
    "adamw": (torch.optim.AdamW, {"lr": 0.001}),
}


class Loop:
    """A loop of one's own around `hpctrain.attach`, as people write it."""

    def __init__(self, model: nn.Module, rule: str, exchange: Table, comm: Any, batch: int) -> None:
        from pydantic import TypeAdapter

        import hpctrain
        from hpctrain.exchange import ExchangeConfig

        self._model, self._batch = model, batch
        make, keys = RULES[rule]
        # The configured run's update is torch's fused one too.
        self._optimizer = make(model.parameters(), fused=True, **keys)
        table = TypeAdapter(ExchangeConfig).validate_python(exchange)
        hpctrain.attach(model, self._optimizer, table, comm)

    def step(self, data: tuple[Tensor, Tensor]) -> None:
        """Collective."""
        rows = torch.randint(len(data[0]), (self._batch,))
        inputs, targets = (part[rows] for part in data)
        self._optimizer.zero_grad()
        F.cross_entropy(self._model(inputs), targets).backward()
        self._optimizer.step()


class Turns(nn.Module):
    """The configured run's model."""

    def __init__(
        self, spec: Spec, cnn: Table, rule: str, own: dict[str, Table], steps: int, blocks: int,
        out: str,
    ) -> None:  # fmt: skip
        super().__init__()
        self.inner = build(spec, cnn)
        self._own, self._rule = own, rule
        self._models = {name: build(spec, cnn) for name in own}.items()  # no parameters of this one
        self._steps, self._blocks, self._out = steps, blocks, Path(out)
        self._passes = 0
        self._began = self._now()
        self._found: dict[str, list[list[float]]] = {name: [] for name in (CONFIGURED, *own)}

    def forward(self, inputs: Tensor) -> Tensor:
        """(B, 1, 28, 28) -> (B, 10)."""
        if self.training and torch.is_grad_enabled():
            if self._passes % self._steps == 0:
                self._turn(inputs)
            self._passes += 1
        return self.inner(inputs)

    def _turn(self, inputs: Tensor) -> None:
        if not self._passes:
            self._attach(inputs)
        else:
            self._note(CONFIGURED)
        if len(self._found[CONFIGURED]) > self._blocks:
            self._report()
        for name, loop in self._loops.items():
            self._begin()
            for _ in range(self._steps):
                loop.step(self._data)
            self._note(name)
        self._begin()

    @staticmethod
    def _now() -> tuple[float, float]:
        return time.perf_counter(), time.process_time()

    def _begin(self) -> None:
        self._comm.barrier()
        self._began = self._now()

    def _note(self, name: str) -> None:
        pairs = zip(self._now(), self._began, strict=True)
        self._found[name].append([now - began for now, began in pairs])

    def _attach(self, inputs: Tensor) -> None:
        from hpctrain.transport import mpi

        self._comm = mpi.start()
        self._data = inputs.repeat(20, 1, 1, 1), torch.arange(20 * len(inputs)) % 10
        self._loops = {
            name: Loop(model, self._rule, self._own[name], self._comm, len(inputs))
            for name, model in self._models
        }

    def _report(self) -> None:
        """Rank 0 writes down the slowest rank's seconds of each block; the run is broken off."""
        for blocks in self._found.values():
            slowest = np.array(blocks)
            self._comm.allreduce(slowest, "max")
            blocks[:] = slowest[1:].tolist()  # the first one warms up
        if self._comm.rank == 0:
            self._out.write_text(json.dumps(self._found))
        self._comm.barrier()
        os._exit(0)


def build(spec: Spec, cnn: Table) -> nn.Module:
    """The model of each loop."""
    from hpctrain.models.cnn import Cnn

    return Cnn(kind="cnn", **cnn).build(spec)


def turns(spec: Spec, **keys: Any) -> Turns:
    """A `model.kind = "benchmarks.speed.interleaved_runs:turns"`; its `args` are those of `Turns`."""
    return Turns(spec, **keys)


def measure(
    rate: str, nodes: int, data: str, batch: int, exchange: Table, **keys: Any
) -> dict[str, list[list[float]]]:
    """Of each loop and block: seconds and processor seconds, on a virtual cluster (needs root).

    Args:
        rate: Of each node's link, such as "100mbit".
        nodes: With a rank each.
        data: The folder of `fashion-mnist`.
        batch: Samples of each rank.
        exchange: The configured run's.
        keys: Those of `Turns`, less `out`.
    """
    from tests.cluster.cluster import Cluster, ClusterError

    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:  # all nodes see it
        result = Path(folder) / "result.json"
        settings = [
            f"data.root={json.dumps(data)}",
            "model.kind=benchmarks.speed.interleaved_runs:turns",
            f"model.args={inline(keys | {'out': str(result)})}",
            f"exchange={inline(exchange)}",
            f"batch.batch_global={batch * nodes}",
            "train.epochs=1000",
            f"lr.base={RULES[keys['rule']][1]['lr']}",
            "evaluate.every_epochs=0",
        ]
        if keys["rule"] == "sgd":
            settings += ["optimiser.nesterov=false", "optimiser.weight_decay=0"]
        else:
            settings += [f"optimiser={inline({'kind': keys['rule']})}"]
        program = [
            sys.executable, "-m", "hpctrain", "train", "configs/fashion-cnn.toml",
            *[part for setting in settings for part in ("--set", setting)],
            "--out", f"{folder}/run",
        ]  # fmt: skip
        with Cluster.up(nodes, rate) as cluster:
            try:
                cluster.run(
                    program, ranks=nodes, per_node=1, timeout_s=1800, extra={"PYTHONPATH": "."}
                )
            except ClusterError:
                if not result.exists():  # else it was broken off at its end, as planned
                    raise
        found: dict[str, list[list[float]]] = json.loads(result.read_text())
        return found


def inline(table: Table) -> str:
    """As an inline table of TOML."""
    words = (
        f"{json.dumps(k)} = {inline(v) if isinstance(v, dict) else json.dumps(v)}"
        for k, v in table.items()
    )
    return "{" + ", ".join(words) + "}"
