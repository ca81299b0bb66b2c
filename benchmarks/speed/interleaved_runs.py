"""Interleaves a configured AdamW run with custom training loops in the same processes.

Other load on the machine then affects all of them equally. The configured run's model owns the
custom loops: before each block of its own steps, it runs a block of each loop.
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.speed.harness import train_command
from hpctrain.data.spec import Spec

Table = dict[str, Any]
CONFIGURED = "configured"
LR = 0.001


class CustomLoop:
    """A typical custom training loop with `hpctrain.attach`."""

    def __init__(self, model: nn.Module, exchange: Table, comm: Any, batch: int) -> None:
        from pydantic import TypeAdapter

        import hpctrain
        from hpctrain.exchange import ExchangeConfig

        self._model, self._batch = model, batch
        # The configured run uses torch's fused kernel too.
        self._optimizer = torch.optim.AdamW(model.parameters(), LR, fused=True)
        table = TypeAdapter(ExchangeConfig).validate_python(exchange)
        hpctrain.attach(model, self._optimizer, table, comm)

    def step(self, data: tuple[Tensor, Tensor]) -> None:
        """Train on one random batch. Collective."""
        rows = torch.randint(len(data[0]), (self._batch,))
        inputs, targets = (part[rows] for part in data)
        self._optimizer.zero_grad()
        F.cross_entropy(self._model(inputs), targets).backward()
        self._optimizer.step()


class InterleavingModel(nn.Module):
    """The configured run's model, whose forward pass also runs and times the custom loops."""

    def __init__(
        self, spec: Spec, cnn: Table, loops: dict[str, Table], steps: int, blocks: int, out: str
    ) -> None:
        super().__init__()
        self.inner = build_cnn(spec, cnn)
        self._exchanges = loops
        self._models = {name: build_cnn(spec, cnn) for name in loops}.items()  # not submodules
        self._steps, self._blocks, self._out = steps, blocks, Path(out)
        self._passes = 0
        self._began = self._read_clocks()
        self._timings: dict[str, list[list[float]]] = {name: [] for name in (CONFIGURED, *loops)}

    def forward(self, inputs: Tensor) -> Tensor:
        """Map images (B, 1, 28, 28) to logits (B, 10); run the loops between blocks."""
        if self.training and torch.is_grad_enabled():
            if self._passes % self._steps == 0:
                self._run_custom_loops(inputs)
            self._passes += 1
        return self.inner(inputs)

    def _run_custom_loops(self, inputs: Tensor) -> None:
        if not self._passes:
            self._build_loops(inputs)
        else:
            self._record_block(CONFIGURED)
        if len(self._timings[CONFIGURED]) > self._blocks:
            self._report_and_exit()
        for name, loop in self._loops.items():
            self._start_timer()
            for _ in range(self._steps):
                loop.step(self._data)
            self._record_block(name)
        self._start_timer()

    @staticmethod
    def _read_clocks() -> tuple[float, float]:
        return time.perf_counter(), time.process_time()

    def _start_timer(self) -> None:
        self._comm.barrier()
        self._began = self._read_clocks()

    def _record_block(self, name: str) -> None:
        pairs = zip(self._read_clocks(), self._began, strict=True)
        self._timings[name].append([now - began for now, began in pairs])

    def _build_loops(self, inputs: Tensor) -> None:
        from hpctrain.transport import mpi

        self._comm = mpi.start()
        self._data = inputs.repeat(20, 1, 1, 1), torch.arange(20 * len(inputs)) % 10
        self._loops = {
            name: CustomLoop(model, self._exchanges[name], self._comm, len(inputs))
            for name, model in self._models
        }

    def _report_and_exit(self) -> None:
        """Write the slowest rank's seconds of each block on rank 0, and exit. Collective."""
        for blocks in self._timings.values():
            slowest = np.array(blocks)
            self._comm.allreduce(slowest, "max")
            blocks[:] = slowest[1:].tolist()  # the first block is the warm-up
        if self._comm.rank == 0:
            self._out.write_text(json.dumps(self._timings))
        self._comm.barrier()
        os._exit(0)


def build_cnn(spec: Spec, cnn: Table) -> nn.Module:
    """Build the CNN that the configured run and each loop train."""
    from hpctrain.models.cnn import Cnn

    return Cnn(kind="cnn", **cnn).build(spec)


def measure_interleaved(
    rate: str, nodes: int, data: str, batch: int, exchange: Table, **keys: Any
) -> dict[str, list[list[float]]]:
    """Return the wall and CPU seconds of each loop's blocks on a virtual cluster (needs root).

    Args:
        rate: Bandwidth of each node's link, such as "100mbit".
        nodes: Number of nodes, with one rank each.
        data: The folder that contains `fashion-mnist`.
        batch: Samples per rank.
        exchange: The [exchange] section of the configured run.
        keys: The arguments of `InterleavingModel`, except `out`.
    """
    from tests.cluster.cluster import Cluster, ClusterError

    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:  # all nodes see it
        result = Path(folder) / "result.json"
        settings = [
            f"data.root={json.dumps(data)}",
            "model.kind=benchmarks.speed.interleaved_runs:InterleavingModel",
            f"model.args={to_inline_toml(keys | {'out': str(result)})}",
            f"exchange={to_inline_toml(exchange)}",
            f"batch.batch_global={batch * nodes}",
            "train.epochs=1000",
            f"lr.base={LR}",
            "evaluate.every_epochs=0",
            'optimiser={kind = "adamw"}',
        ]
        program = train_command("configs/fashion-cnn.toml", f"{folder}/run", settings)
        with Cluster.up(nodes, rate) as cluster:
            try:
                cluster.run(
                    program, ranks=nodes, per_node=1, timeout_s=1800, extra={"PYTHONPATH": "."}
                )
            except ClusterError:
                if not result.exists():  # otherwise the job exited on purpose after its report
                    raise
        timings: dict[str, list[list[float]]] = json.loads(result.read_text())
        return timings


def to_inline_toml(table: Table) -> str:
    """Format a dict as a TOML inline table."""
    pairs = (
        f"{json.dumps(k)} = {to_inline_toml(v) if isinstance(v, dict) else json.dumps(v)}"
        for k, v in table.items()
    )
    return "{" + ", ".join(pairs) + "}"
