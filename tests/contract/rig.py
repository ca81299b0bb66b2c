"""Test fixture with one rank's model and exchange, and assertions for the exchange contract.

The loss is linear in the parameters, so the test prescribes the gradients and knows the exact
result.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from torch import nn

from hpctrain.builders.exchange import build_exchange
from hpctrain.exchange import ExchangeConfig
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.optimizer import OptimizerConfig, Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.state import State, StridedRange
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import make_dense_reducer
from hpctrain.transport.network_hierarchy import RankGroupResolver

Shapes = Sequence[tuple[int, ...]]
SHAPES: Shapes = ((9, 40), (6,), (7, 11), (1, 5), (5, 13, 2), (3,))
LRS = (0.5, 0.1, 0.0, 0.3, 1.0, 0.02, 0.2, 0.4)


@dataclass(frozen=True)
class ExchangeCase:
    """A named exchange configuration under test, with the guarantees that it gives."""

    name: str
    config: ExchangeConfig
    conserves: bool = True
    """True if unsent elements are kept in a residual."""
    sums: bool = True
    """True if the output plus the residuals equals the input sum; False for an estimate."""
    optimiser: OptimizerConfig = Sgd()
    groups: str | list[list[int]] | None = None
    """A value of `topology.groups`."""

    def __str__(self) -> str:
        return self.name

    def with_momentum_and_clipping(self) -> ExchangeCase:
        """Return this case with an optimizer of the same kind that has state and clips."""
        rule = {"momentum": 0.9, "nesterov": True} if isinstance(self.optimiser, Sgd) else {}
        return replace(self, optimiser=self.optimiser.model_copy(update=rule | {"clip_norm": 30.0}))


class ShapedParameters(nn.Module):
    """A module with random parameters of the given shapes, identical on all ranks."""

    def __init__(self, shapes: Shapes) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(7)
        self.weights = nn.ParameterList(
            nn.Parameter(torch.randn(shape, generator=generator)) for shape in shapes
        )


class ExchangeRig:
    """One rank's model and gradient exchange under test. Construction is collective."""

    def __init__(
        self,
        comm: Communicator,
        row: ExchangeCase,
        shapes: Shapes = SHAPES,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        self.comm, self.row = comm, row
        self.flat = FlatModel(ShapedParameters(shapes).to(dtype), row.config.comes_last)
        reducers = partial(
            make_dense_reducer, comm=comm, device=torch.device("cpu"), stall_check_s=60.0
        )
        scopes = RankGroupResolver(comm, row.groups) if row.groups else None
        context = ExchangeContext(self.flat, comm, reducers, row.optimiser, scopes=scopes)
        self.exchange = build_exchange(row.config, context)
        self.n = self.flat.n_params
        self.initial_P = self.params()
        self.output_P = np.zeros(self.n)
        self.arrived = False
        """True if the last step produced a gradient."""

    def params(self) -> np.ndarray:
        return self.flat.params_P.numpy().copy()

    def backward(self, grad_P: np.ndarray, skip: Sequence[int] = ()) -> None:
        """Run a backward pass whose gradient is `grad_P`, without the parameters in `skip`."""
        parts = self.flat.views(torch.from_numpy(grad_P))
        loss = torch.zeros(())
        for position, (parameter, part) in enumerate(zip(self.flat.parameters, parts, strict=True)):
            if position not in skip:
                loss = loss + (parameter * part).sum()
        if loss.requires_grad:
            loss.backward()

    def step(
        self,
        grads: Sequence[np.ndarray],
        lr: float = 1.0,
        skip: Sequence[int] = (),
        keep: bool | None = None,
        set_to_none: bool = False,
    ) -> bool:
        """Run a step with zero or more micro-batches; return True if finite. Collective."""
        self.flat.zero_grad()
        if set_to_none:
            self.flat.module.zero_grad(set_to_none=True)
        self.exchange.shift_parameters()
        if not grads:
            self.exchange.arm(lr)
        for number, grad_P in enumerate(grads, start=1):
            if number == len(grads):
                self.exchange.arm(lr)
            self.backward(grad_P, skip)
        self.exchange.restore_shifted_parameters()
        finite = self.exchange.finish()
        assert self.exchange.awaited_bucket_index == -1
        unknown = self.exchange.apply(keep=finite if keep is None else keep)
        self.arrived = len(unknown) < len(self.flat.parameters)
        has_gradient = self.exchange.gives == "gradient" and self.arrived
        if has_gradient and finite and keep is not False:
            self.output_P += self.flat.grads_P.numpy()
        return finite

    def total_applied(self) -> np.ndarray:
        """Return the sum of all the exchange's outputs so far, as gradients or as updates."""
        if self.exchange.gives == "gradient":
            return self.output_P.copy()
        return self.initial_P.astype(np.float64) - self.params()

    def gradient_scale(self, lr: float) -> float:
        """Return the factor by which the exchange scales a gradient at this learning rate."""
        return lr if self.exchange.gives == "update" else 1.0

    def total_residual(self) -> np.ndarray:
        """Return the sum over ranks of all residuals and in-flight gradients. Collective."""
        total_P = np.zeros(self.n)
        tensors = self.exchange.state().tensors
        if self.comm.rank == 0:  # in-flight sums are identical on all ranks, so count them once
            for name, placed in tensors.items():
                total_P += placed.tensor.numpy() if name.startswith("sum.") else 0.0
        if placed := tensors.get("residual"):
            values = placed.tensor.numpy().astype(np.float64).ravel()
            spans = placed.pieces.spans if placed.pieces else [StridedRange.contiguous(0, self.n)]
            where = [span.indices().numpy() for span in spans]
            indices = np.concatenate([np.empty(0, np.int64), *where])
            assert len(indices) == len(values)
            np.add.at(total_P, indices, values)
        self.comm.allreduce(total_P)
        return total_P

    def state_bytes(self) -> list[bytes]:
        """Return the bytes of the parameters, the outputs and the exchange's state."""
        tensors = self.exchange.state().tensors
        return [
            self.params().tobytes(),
            self.output_P.tobytes(),
            *(tensors[name].tensor.numpy().tobytes() for name in sorted(tensors)),
        ]

    def resume_from(self, other: ExchangeRig) -> None:
        """Copy the parameters and the exchange's state from another rig on the same rank."""
        self.flat.params_P.copy_(other.flat.params_P)
        self.initial_P, self.output_P = other.initial_P, other.output_P.copy()
        state = other.exchange.state()
        copies = {
            name: replace(placed, tensor=placed.tensor.clone())
            for name, placed in state.tensors.items()
        }
        self.exchange.load_state(State(copies, dict(state.counters)))


def train(
    comm: Communicator, row: ExchangeCase, steps: int, shapes: Shapes = SHAPES
) -> list[tuple[np.ndarray, np.ndarray]]:
    """Train, and return each step's exchanged gradient and this rank's residual. Collective."""
    rig = ExchangeRig(comm, row, shapes)
    history = []
    for step in range(steps):
        assert rig.step([gradient(comm.rank, step, rig.n)])
        residual = rig.exchange.state().tensors["residual"].tensor
        history.append((rig.flat.grads_P.numpy().copy(), residual.numpy().copy()))
    rig.exchange.close()
    return history


def gradient(rank: int, step: int, n: int) -> np.ndarray:
    """Return a heavy-tailed gradient that depends only on the rank and the step."""
    rng = np.random.default_rng([step, rank])
    return (rng.standard_normal(n) * np.exp(rng.standard_normal(n))).astype(np.float32)


def summed_gradient(comm: Communicator, step: int, n: int) -> np.ndarray:
    return np.sum([gradient(rank, step, n) for rank in range(comm.size)], axis=0, dtype=np.float64)


def assert_same_bits(comm: Communicator, data: bytes) -> None:
    assert len(set(comm.allgather_bytes(data))) == 1


def assert_close(actual: np.ndarray, expected: np.ndarray, tolerance: float = 2e-6) -> None:
    """Assert equality up to rounding, relative to the largest expected element."""
    scale = max(1.0, float(np.abs(expected).max(initial=0.0)))
    np.testing.assert_allclose(actual, expected, rtol=0, atol=tolerance * scale * 4)


def assert_conserved(rig: ExchangeRig, expected_P: np.ndarray) -> None:
    """Assert that output plus residuals equals the input, bitwise on all ranks. Collective."""
    assert_same_bits(rig.comm, rig.params().tobytes())
    assert_same_bits(rig.comm, rig.total_applied().tobytes())
    if not rig.row.sums:
        return
    waiting_P = rig.total_residual()
    if rig.row.conserves or rig.comm.size == 1:
        assert_close(rig.total_applied() + waiting_P, expected_P)
    else:
        assert not waiting_P.any()
