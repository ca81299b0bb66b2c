"""DDP's communication hook that averages gradients with one of hpctrain's exchanges.

DDP calls the hook for each of its buckets during the backward pass. The hook copies the gradients
into the exchange's flat vector, and the exchange starts its own buckets as they become complete. At
DDP's last bucket the hook waits for the exchange, copies the result back and completes all futures.
Top-k needs neither copy on GPUs, or on a node of one CPU rank (`Exchange.borrow_gradient`).

No collective is started or awaited in a future's callback, so all ranks keep the same order.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any, cast
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined] # public, not in __all__
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from hpctrain import torch_compat
from hpctrain.custom_loop.ddp.flat_model import DdpFlatModel, flatten_ddp_model
from hpctrain.custom_loop.model.loop_exchange import LoopExchange
from hpctrain.custom_loop.updates.hooks import OptimizerStep, UpdateHooks
from hpctrain.exchange import ExchangeConfig
from hpctrain.exchange.bucket_sizing import BucketSizing
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.script_process_groups import ScriptProcessGroups

_REDUCERS: WeakValueDictionary[int, DdpGradientReducer] = WeakValueDictionary()
"""The active reducers, by the number that DDP holds as its hook's state."""
_HOOK_NUMBERS = count()
_LOCAL_HOOKS: set[int] = set()
"""The numbers of the hooks that are inside `keep_gradients_local`."""


def exchange_bucket(state, bucket):  # type: ignore[no-untyped-def] # noqa: ANN001, ANN201 - see below
    """Pass a bucket to the reducer with the number `state`, or all-reduce it as DDP does.

    DDP cannot remove a hook, so this hook does a plain all-reduce after the training has ended. It
    has no type annotations, because DDP refuses annotations that are strings.
    """
    reducer = _REDUCERS.get(state)
    world: Any = None  # the default process group
    return allreduce_hook(world, bucket) if reducer is None else reducer.reduce_bucket(bucket)


def has_foreign_comm_hook(ddp: nn.Module) -> bool:
    """Return True if the script has given DDP a communication hook. Local."""
    return any(hook is not exchange_bucket for hook, _ in torch_compat.ddp_comm_hooks(ddp))


@contextmanager
def keep_gradients_local(ddp: DistributedDataParallel) -> Iterator[None]:
    """Accumulate gradients without communication inside a `with` block, like `no_sync`. Local.

    DDP cannot run the first backward pass of a static graph under `no_sync`. hpctrain's hook then
    returns the buckets as they are. Without it DDP averages them, which changes only the rounding.
    """
    if not torch_compat.is_before_first_static_pass(ddp):
        with ddp.no_sync():
            yield
        return
    hooks = torch_compat.ddp_comm_hooks(ddp)
    numbers = {number for hook, number in hooks if hook is exchange_bucket}
    _LOCAL_HOOKS.update(numbers)
    try:
        yield
    finally:
        _LOCAL_HOOKS.difference_update(numbers)


class DdpGradientReducer(LoopExchange):
    """Averages the gradients of a DDP model with an exchange. Collective to create.

    Args:
        ddp: The wrapper.
        flat: The parameters that it reduces.
        config: A configuration from `hpctrain.exchange` that yields gradients without delay.
        comm: The ranks that hold the same parameters.
        hooks: The hooks on the model's optimizers.
        torch_ranks: The ranks of `comm` in torch.distributed.
        script_groups: The process groups that NCCL needs for these ranks.
        replica_of_rank: The replica index of each of the job's ranks.
        scopes: See `ExchangeContext`.
        has_rules: True if rules share `flat`, which then cannot be replaced.
    """

    flat: DdpFlatModel
    _entry_point = "track"

    def __init__(
        self,
        ddp: DistributedDataParallel,
        flat: DdpFlatModel,
        config: ExchangeConfig,
        comm: Communicator,
        hooks: UpdateHooks,
        torch_ranks: Sequence[int],
        script_groups: ScriptProcessGroups,
        replica_of_rank: Sequence[int],
        scopes: RankGroupResolver | None = None,
        *,
        has_rules: bool,
    ) -> None:
        super().__init__(ddp, config, comm, hooks, scopes)
        self.flat = flat
        self._bucket_sizing = BucketSizing.for_replicas(replica_of_rank, flat.grads_P)
        self._pool.replica_group = script_groups.find(torch_ranks)
        self._build_exchange(flat, torch_ranks=torch_ranks, script_groups=script_groups)
        self._has_rules = has_rules
        self._is_local = config.scope == "rank"
        self._buckets: list[tuple[GradBucket, torch.futures.Future[Tensor]]] = []
        """DDP's buckets of the running backward pass, with the futures that it waits for."""
        self._ddp = ddp
        """The newest wrapper of the model."""
        self._n_delivered = 0
        """The number of parameters in `_buckets`."""
        self._overflowed: set[nn.Parameter] = set()
        """The parameters whose `.grad` is still NaN from an earlier overflow. DDP passes these on
        again, and they must not spoil the gradients of another optimizer."""
        self._probe: nn.Parameter | None = None
        """The parameter whose gradient is used to infer the loop's gradient clipping factor."""
        self._hooks: list[RemovableHandle] = []
        self._watch_parameters()
        if not torch_compat.ddp_comm_hooks(ddp):  # else an earlier training has registered it
            ddp.register_comm_hook(next(_HOOK_NUMBERS), exchange_bucket)
        (hook_and_state,) = torch_compat.ddp_comm_hooks(ddp)
        _, self._number = hook_and_state
        _REDUCERS[self._number] = self

    def adopt_wrapper(self, ddp: DistributedDataParallel) -> None:
        """Average the gradients of another wrapper of the same model from now on. Collective.

        DDP ignores layers that were frozen when it was created, so a script that unfreezes some
        wraps its model again.
        """
        self._ddp = ddp
        ddp.register_comm_hook(self._number, exchange_bucket)
        if torch_compat.find_ddp_parameters(ddp) != set(self.flat.parameters):
            self._replace_exchange(self._build_for_wrapper)

    def _restore_parameters(self, names: Set[str]) -> bool:
        saved = set(self._find_parameters(names))
        if self._has_rules or saved.issubset(self.flat.parameters):
            return False
        flags = {parameter: parameter.requires_grad for parameter in self.flat.module.parameters()}
        for parameter in flags:
            parameter.requires_grad_(parameter in saved)
        torch_compat.rebuild_ddp_reducer(self._ddp)
        for parameter, flag in flags.items():
            parameter.requires_grad_(flag)
        self.adopt_wrapper(self._ddp)
        return True

    def _build_for_wrapper(self) -> None:
        """Build the flat vector and the exchange for the parameters that DDP has. Collective."""
        self.flat = flatten_ddp_model(self._ddp, self._config, self._aux_comm)
        self._build_exchange(self.flat, **self._build_options, prints=False)
        self._overflowed.clear()
        self._probe = None
        self._watch_parameters()

    def _watch_parameters(self) -> None:
        """Prepare to note which parameters of the flat vector get gradients. Local."""
        if self.exchange.adam_rule:
            self._update_hooks.match_state_strides()
        self._reached = np.zeros(len(self.flat.parameters), np.uint8)
        """1 for each parameter that has got a gradient on this rank since the last exchange."""
        while self._hooks:
            self._hooks.pop().remove()
        if not self.has_residual:
            return
        for index, parameter in enumerate(self.flat.parameters):
            is_trained = parameter.requires_grad
            parameter.requires_grad_(True)  # torch refuses a hook while a script has it frozen
            hook = torch.compiler.disable(partial(self._on_gradient, index))
            self._hooks.append(parameter.register_hook(hook))
            parameter.requires_grad_(is_trained)

    @torch.no_grad()
    def reduce_bucket(self, bucket: GradBucket) -> torch.futures.Future[Tensor]:
        """Start averaging a DDP bucket; at the last bucket, wait for all results. Collective."""
        buffer = bucket.buffer()
        future: Any = torch.futures.Future(devices=None if buffer.is_cpu else [buffer.device])
        if self._is_local or self._number in _LOCAL_HOOKS:
            future.set_result(buffer)
            return future  # type: ignore[no-any-return] # torch's stubs lack its methods
        if not self._buckets:
            if self.has_residual:  # the loss may have reached no parameter on this rank
                self._update_hooks.gradients.on_gradient()
            self._prepare_residual()
            self._n_delivered = 0
            self.exchange.arm()
        self._buckets.append((bucket, future))
        for parameter, gradient_N in _split_bucket(bucket):
            if self._recheck_overflow(parameter):
                gradient_N = torch.zeros_like(gradient_N)
            self.flat.put_gradient(parameter, gradient_N, 1.0 / self.comm.size, self.exchange)
            self._n_delivered += 1
            # Record the gradient order for the next pass. DDP's buckets are the same on all ranks,
            # and follow the order of the backward pass.
            self.flat.arrival_order[self.flat.positions[parameter]] = len(self._buckets)
        # In the first pass of a static graph, no bucket is marked as the last.
        if bucket.is_last() or self._n_delivered == len(self.flat.parameters):
            self._finish_exchange()
        return future  # type: ignore[no-any-return] # as above

    def close(self, *, collective: bool) -> None:
        """Give the all-reduce back to DDP; with `collective`, all ranks close the exchange too."""
        _REDUCERS.pop(self._number, None)
        for hook in self._hooks:
            hook.remove()
        super().close(collective=collective)

    def _finish_exchange(self) -> None:
        """Wait for the exchange, and hand its result to DDP. Collective."""
        # This is a bool, or a flag on the GPU. Comparing it with `is` avoids a wait for the GPU.
        finite = self._finish_sums()
        unused = self._agree_on_unused_parameters()
        unused = sorted({*unused, *self._find_positions(self._overflowed)})
        self.exchange.apply(keep=finite is not False, unreached=unused)
        # An overflow spreads as in a dense mean, so that a GradScaler skips the step.
        spoiled = self.flat.parameters if finite is False else self._overflowed
        for parameter in spoiled:
            self.flat.get_gradient(parameter).fill_(math.nan)
        one_or_nan = torch.where(finite, 1.0, math.nan) if isinstance(finite, Tensor) else None
        self._return_buckets(one_or_nan)
        self._note_exchange(unused, finite=finite)
        skipped = set(unused)
        used = [p for index, p in enumerate(self.flat.parameters) if index not in skipped]
        self._probe = max(used, key=torch.numel, default=None)
        if self.clipping and self._probe is not None:
            gradient_N = self.flat.get_gradient(self._probe)
            # A loop that replaces NaN by zeros must not seem to have clipped an outlier.
            scale = self._residual_scale * (1.0 if one_or_nan is None else one_or_nan)
            self.clipping.record_unclipped_norm(gradient_N, scale)

    def _return_buckets(self, factor: Tensor | None) -> None:
        """Copy the sums into DDP's buckets, multiplied by a scalar if one is given. Local."""
        buckets = self._buckets
        self._buckets = []
        for bucket, future in buckets:
            for parameter, gradient_N in _split_bucket(bucket):
                if factor is None:
                    # If the exchange worked directly in DDP's bucket, torch skips this copy.
                    gradient_N.copy_(self.flat.get_gradient(parameter))
                else:
                    torch.mul(self.flat.get_gradient(parameter), factor, out=gradient_N)
            future.set_result(bucket.buffer())

    def _on_overflow(self, reached: set[int]) -> None:
        super()._on_overflow(reached)
        self._overflowed.update(self.flat.parameters)

    def _agree_on_unused_parameters(self) -> list[int]:
        """Return the parameters that no rank has a gradient for. Collective.

        DDP ignores the averaged gradients of unused parameters, so their error-feedback residuals
        must not be sent.
        """
        may_have_unused = self._ddp.find_unused_parameters or self._ddp.static_graph
        if not (self.has_residual and may_have_unused):
            return []
        self._aux_comm.iallreduce(self._reached, "max").wait()
        unused: list[int] = np.flatnonzero(self._reached == 0).tolist()
        self._reached[:] = 0
        return unused

    def _on_gradient(self, position: int, gradient: Tensor | None) -> None:
        if gradient is not None:
            self._reached[position] = 1
        self._update_hooks.gradients.on_gradient()
        self._read_overflow_if_unapplied()
        self._recheck_overflow(self.flat.parameters[position])  # before a new gradient is added

    def _recheck_overflow(self, parameter: nn.Parameter) -> bool:
        """Forget an overflow that the loop has cleared, and return True if one remains. Local."""
        if parameter not in self._overflowed:
            return False
        if parameter.grad is None or not parameter.grad.isnan().any():
            self._overflowed.remove(parameter)
        return parameter in self._overflowed

    def _on_update(self, step: OptimizerStep) -> None:
        gradient = None if self._probe is None else self._probe.grad
        is_first = self._rollback.pending and not self._rollback.has_applied
        if self.clipping and is_first and gradient is not None:
            in_memory_order_N = gradient.as_strided((gradient.numel(),), (1,))
            self.clipping.infer_clipping_factor(in_memory_order_N, step.optimizer)
        super()._on_update(step)


def _split_bucket(bucket: GradBucket) -> list[tuple[nn.Parameter, Tensor]]:
    """Return each parameter of a bucket with its (N,) gradient, in the parameter's memory order."""
    gradients = (gradient.view(-1) for gradient in bucket.gradients())
    parameters = cast("list[nn.Parameter]", bucket.parameters())
    return list(zip(parameters, gradients, strict=True))
