"""DDP's communication hook that averages gradients with one of hpctrain's exchanges.

DDP calls the hook for each of its buckets during the backward pass. The hook copies the gradients
into the exchange's flat vector, and the exchange starts its own buckets as they become complete. At
DDP's last bucket the hook waits for the exchange, copies the result back and completes all futures.

No collective is started or awaited in a future's callback, so all ranks keep the same order.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpctrain import torch_compat
from hpctrain.custom_loop.ddp.flat_model import DdpFlatModel
from hpctrain.custom_loop.grad_sync.loop_exchange import LoopExchange
from hpctrain.custom_loop.grad_sync.optimizer_step_checks import called_from_grad_scaler
from hpctrain.custom_loop.multi_optimizer import optimizer_params
from hpctrain.custom_loop.update_hooks import call_when_gradients_exist
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.transport.communicator import Communicator

_REDUCERS: WeakValueDictionary[int, DdpGradientReducer] = WeakValueDictionary()
"""The active reducers, by the number that DDP holds as its hook's state."""
_HOOK_NUMBERS = count()


def exchange_bucket(state, bucket):  # type: ignore[no-untyped-def] # noqa: ANN001, ANN201 - see below
    """Pass a bucket to the reducer with the number `state`, or all-reduce it as DDP does.

    DDP cannot remove a hook, so the latter is what happens after the training has ended. DDP
    refuses a hook whose annotations are strings, so this one has none.
    """
    reducer = _REDUCERS.get(state)
    world: Any = None  # the default process group
    return allreduce_hook(world, bucket) if reducer is None else reducer.reduce_bucket(bucket)


def has_foreign_comm_hook(ddp: nn.Module) -> bool:
    """Return True if the script has given DDP a communication hook. Local."""
    return any(hook is not exchange_bucket for hook, _ in torch_compat.ddp_comm_hooks(ddp))


class DdpGradientReducer(LoopExchange):
    """Averages the gradients of a DDP model with an exchange. Collective to create.

    Args:
        ddp: The wrapper.
        flat: The parameters that it reduces.
        config: A configuration from `hpctrain.exchange` that yields gradients without delay.
        comm: The ranks that hold the same parameters.
        torch_ranks: Their ranks in torch.distributed.
        scale: Returns the GradScaler's current loss scale; None without a scaler.
    """

    def __init__(
        self,
        ddp: Any,
        flat: DdpFlatModel,
        config: ExchangeConfig,
        comm: Communicator,
        torch_ranks: Sequence[int],
        scale: Callable[[], float] | None,
    ) -> None:
        super().__init__(config, comm, scale)
        self._flat = flat
        self._build_exchange(flat, torch_ranks=torch_ranks)
        self._is_local = config.scope == "rank"
        self._buckets: list[tuple[Any, torch.futures.Future[Tensor]]] = []
        """DDP's buckets of the running backward pass, with the futures that it waits for."""
        self._may_have_unused = ddp.find_unused_parameters or ddp.static_graph
        self._reached = np.zeros(len(flat.parameters), np.uint8)
        """1 for each parameter that has got a gradient on this rank since the last exchange."""
        self._is_unapplied = False
        """True from an exchange until the next optimizer step or backward pass."""
        self._probe: nn.Parameter | None = None
        """The parameter whose gradient shows by how much the loop clips."""
        self._hooks = []
        if self.has_residual:
            self._hooks = [
                parameter.register_hook(torch.compiler.disable(partial(self._on_gradient, index)))
                for index, parameter in enumerate(flat.parameters)
            ]
            on_step = torch.compiler.disable(self._on_optimizer_step)
            self._hooks.append(register_optimizer_step_pre_hook(on_step))
        if not torch_compat.ddp_comm_hooks(ddp):  # else an earlier training has registered it
            ddp.register_comm_hook(next(_HOOK_NUMBERS), exchange_bucket)
        ((_, self._number),) = torch_compat.ddp_comm_hooks(ddp)
        _REDUCERS[self._number] = self

    @torch.no_grad()
    def reduce_bucket(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Start to average one of DDP's buckets, and finish all with the last. Collective."""
        buffer = bucket.buffer()
        future: Any = torch.futures.Future(devices=None if buffer.is_cpu else [buffer.device])
        if self._is_local:
            future.set_result(buffer)
            return future  # type: ignore[no-any-return] # torch's stubs lack its methods
        if not self._buckets:
            self._prepare_residual()
            self.exchange.arm()
        self._buckets.append((bucket, future))
        for parameter, gradient_N in _split_bucket(bucket):
            self._flat.put_gradient(parameter, gradient_N, 1.0 / self.comm.size)
        if bucket.is_last():
            self._finish_exchange()
        return future  # type: ignore[no-any-return] # as above

    def close(self, *, collective: bool) -> None:
        """Give the all-reduce back to DDP; with `collective`, all ranks close the exchange too."""
        _REDUCERS.pop(self._number, None)
        for hook in self._hooks:
            hook.remove()
        if collective:
            self.exchange.close()

    def _finish_exchange(self) -> None:
        """Wait for the exchange, and hand its result to DDP. Collective."""
        finite, unused = self.exchange.finish(), self._agree_on_unused_parameters()
        self.exchange.apply(keep=finite, unreached=unused)
        if not finite:  # propagate it as a dense mean would, so that a GradScaler skips the step
            self._flat.grads_P.fill_(math.nan)
        buckets, self._buckets = self._buckets, []
        for bucket, future in buckets:
            for parameter, gradient_N in _split_bucket(bucket):
                gradient_N.copy_(self._flat.get_gradient(parameter))
            future.set_result(bucket.buffer())
        self._is_unapplied = True
        skipped = set(unused)
        used = [p for index, p in enumerate(self._flat.parameters) if index not in skipped]
        self._probe = max(used, key=torch.numel, default=None)
        if self.clipping and self._probe is not None:
            gradient_N = self._flat.get_gradient(self._probe)
            self.clipping.record_unclipped_norm(gradient_N, self._residual_scale)

    def _agree_on_unused_parameters(self) -> list[int]:
        """Return the parameters that no rank has a gradient for. Collective.

        DDP drops the result for these, so their residuals must not be sent.
        """
        if not (self.has_residual and self._may_have_unused):
            return []
        self._aux_comm.iallreduce(self._reached, "max").wait()
        unused: list[int] = np.flatnonzero(self._reached == 0).tolist()
        self._reached[:] = 0
        return unused

    def _on_gradient(self, position: int, gradient: Tensor | None) -> None:
        """Note a new gradient, and roll the residual back if the loop has dropped the last ones."""
        self._reached[position] |= gradient is not None
        if self._is_unapplied:
            self._is_unapplied = False
            if not any(p.grad is not None and p.grad.any() for p in self._flat.parameters):
                self.exchange.undo()

    def _on_optimizer_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        """Keep the residual for good once any optimizer of the model uses the gradients."""
        if not any(p in self._flat.positions for p in optimizer_params(optimizer)):
            return None
        if not self.has_scaler and called_from_grad_scaler():
            raise UsageError(
                "this exchange keeps an error-feedback residual, and must know the GradScaler's "
                "loss scale: hpctrain.track(..., scaler=scaler)"
            )
        action = partial(self._mark_gradients_applied, optimizer)
        return call_when_gradients_exist(action, optimizer, args, kwargs)

    def _mark_gradients_applied(self, optimizer: Optimizer) -> None:
        gradient = None if self._probe is None else self._probe.grad
        if self.clipping and self._is_unapplied and gradient is not None:
            in_memory_order_N = gradient.as_strided((gradient.numel(),), (1,))
            self.clipping.infer_clipping_factor(in_memory_order_N, optimizer)
        self.exchange.forget()
        self._is_unapplied = False


def _split_bucket(bucket: Any) -> list[tuple[nn.Parameter, Tensor]]:
    """Return each parameter of a bucket with its (N,) gradient, in the parameter's memory order."""
    gradients = (gradient.view(-1) for gradient in bucket.gradients())
    return list(zip(bucket.parameters(), gradients, strict=True))
