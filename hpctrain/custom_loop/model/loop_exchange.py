"""The gradient exchange of a custom training loop, and the bookkeeping of its residual.

An exchange sums the gradients over ranks. If it compresses them, its residual holds the compression
error that is still to be sent. `attach` and the communication hook for DDP both build on this
module, and differ only in how gradients get into the flat vector and out of it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Generator, Iterable, Sequence, Set
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler

from hpctrain.builders.exchange import build_exchange
from hpctrain.clock import UNBOUNDED_SAMPLES
from hpctrain.config_base import WatchdogConfig
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params, unwrap_optimizers
from hpctrain.custom_loop.model.residual_rollback import ResidualRollback
from hpctrain.custom_loop.model.residual_transfer import (
    error_feedback_by_parameter,
    load_error_feedback,
)
from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage, UpdateHooks
from hpctrain.errors import UsageError, warn_user
from hpctrain.exchange import Dense, ExchangeConfig
from hpctrain.exchange.base import Exchange, adopt_exchange, has_residual
from hpctrain.exchange.bucket_sizing import BucketSizing, without_bucket_sizing
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.dense_allreduce import has_gpu_residual
from hpctrain.exchange.topk.adam_bookkeeping import has_adam_rule
from hpctrain.exchange.topk.lookup_tables import has_vocabulary_layer
from hpctrain.exchange.topk.momentum_warning import (
    describe_coupled_decay,
    describe_unreachable_momentum,
)
from hpctrain.exchange.topk.node_defaults import NodeDefaults
from hpctrain.optimizer.first_moment import FirstMoment, find_first_moments
from hpctrain.params.flat import FlatModel
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.state import State, strip_wrapper_prefixes
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.dense_reducer import make_dense_reducer
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.pinned_memory import AsyncHostCopy
from hpctrain.transport.tensor_collectives import LazyCollectivesPool

if TYPE_CHECKING:
    from hpctrain.exchange.residual_clipping import CustomLoopResidualClipping
    from hpctrain.transport.script_process_groups import ScriptProcessGroups

_LOSS_SCALE_KEY = "scaled"
"""The checkpoint key of the loss scale in which the residual is expressed."""
_BFLOAT16_KEY = "bfloat16_model"
"""The checkpoint key that marks a model as mostly bfloat16."""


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
    names = {type(member).__name__ for member in unwrap_optimizers(optimizer)}
    # SGD's settings apply only if all optimizers are SGD. `max` picks one name on all ranks alike.
    optimizer_name = max(names - {"SGD"}, default="SGD")
    try:
        config = cast("ExchangeConfig", config.for_loop(optimizer_name))
    except ValueError as error:
        raise UsageError(str(error)) from None
    uses_lbfgs = any(isinstance(o, torch.optim.LBFGS) for o in unwrap_optimizers(optimizer))
    if uses_lbfgs and not config.exact:
        raise UsageError(
            "LBFGS compares the gradients of several points with each other, and the exchange "
            f'"{config.kind}" compresses or delays them: take Dense(), or an '
            "optimizer that uses each gradient once, such as AdamW"
        )
    if config.gives == "update":
        raise UsageError(
            'this exchange has gives="update", but a script\'s optimizer computes the update '
            'itself and needs gradients; leave gives out, or set gives = "gradient"'
        )
    return config


def warn_if_gradients_are_widened(model: nn.Module, config: ExchangeConfig) -> None:
    """Warn if a model that is mostly bfloat16 sends float32 without having asked for it. Local."""
    if config.widens_bfloat16 and _is_mostly_bfloat16(model.parameters()):
        warn_user(
            "warning: Horovod sends this model's bfloat16 gradients as float32, which is twice "
            "what DDP sends. Leave dense_backend out to halve the traffic, or give "
            'wire_dtype="float32" to keep it without this warning'
        )


def _is_mostly_bfloat16(parameters: Iterable[Tensor]) -> bool:
    """Return True if more than half of the trained elements are bfloat16."""
    trained = [p for p in parameters if p.requires_grad]
    n_bfloat16 = sum(p.numel() for p in trained if p.dtype == torch.bfloat16)
    return 2 * n_bfloat16 > sum(p.numel() for p in trained)


class LoopExchange(ABC):
    """Base class that owns a model's gradient exchange in a custom training loop.

    The exchange's error-feedback residual is in units of mean gradients times the GradScaler's loss
    scale. If the loop discards the gradient of a parameter, its residual is rolled back.

    Args:
        model: The model, which may be sharded.
        config: A configuration from `hpctrain.exchange` that yields gradients.
        comm: The ranks that hold the same parameters. Collective over them.
        hooks: The hooks on the model's optimizers.
        scopes: See `ExchangeContext`.
    """

    flat: FlatModel
    _entry_point: str
    """The function to which the script passes its `GradScaler`, for messages."""

    def __init__(
        self,
        model: nn.Module,
        config: ExchangeConfig,
        comm: Communicator,
        hooks: UpdateHooks,
        scopes: RankGroupResolver | None = None,
    ) -> None:
        self.comm = comm
        self._scopes = scopes
        self._is_first_rank = (scopes or comm).rank == 0
        """True on the job's rank 0."""
        self._checks_momentum = False
        """True on the job's rank 0, until it has warned that top-k cannot use Adam's momentum."""
        self._has_custom_groups = scopes is not None and scopes.groups != "node"
        self._aux_comm = comm.duplicate()
        self._config = config
        self._is_bfloat16_model = _is_mostly_bfloat16(model.parameters())
        """Fixed when the run begins, so that the gradients are rounded alike in all its jobs."""
        self._pool = LazyCollectivesPool(comm)
        """The pool outlives a rebuilt exchange, so that NCCL connects only once."""
        self._update_hooks = hooks
        self._bucket_sizing: BucketSizing | None = None
        trained_shapes = (p.shape for p in model.parameters() if p.requires_grad)
        self._node_defaults = NodeDefaults(
            shapes=trained_shapes, is_language_model=has_vocabulary_layer(model)
        )
        self._read_progress: Callable[[], tuple[int, int]] | None = None
        self._prints_at_update = False
        """True until rank 0 has printed the settings that top-k has chosen. That waits for the
        first update, because a resume or the length of the loop may change them.
        """
        self._residual_scale = self._read_loss_scale()
        """The loss scale in which the error-feedback residual is expressed."""
        self.clipping: CustomLoopResidualClipping | None = None
        """Scales the exchange's residual after a clipped outlier; None without a residual."""
        self._unread_check: tuple[AsyncHostCopy, set[int]] | None = None
        """The GPU's flag that the last sum was finite, and the positions of its gradients."""
        self._may_use_adam_rule = not config.exact
        """Whether top-k may correct Adam's momentum for the gradient entries that it delays.

        It is False once the run has used top-k without that correction, even after a rebuild.
        """
        self._overdue_momentum = ExitStack()
        """Undoes top-k's temporary correction of Adam's momentum when the step ends."""
        hooks.watch_scalers()
        hooks.subscribe(Stage.CHECKS, {Event.STEP_CALLED: self._check_scaler})
        hooks.subscribe(
            Stage.EXCHANGE,
            {Event.GRADIENTS_DISCARDED: self._on_discard, Event.BEFORE_UPDATE: self._on_update},
        )
        if not config.exact:
            ends = Event.AFTER_UPDATE, Event.UPDATE_SKIPPED
            hooks.subscribe(Stage.OVERRIDE, {Event.BEFORE_UPDATE: self._pay_overdue_momentum})
            hooks.subscribe(Stage.RESTORE, dict.fromkeys(ends, self._restore_momentum))

    @property
    def algorithm(self) -> str:
        """A readable name of the collective and the backend that average the gradients."""
        # A resume may have changed the all-reduce since the exchange described it.
        return self.exchange.algorithm.replace(self._described_allreduce, self.comm.algorithm)

    @property
    def _effective_config(self) -> ExchangeConfig:
        if self._is_bfloat16_model:
            return cast("ExchangeConfig", self._config.for_bfloat16_model())
        return self._config

    def step_metrics(self) -> dict[str, Any]:
        """Return statistics of the gradient communication, for the metrics file. Local."""
        return dict(self.exchange.metrics_to_log())

    def close(self, *, collective: bool) -> None:
        """Remove the gradient hooks; with `collective`, all ranks also end the communication."""
        if collective:
            self.exchange.close()
            self._pool.close()
        else:
            self.exchange.remove_hooks()

    def fit_to_run(self, total: float, count_done: Callable[[], int]) -> None:
        """Bound top-k's dense start by the batches or iterations of a script's loop. Collective."""
        if self._node_defaults.chosen or getattr(self._config, "dense_share", None):
            longest = np.array([min(total, UNBOUNDED_SAMPLES)], np.float64)
            self._aux_comm.allreduce(longest, "max")
            self._node_defaults.fit_to_run(float(longest[0]))
            self._read_progress = lambda: (count_done(), int(longest[0]))

    def restore_buckets(self, saved: State, exchanged: Collection[str]) -> None:
        """Restore the checkpoint's parameters, buckets and wire format. Collective.

        Call it before the residual is loaded.

        A script builds its exchange before the run folder is known, so it may have to be rebuilt.

        Args:
            saved: The counters of the exchange.
            exchanged: The names of its parameters, which include those that the loop had unfrozen.
        """
        before = self._bucket_sizing
        assert before is not None
        self._bucket_sizing = before.resumed_from(saved)
        built_config = self._effective_config
        self._is_bfloat16_model = _BFLOAT16_KEY in saved.counters
        changes_format = self._effective_config != built_config
        resizes = self._bucket_sizing.may_differ_from(before, self.flat.grads_P)
        if changes_format or resizes:
            self.exchange.close()
            self._build_exchange(self.flat, **self._build_options, prints=False)
        names = {*exchanged, *str(saved.counters.get("layout", "")).split(",")}  # top-k's own list
        if self._restore_parameters(names) and has_adam_rule(saved):
            # The optimizer may get the groups of these parameters only at the first batch.
            self.exchange.enable_adam_rule(range(len(self.flat.parameters)))

    @abstractmethod
    def _restore_parameters(self, names: Set[str]) -> bool:
        """Rebuild the exchange if it lacks some of these parameters, and return whether it did."""

    def _find_parameters(self, names: Set[str]) -> list[nn.Parameter]:
        named = self.flat.module.named_parameters()
        return [parameter for name, parameter in named if strip_wrapper_prefixes(name) in names]

    def _replace_exchange(self, build: Callable[[], None]) -> None:
        """Close the exchange, and give its residual to the one that `build` makes. Collective."""
        # The residual is transferred in two versions: `residuals` includes the pending gradients,
        # and `settled` excludes them, in case the loop discards them.
        settled = residuals = {}
        if self.has_residual:
            self._settle_residual()
            state = self._rollback.without_unapplied(self.exchange.committed_state())
            settled = error_feedback_by_parameter(state, self.flat, self._aux_comm)
            self.exchange.drop_residual_snapshot()
            residuals = error_feedback_by_parameter(
                self.exchange.state(), self.flat, self._aux_comm
            )
        pending = [
            p for p, position in self._positions.items() if position in self._rollback.pending
        ]
        previous = self.exchange
        previous.close()
        build()
        if self._config.steps_late:
            self.exchange.inherit_sums(previous)
        if self.has_residual:
            load_error_feedback(self.exchange, self.flat, settled)
            self._rollback.pending.update(self._find_positions(pending))
            self._rollback.release_snapshot()
            load_error_feedback(self.exchange, self.flat, residuals)

    def _build_exchange(
        self,
        flat: FlatModel,
        *,
        divisor: Callable[[], Generator[AsyncOpHandle, None, int]] | None = None,
        torch_ranks: Sequence[int] | None = None,
        script_groups: ScriptProcessGroups | None = None,
        prints: bool = True,
    ) -> None:
        """Build the exchange that sums the flat gradient over the ranks. Collective.

        Args:
            flat: The model.
            divisor: See `ExchangeContext`.
            torch_ranks: See `make_dense_reducer`.
            script_groups: See `make_dense_reducer`.
            prints: False if another group of ranks prints the warnings.
        """
        self._build_options: dict[str, Any] = {
            "divisor": divisor,
            "torch_ranks": torch_ranks,
            "script_groups": script_groups,
        }
        network_group = None
        if self._scopes and self._config.sums_inside_groups:
            network_group = self._scopes("group")[self._scopes.rank]
        reducers = partial(
            make_dense_reducer,
            comm=self.comm,
            device=flat.device,
            stall_check_s=WatchdogConfig().warn_s,
            gradient_bytes=flat.grads_P.nbytes,
            torch_ranks=torch_ranks,
            script_groups=script_groups,
        )
        with warn_if_slow("connecting the ranks to exchange gradients"), ExitStack() as stack:
            if not self._config.exact:  # only compression has kernels
                from hpctrain.compress.numba_fallback import warn_on_numba_fallback

                stack.enter_context(warn_on_numba_fallback(self._aux_comm, prints=prints))
            context = ExchangeContext(
                flat,
                self.comm,
                reducers,
                divisor=divisor,
                run_sizing=self._bucket_sizing,
                group=network_group,
                pool=self._pool,
                scopes=self._scopes,
                node_defaults=self._node_defaults,
            )
            self._bucket_sizing = context.bucket_sizing
            self.exchange: Exchange = adopt_exchange(
                build_exchange(self._effective_config, context)
            )
        self._positions: dict[Tensor, int] = {p: i for i, p in enumerate(flat.parameters)}
        if self._may_use_adam_rule:
            self.exchange.enable_adam_rule(self._find_first_moments(self._update_hooks.given))
            self._may_use_adam_rule = self.exchange.adam_rule is not None
            self._checks_momentum = self._is_first_rank
            self._prints_at_update = self._is_first_rank and bool(self._node_defaults.chosen)
            decay = describe_coupled_decay(self.exchange, self._update_hooks.given)
            if decay and prints and self._is_first_rank:
                warn_user(f"warning: {decay}")
        self._described_allreduce: str = self.comm.algorithm
        if prints and self.comm.rank == 0 and self.comm.size > 1:
            if caution := self._config.caution(flat.whole_shapes):
                warn_user(f"warning: {caution}")
            # Print the algorithm if the script's arguments do not reveal it: the device has changed
            # the backend, or custom groups are in use.
            has_other_backend = self._config.for_device(on_cpu=context.on_host) is not self._config
            has_groups = self._has_custom_groups and self._config.scope == "world"
            if (has_other_backend or has_groups) and not self._node_defaults.chosen:
                warn_user(f"exchange: {self.algorithm}")
        self.has_residual = has_residual(self.exchange)
        """True if the exchange carries a residual from one pass to the next."""
        self._rollback = ResidualRollback(self.exchange, flat.slices)
        self._update_hooks.gradients.reads_values = self._needs_gradient_values
        if self.clipping:
            self.clipping.replace_exchange(self.exchange)
        elif self.has_residual:
            from hpctrain.exchange import residual_clipping

            self.clipping = residual_clipping.CustomLoopResidualClipping(self.exchange)

    def _needs_gradient_values(self) -> bool:
        """Return True if it is worth reading the gradients to see whether they were zeroed."""
        # Gradients that only accumulate have left nothing in the residual to roll back.
        return self.has_residual and (
            self.flat.device.type == "cpu" or bool(self._rollback.pending)
        )

    def _prepare_residual(self) -> None:
        """Before a pass is exchanged, bring the residual to its loss scale and snapshot it. Local.

        The snapshot is used if the loop discards the gradients of that pass.
        """
        if not self.clipping:
            return
        self._settle_residual()
        self.clipping.scale_residual_if_outlier()
        scale = self._read_loss_scale()
        if scale != self._residual_scale:
            self._rollback.rescale(scale / self._residual_scale)
            self._residual_scale = scale
        if self.exchange.adam_rule:
            self.exchange.adam_rule.loss_scale = scale
            # Top-k corrects Adam's momentum from `.grad`, so the script's own step hooks, which may
            # clip or zero `.grad`, must run first.
            self._update_hooks.runs_innermost = True
        self.exchange.take_residual_snapshot()

    def _settle_residual(self) -> None:
        """Keep the residual of applied gradients, and roll back that of discarded ones. Local."""
        self._read_overflow_if_unapplied()
        if self.clipping and self._rollback.has_unapplied:
            self.clipping.forget_clipping_factor()
        self._rollback.settle()

    def _finish_sums(self) -> bool | Tensor:
        """Complete the exchange, and return whether its sums are finite. Collective.

        If the result is a bool scalar on the GPU, the exchange must be applied as if it were True.
        """
        # Under a GradScaler overflows are routine, and the host waits for the loss scale anyway.
        if has_gpu_residual(self.exchange) and not self._update_hooks.scaler:
            return self.exchange.finish_on_gpu()
        return bool(self.exchange.finish())

    def _note_exchange(self, unused: Iterable[int], *, finite: bool | Tensor) -> None:
        """Mark all gradients but the `unused` as pending: neither applied nor discarded yet."""
        if self.has_residual:
            reached = set(range(len(self._positions))).difference(unused)
            self._rollback.pending |= reached
            if isinstance(finite, Tensor):
                self._unread_check = AsyncHostCopy(finite), reached
            elif not finite:
                self._on_overflow(reached)

    def _read_overflow_if_unapplied(self) -> None:
        """Wait for the GPU's overflow check, unless the loop has applied all gradients."""
        check = self._unread_check
        self._unread_check = None
        if check and self._rollback.has_unapplied:
            finite, reached = check
            if not finite.wait_and_get_tensor():
                self._on_overflow(reached)

    def _on_overflow(self, reached: set[int]) -> None:
        # Discard explicitly: a fused optimizer's `step` still runs, and skips the update itself.
        self._rollback.mark_discarded(reached)

    def _on_discard(self, parameters: Set[Tensor]) -> None:
        self._rollback.mark_discarded(self._find_positions(parameters))

    def _on_update(self, step: OptimizerStep) -> None:
        if self._read_progress:
            self.exchange.note_progress(*self._read_progress())
        if self._prints_at_update:
            self._prints_at_update = False
            warn_user(f"exchange: {self.algorithm}")
        if self.has_residual:
            self._rollback.mark_applied(self._find_positions(optimizer_params(step.optimizer)))
            if self._checks_momentum:
                groups = step.optimizer.param_groups
                if warning := describe_unreachable_momentum(self.exchange, groups):
                    self._checks_momentum = False
                    warn_user(f"warning: {warning}")

    def _pay_overdue_momentum(self, step: OptimizerStep) -> None:
        rule = self.exchange.adam_rule
        if rule is None:
            return
        payment = rule.paying_overdue_momentum(
            self._find_first_moments([step.optimizer]),
            {position: parameter.grad for parameter, position in self._positions.items()},
            # A GradScaler sets these two on a fused optimizer.
            getattr(step.optimizer, "grad_scale", None),
            getattr(step.optimizer, "found_inf", None),
        )
        self._overdue_momentum.enter_context(payment)

    def _restore_momentum(self, _: OptimizerStep) -> None:
        self._overdue_momentum.close()

    def _find_first_moments(
        self, optimizers: Iterable[torch.optim.Optimizer]
    ) -> dict[int, FirstMoment]:
        moments: dict[Tensor, FirstMoment] = {}
        for optimizer in optimizers:
            moments |= find_first_moments(optimizer)
        return {position: moments[p] for p, position in self._positions.items() if p in moments}

    def _find_positions(self, parameters: Iterable[Tensor]) -> list[int]:
        return [self._positions[p] for p in parameters if p in self._positions]

    def _read_loss_scale(self) -> float:
        scaler = self._update_hooks.scaler
        return scaler.get_scale() if scaler else 1.0

    def _check_scaler(self, step: OptimizerStep) -> None:
        known = self._update_hooks.scaler
        # `attach` takes any object with `get_scale`, which may hold the scaler of this step.
        may_wrap_it = not isinstance(known, GradScaler | None)
        if self.has_residual and step.scaler not in (None, known) and not may_wrap_it:
            raise UsageError(
                "this exchange keeps an error-feedback residual, and must know the GradScaler's "
                "loss scale. Use one scaler for all of the model's optimizers, and pass it: "
                f"hpctrain.{self._entry_point}(..., scaler=scaler)"
            )

    def error_feedback_state(self) -> State:
        """Return the gradient compression error that is still to be sent, for a checkpoint. Local.

        This error-feedback residual excludes backward passes that no optimizer step has applied.
        """
        if self._rollback.has_applied:
            self._settle_residual()
        snapshot = self.clipping.state() if self.clipping else self.exchange.committed_state()
        assert self._bucket_sizing is not None
        state = self._bucket_sizing.add_to(self._rollback.without_unapplied(snapshot))
        if self._is_bfloat16_model:
            state.counters |= {_BFLOAT16_KEY: True}
        return State(state.tensors, state.counters | {_LOSS_SCALE_KEY: self._residual_scale})

    def load_error_feedback_state(self, state: State) -> None:
        """Restore the gradient compression's error-feedback residual from a checkpoint. Local.

        The GradScaler loss scale in which it is expressed is restored with it.
        """
        self.exchange.drop_residual_snapshot()
        self._rollback = ResidualRollback(self.exchange, self.flat.slices)
        residual_owner = self.clipping or self.exchange
        residual_owner.load_state(without_bucket_sizing(state))
        self._may_use_adam_rule = self.exchange.adam_rule is not None
        self._prints_at_update |= self._is_first_rank and bool(self._node_defaults.chosen)
        self._residual_scale = float(state.counters.get(_LOSS_SCALE_KEY) or self._residual_scale)
