"""The gradient exchange of a custom training loop, and the bookkeeping of its residual.

`attach` and the communication hook for DDP both build on it. They differ only in how gradients get
into the flat vector and out of it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from hpctrain.config_base import WatchdogConfig
from hpctrain.custom_loop.multi_optimizer import unwrap_optimizers
from hpctrain.errors import UsageError, warn_user
from hpctrain.exchange import Auto, Dense, ExchangeConfig, Topk
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.models.flat import FlatModel
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.state import State
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.dense_reducer import make_gradient_reducer

if TYPE_CHECKING:
    from hpctrain.exchange.residual_clipping import CustomLoopResidualClipping


def choose_exchange_config(
    model: nn.Module, optimizer: torch.optim.Optimizer, requested: ExchangeConfig | None
) -> ExchangeConfig:
    """Return the configuration of the algorithm that averages gradients over the ranks. Local.

    It is the one that the user requested, or by default a dense all-reduce.

    Raises:
        UsageError: The exchange cannot give this optimizer the gradients that it needs.
    """
    on_host = all(parameter.device.type == "cpu" for parameter in model.parameters())
    config = requested or Dense(dense_backend="mpi" if on_host else "auto")
    if isinstance(config, Auto):
        names = {type(member).__name__ for member in unwrap_optimizers(optimizer)}
        try:
            config = config.for_loop(max(names - {"SGD"}, default="SGD"))
        except ValueError as error:
            raise UsageError(str(error)) from None
    if isinstance(config, Topk) and "gives" not in config.model_fields_set:
        config = config.model_copy(update={"gives": "gradient"})
    uses_lbfgs = any(isinstance(o, torch.optim.LBFGS) for o in unwrap_optimizers(optimizer))
    if uses_lbfgs and not config.exact:
        raise UsageError(
            "LBFGS compares the gradients of several points with each other, and the exchange "
            f'"{config.kind}" compresses or delays them: take Dense(), or an '
            "optimizer that uses each gradient once, such as AdamW"
        )
    if config.gives == "update":
        raise UsageError(
            'the script\'s optimizer applies the update, but this exchange gives "update"; leave '
            'gives out, or set gives = "gradient"'
        )
    return config


class LoopExchange:
    """Base class that owns a model's gradient exchange in a custom training loop.

    The exchange's error-feedback residual is in units of mean gradients times the GradScaler's loss
    scale. If the loop discards the gradients of a pass, the residual is rolled back.

    Args:
        config: A configuration from `hpctrain.exchange` that yields gradients.
        comm: The ranks that hold the same parameters. Collective over them.
        scale: Returns the GradScaler's current loss scale; None without a scaler.
    """

    def __init__(
        self, config: ExchangeConfig, comm: Communicator, scale: Callable[[], float] | None
    ) -> None:
        self.comm, self._aux_comm = comm, comm.duplicate()
        self._config, self._get_loss_scale = config, scale
        self.has_scaler = scale is not None
        self._residual_scale = scale() if scale else 1.0
        """The loss scale in which the error-feedback residual is expressed."""
        self.clipping: CustomLoopResidualClipping | None = None
        """Scales the exchange's residual after a clipped outlier; None without a residual."""

    @property
    def algorithm(self) -> str:
        """A readable name of the collective and the backend that average the gradients."""
        return self.exchange.algorithm

    def step_metrics(self) -> dict[str, Any]:
        """Return statistics of the gradient communication, for the metrics file. Local."""
        return dict(self.exchange.tally())

    def _build_exchange(
        self,
        flat: FlatModel,
        *,
        divisor: Callable[[], Generator[AsyncOpHandle, None, int]] | None = None,
        torch_ranks: Sequence[int] | None = None,
        prints: bool = True,
    ) -> None:
        """Build the exchange that sums the flat gradient over the ranks. Collective.

        Args:
            flat: The model.
            divisor: See `ExchangeContext`.
            torch_ranks: See `make_gradient_reducer`.
            prints: False if another group of ranks prints the warnings.
        """
        reducers = partial(
            make_gradient_reducer,
            comm=self.comm,
            device=flat.params_P.device,
            stall_check_s=WatchdogConfig().warn_s,
            torch_ranks=torch_ranks,
        )
        with warn_if_slow("connecting the ranks to exchange gradients"), ExitStack() as stack:
            if not self._config.exact:  # only compression has kernels
                from hpctrain.compress.numba_fallback import warn_on_numba_fallback

                stack.enter_context(warn_on_numba_fallback(self._aux_comm, prints=prints))
            context = ExchangeContext(flat, self.comm, reducers, divisor=divisor)
            self.exchange: Exchange = self._config.build(context)
        caution = self._config.caution(flat.shapes)
        if caution and prints and self.comm.rank == 0 and self.comm.size > 1:
            warn_user(f"warning: {caution}")
        self.has_residual = any(placed.pieces for placed in self.exchange.state().tensors.values())
        """True if the exchange carries a residual from one pass to the next."""
        if self.clipping:
            self.clipping.replace_exchange(self.exchange)
        elif self.has_residual:
            from hpctrain.exchange import residual_clipping

            self.clipping = residual_clipping.CustomLoopResidualClipping(self.exchange)

    def _prepare_residual(self) -> None:
        """Before a pass is exchanged, bring the residual to its loss scale and snapshot it. Local.

        The snapshot is used if the loop discards the gradients of that pass.
        """
        if self.clipping:
            self.clipping.scale_residual_if_outlier()
        if self.has_residual:
            scale = self._get_loss_scale() if self._get_loss_scale else 1.0
            if scale != self._residual_scale:
                self.exchange.load_state(self.exchange.state().times(scale / self._residual_scale))
                self._residual_scale = scale
            self.exchange.remember()

    def error_feedback_state(self) -> State:
        """Return the gradient compression error that is still to be sent, for a checkpoint. Local.

        This error-feedback residual excludes backward passes that no optimizer step has applied.
        """
        state = self.clipping.state() if self.clipping else self.exchange.owed()
        return State(state.tensors, state.counters | {"scaled": self._residual_scale})

    def load_error_feedback_state(self, state: State) -> None:
        """Restore the gradient compression's error-feedback residual from a checkpoint. Local.

        The GradScaler loss scale in which it is expressed is restored with it.
        """
        self.exchange.forget()
        (self.clipping or self.exchange).load_state(state)
        self._residual_scale = float(state.counters.get("scaled") or self._residual_scale)
