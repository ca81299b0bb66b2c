"""The gradient reducer of `hpctrain.attach`: from one rank's backward pass to the global mean."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable
from contextlib import ExitStack
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from hpctrain.config_base import WatchdogConfig
from hpctrain.custom_loop.collectives import same_optimizer
from hpctrain.custom_loop.grad_sync.residual_transfer import by_parameter, take_over
from hpctrain.custom_loop.grad_sync.unbucketed_params import entries, mean_gradient, mean_rows
from hpctrain.custom_loop.multi_optimizer import follow_layout
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.context import ExchangeContext
from hpctrain.models.checksum import checksum
from hpctrain.models.flat import FlatModel, all_finite
from hpctrain.runs.io_timeout import told
from hpctrain.state import State
from hpctrain.transport.communicator import Communicator, Handle, Ledger
from hpctrain.transport.dense_reducer import make_reducer

if TYPE_CHECKING:
    from hpctrain.custom_loop.grad_sync.backward_hooks import Passes
    from hpctrain.exchange.residual_clipping import LoopClipping


class AttachedModel:
    """Averages one module's gradients over the ranks at the end of every backward pass.

    Only the gradients of the current pass are communicated. Existing gradients are stashed when the
    pass reaches its first parameter, and are added to the mean afterwards.

    Parameters that are complex, have sparse gradients, or were frozen when the exchange was built
    are not in its buckets. They are all-reduced one by one, and an unfrozen one moves into the
    exchange after its first gradient.

    The exchange's error-feedback residual is in units of mean gradients times the GradScaler's loss
    scale. If the loop discards the gradients of a pass, the residual is rolled back.

    Args:
        module: The model.
        optimizer: The optimizer that updates it.
        config: A configuration from `hpctrain.exchange` that yields gradients.
        comm: The ranks that hold the same parameters.
        coordinator: Is notified of every gradient, and supplies its scale and the sample counts.
        scale: Returns the GradScaler's current loss scale; None without a scaler.

    Attributes:
        user_model: The script's model; `module` is the part of it that this rank holds.
        shard_comm: The ranks over which the model is sharded; None if it is not sharded.

    Raises:
        UsageError: The exchange delays gradients, which a GradScaler cannot handle.
    """

    inside: Communicator | None = None
    replicas = None
    may_recover = False

    def __init__(
        self,
        module: nn.Module,
        optimizer: torch.optim.Optimizer,
        config: ExchangeConfig,
        comm: Communicator,
        coordinator: Passes,
        scale: Callable[[], float] | None = None,
    ) -> None:
        if scale is not None and config.steps_late:
            raise UsageError(
                f'exchange "{config.kind}" gives the gradients of an earlier pass, whose loss may '
                "have had another scale, and at first none: a GradScaler cannot take them. Use "
                "torch.autocast with bfloat16, which needs no scaler, or another exchange"
            )
        self.module = self.given = module
        self.optimizer, self.comm = optimizer, comm
        self.open = False
        """True while there are local gradients that have not been reduced yet."""
        self.by_hand = False
        """True if something other than the attached optimizer changes the parameters."""
        self.averaged = False
        """True if gradients were averaged since the last optimizer step."""
        self._at_average = b""
        """Checksum of the parameters at the last reduction, to detect a manual update."""
        self.knows_scale = scale is not None
        self._config, self._scale = config, scale
        self._own_comm = comm.duplicate()
        self._passes = coordinator
        self._count_comm = comm.duplicate()
        self._count_comm.ledger = Ledger()  # separate: a thread of the exchange polls this one
        self._count = np.zeros(2, np.int64)
        self._counting: Handle | None = None
        """The in-flight all-reduce of the current pass's rank and sample counts."""
        self._gathers = False
        """True if the next backward passes accumulate without communication."""
        self._scaled = scale() if scale else 1.0
        """The loss scale in which the error-feedback residual is expressed."""
        self._samples = 0
        """Samples of all ranks since the last update, if losses are weighted by samples."""
        self._divisor = comm.size
        self.adds = False
        """True if the current backward pass adds to existing gradients."""
        self._aside: dict[nn.Parameter, Tensor] = {}
        """The gradients from before this pass, or their storage if they were zeroed."""
        self._averaged: dict[nn.Parameter, Tensor] = {}
        """The averaged gradients that the last reduction assigned to unbucketed parameters."""
        self.parameters: list[nn.Parameter] = []
        self._hooks: list[torch.utils.hooks.RemovableHandle] = []
        self._nodes: dict[nn.Parameter, torch.autograd.graph.Node] = {}
        self.watch(module.parameters())
        self._build([p for p in self.parameters if p.requires_grad])
        self.clipping: LoopClipping | None = None
        """Scales the exchange's residual after a clipped outlier; None without a residual."""
        if self.remembers:
            from hpctrain.exchange import residual_clipping

            self.clipping = residual_clipping.LoopClipping(self.exchange)
        self._hooks += follow_layout(optimizer)

    @torch.enable_grad()
    def watch(self, parameters: Iterable[nn.Parameter]) -> None:
        """Hook the gradient accumulation of these parameters, including frozen ones. Local."""
        for parameter in parameters:
            if not (parameter.is_floating_point() or parameter.is_complex()):
                continue
            trainable = parameter.requires_grad
            parameter.requires_grad_(True)  # a frozen parameter has no AccumulateGrad node
            # A hook of the parameter itself would also run in torch.autograd.grad.
            view = parameter.view_as(parameter)
            assert view.grad_fn is not None
            node = view.grad_fn.next_functions[0][0]
            assert node is not None
            parameter.requires_grad_(trainable)
            self._hooks.append(node.register_prehook(self._reached))
            self._nodes[parameter] = node  # torch holds it weakly, and would make a new one
            self.parameters.append(parameter)

    @property
    def fresh(self) -> bool:
        """True if no optimizer step or manual update has applied the averaged gradients. Local."""
        if self.averaged and self.by_hand and checksum(self.trained()) != self._at_average:
            self.mark_used()
        return self.averaged

    @property
    def algorithm(self) -> str:
        """Description of the collective and the backend that reduce the gradients."""
        return self.exchange.algorithm

    def tally(self) -> dict[str, Any]:
        """Return the gradient exchange's statistics for the step's metrics row. Local."""
        return dict(self.exchange.tally())

    def trained(self) -> list[Tensor]:
        """Return all trainable values, which must be equal on all ranks after an update. Local."""
        return [self.flat.params_P, *(p for p in self._outside if p.requires_grad)]

    def take_from(self, root: int) -> None:
        """Broadcast parameters, buffers and optimizer state from rank `root`. Collective."""
        self.flat.broadcast(self.comm, root)
        same_optimizer(self.comm, self.optimizer, root)

    def clear(self) -> None:
        """Set all gradients of the model to None. Local."""
        self.given.zero_grad()

    def told(self) -> list[bool]:
        """Return `is_accumulating`, then for each parameter whether it has a new gradient.

        Local.
        """
        return [self.open, *(self.open and p.grad is not None for p in self.parameters)]

    def average(
        self, totals: tuple[int, int], local_counts: tuple[int, int], rank_counts: list[int]
    ) -> None:
        """Replace every `.grad` by its mean over ranks, or None if no rank has one. Collective.

        Args:
            totals: The number of ranks that had a loss, and their total samples if losses are
                weighted by samples. The divisor is the samples if there are any, else the ranks.
            local_counts: This rank's contribution to `totals`.
            rank_counts: For each parameter, the number of ranks on which it got a gradient.
        """
        if not self.open:
            self._set_aside()
        before, samples = self._samples, totals[1]
        self._divisor = divisor = self._divisor_for(*totals)
        reached = {p for p, count in zip(self.parameters, rank_counts, strict=True) if count}
        unused = [i for i, p in enumerate(self.flat.parameters) if p not in reached]
        unfrozen = self._average_outside(reached, divisor)
        if not self.exchange.starts_early:
            self.flat.adopt_gradients()
            self.flat.grads_P.div_(divisor)
            self.exchange.arm()
        elif self._divides and self._counting is None:
            self._begin_count(local_counts)
        finite = self.exchange.finish()
        without_grad = set(self.exchange.apply(keep=finite, unreached=unused))
        if not finite:
            # Propagate it as a dense mean would, for a GradScaler or the check before the update.
            self.flat.grads_P.fill_(math.nan)
        elif self.exchange.starts_early and not self._divides:
            remaining = divisor / self.exchange.divided_by
            # Not fused with the inf/NaN check: that would save 2 of 12 ms for 20 million elements
            # on a CPU, but miss what the loop later writes into the gradients through `.data`.
            if remaining != 1.0:
                self.flat.grads_P.div_(remaining)
        self.flat.attach_gradients()
        for index, parameter in enumerate(self.flat.parameters):
            if not parameter.requires_grad or index in without_grad:
                parameter.grad = None
        self._counting = None
        self._bring_back(before / divisor if samples else 1.0)
        if samples:
            self._samples = divisor
        self.open, self.averaged = False, True
        if self.by_hand:
            self._at_average = checksum(self.trained())
        if unfrozen:
            self._rebuild(unfrozen)
        if self.clipping:
            self.clipping.after_backward(self.flat, self._scaled)
        self._averaged = {p: p.grad for p in self._outside if p.grad is not None}
        self._version = self._writes()
        self.arm()

    def mark_used(self, optimizer: Any = None) -> None:
        """Commit the residual, since `optimizer` or the loop itself uses the gradients. Local."""
        if self.clipping and optimizer is not None:
            self.clipping.before_update(self.flat, optimizer)
        self.exchange.forget()
        self.averaged, self._samples = False, 0

    def is_finite(self) -> bool:
        """Return True if the averaged gradients have no inf or NaN; equal on all ranks. Local."""
        return all(map(all_finite, self._gradients()))

    def overflow(self) -> Tensor:
        """Return 1 if a gradient has inf or NaN, else 0, without a host sync. Local.

        The result is a float32 scalar on the gradients' device.
        """
        extrema = [torch.stack(torch.aminmax(part)) for part in self._gradients() if part.numel()]
        return (~torch.stack([pair.isfinite().all() for pair in extrema]).all()).float()

    def _gradients(self) -> list[Tensor]:
        """Return the flat gradient vector and the values of all unbucketed gradients."""
        others = [entries(p.grad) for p in self._outside if p.grad is not None]
        return [self.flat.grads_P, *others]

    def has_gradients(self) -> bool:
        """Return True if any parameter still has the gradient of the last reduction. Local."""
        return any(p.grad is not None and self._left(p) for p in self.parameters)

    def assigned_by_hand(self) -> bool:
        """Return True if the loop assigned a gradient that did not come from `backward()`.

        Local.
        """
        return any(p.grad is not None and not self._left(p) for p in self.parameters)

    def arm(self) -> None:
        """Let the next backward pass communicate, overlapped with it if the exchange can. Local."""
        self._gathers = False
        if self.exchange.starts_early:
            self.exchange.arm()

    def disarm(self) -> None:
        """Let the next backward passes accumulate gradients without communication. Local."""
        self._gathers = True
        self.exchange.disarm()

    def add(self, parameters: list[nn.Parameter], factor: float) -> None:
        """Register parameters that were added to the module, and average their gradients.

        Collective.

        Parameters that were removed from the module are dropped, and the exchange is rebuilt.

        Args:
            parameters: The new parameters.
            factor: The weight of this rank's loss, unless losses are weighted by samples.
        """
        present = set(self.module.parameters())
        self.parameters = [p for p in self.parameters if p in present]
        self._nodes = {p: node for p, node in self._nodes.items() if p in present}
        self.watch(parameters)
        reached = np.array([p.grad is not None for p in parameters], np.uint8)
        self._own_comm.allreduce(reached, "max")
        for parameter in compress(parameters, reached):
            if parameter.grad is not None:
                parameter.grad = parameter.grad * (1.0 if self._samples else factor)
            parameter.grad = mean_gradient(self._own_comm, parameter, self._divisor)
        self._rebuild(parameters)

    def states(self, name: str) -> dict[str, State]:
        """Return the checkpoint components of the model and of its gradient exchange. Local."""
        from hpctrain.models.module_state import module_state

        model = module_state(self.given)
        model.counters |= self.flat.layout
        return {f"model.{name}": model, f"exchange.{name}": self._owed()}

    def load_states(self, name: str, parts: dict[str, State]) -> None:
        """Restore the model and the exchange's residual from checkpoint components. Local.

        Raises:
            ConfigError: The checkpoint belongs to another model or exchange.
        """
        from hpctrain.models.module_state import load_module_state

        self.flat.take_layout(parts[f"model.{name}"].counters)
        load_module_state(self.given, parts[f"model.{name}"])
        self._owe(parts[f"exchange.{name}"])
        self.arm()

    def close(self, *, together: bool) -> None:
        """Remove the gradient hooks; with `collective`, all ranks also close the exchange."""
        for hook in self._hooks:
            hook.remove()
        self._hooks, self._nodes = [], {}
        if together:
            self.exchange.close()

    def _owed(self) -> State:
        """Return the error-feedback residual, without passes that no update has applied. Local."""
        state = self.clipping.state() if self.clipping else self.exchange.owed()
        return State(state.tensors, state.counters | {"scaled": self._scaled})

    def _owe(self, state: State) -> None:
        """Restore the error-feedback residual and its loss scale from a checkpoint. Local."""
        self.exchange.forget()
        (self.clipping or self.exchange).load_state(state)
        self._scaled = float(state.counters.get("scaled") or self._scaled)

    def _build(self, params: list[nn.Parameter]) -> None:
        """Flatten the real, dense parameters among `params` and build their exchange.

        Collective.
        """
        config = self._config
        self._sparse = {
            layer.weight
            for layer in self.module.modules()
            if isinstance(layer, (nn.Embedding, nn.EmbeddingBag)) and layer.sparse
        }
        real = [p for p in params if not p.is_complex() and p not in self._sparse]
        self.flat = FlatModel(self.module, config.comes_last, real)
        self.flat.agree_on_layout(self._own_comm)
        for parameter in self.flat.parameters:
            parameter.grad = None
        reducers = partial(
            make_reducer,
            comm=self.comm,
            device=self.flat.params_P.device,
            stall_check_s=WatchdogConfig().warn_s,
        )
        with told("connecting the ranks to exchange gradients"), ExitStack() as stack:
            if not config.exact:  # only compression has kernels
                from hpctrain.compress.numba_fallback import report_fallbacks

                prints = self.inside is None or self.inside.rank == 0
                stack.enter_context(report_fallbacks(self._own_comm, prints=prints))
            context = ExchangeContext(self.flat, self.comm, reducers, divisor=self._divisor_of_pass)
            self.exchange: Exchange = config.build(context)
        self._inside = set(self.flat.parameters)
        self._outside = [p for p in self.parameters if p not in self._inside]
        self.remembers = any(placed.pieces for placed in self.exchange.state().tensors.values())
        """True if the exchange carries a residual from one pass to the next."""
        self._divides = self.remembers and self.exchange.starts_early
        """True if the exchange needs the mean's divisor during the pass, for its residual."""
        self._version = self._writes()
        self.arm()

    def _rebuild(self, new: list[nn.Parameter]) -> None:
        """Rebuild the exchange with additional parameters, keeping residual and grads.

        Collective.
        """
        self.exchange.forget()
        residuals = by_parameter(self.exchange, self.flat, self._own_comm) if self.remembers else {}
        grads = {p: p.grad.clone() for p in self.parameters if p.grad is not None}
        self.exchange.close()
        self._build([*self.flat.parameters, *new])
        if self.clipping:
            self.clipping.replace_exchange(self.exchange)
        if self.remembers:
            take_over(self.exchange, self.flat, residuals)
        for parameter in self._inside & grads.keys():
            self._leave(parameter, grads[parameter])
        self._version = self._writes()

    def _reached(self, gradients: tuple[Tensor, ...]) -> tuple[Tensor, ...] | None:
        """Scale a gradient before autograd accumulates it; the first one also starts the pass."""
        if not self.open:
            self.open = True
            self._set_aside()
        if self._divides and self._counting is None and not self._gathers:
            self._begin_count(self._passes.counts_here())
        factor = self._passes.on_gradient(gradients[0])
        return None if factor == 1.0 else tuple(gradient * factor for gradient in gradients)

    def _set_aside(self) -> None:
        """Stash and clear the existing gradients at the start of a backward pass. Local.

        Also rescales the residual to the current loss scale and snapshots it for a rollback.
        """
        with torch.no_grad():
            grads = {p: p.grad for p in self.parameters if p.grad is not None}
            modified = self._writes() != self._version
            if grads:  # zero_grad() misses layers that were removed from the module
                present = set(self.module.parameters())
                grads = {p: gradient for p, gradient in grads.items() if p in present}
            # zero_grad(set_to_none=False) leaves zero tensors in place of None.
            cleared = modified and not any(bool(entries(g).any()) for g in grads.values())
            self.adds = bool(grads) and not cleared
            self._aside = {p: g.clone() for p, g in grads.items()} if self.adds else grads
            for parameter in self.parameters:
                parameter.grad = None
        if not self.adds:
            self._samples = 0
            if self.fresh:  # the loop discarded the last gradients: roll their residual back
                self.exchange.undo()
        if self.clipping:
            self.clipping.apply()
        if self.remembers:
            scale = self._scale() if self._scale else 1.0
            if scale != self._scaled:
                self.exchange.load_state(self.exchange.state().times(scale / self._scaled))
                self._scaled = scale
            self.exchange.remember()

    def _begin_count(self, local_counts: tuple[int, int]) -> None:
        """Start the non-blocking all-reduce of this pass's rank and sample counts. Collective."""
        self._count[:] = local_counts
        self._counting = self._count_comm.iallreduce(self._count)

    def _divisor_of_pass(self) -> Generator[Handle, None, int]:
        """Yield the count all-reduce to wait for, then return this pass's gradient divisor."""
        assert self._counting is not None
        yield self._counting
        return self._divisor_for(*map(int, self._count))

    def _divisor_for(self, ranks: int, samples: int) -> int:
        """Return the divisor of the gradient sum: all samples since the update, or `ranks`.

        Local.
        """
        return max(1, self._samples + samples if samples else ranks)

    def _bring_back(self, factor: float) -> None:
        """Add the stashed gradients, times `factor`, to the new ones.

        A gradient that was zeroed before the pass and got no new value stays zero, not None.
        """
        for parameter, gradient in self._aside.items():
            if parameter.grad is None:
                self._leave(parameter, gradient.mul_(factor) if self.adds else gradient.zero_())
            elif self.adds:
                parameter.grad.add_(gradient, alpha=factor)
        self.adds, self._aside = False, {}

    def _leave(self, parameter: nn.Parameter, gradient: Tensor) -> None:
        """Assign a parameter's gradient, inside the flat vector if it is bucketed. Local."""
        parameter.grad = gradient
        if parameter in self._inside:
            self.flat.adopt_gradient(parameter)

    def _average_outside(self, reached: set[nn.Parameter], divisor: int) -> list[nn.Parameter]:
        """Average, one by one, the gradients that are not in the exchange's buckets. Collective.

        Returns:
            The parameters that have been unfrozen and should move into the exchange.
        """
        unfrozen = []
        for parameter in [p for p in self._outside if p in reached]:
            if parameter in self._sparse:
                parameter.grad = mean_rows(self._own_comm, parameter, divisor)
                continue
            parameter.grad = mean_gradient(self._own_comm, parameter, divisor)
            if not parameter.is_complex():
                unfrozen.append(parameter)
        return unfrozen

    def _writes(self) -> int:
        """Return a counter that grows with every in-place write to the reduced gradients. Local."""
        return self.flat.grads_P._version + sum(g._version for g in self._averaged.values())

    def _left(self, parameter: nn.Parameter) -> bool:
        """Return True if the parameter's `.grad` is the tensor that the reduction assigned.

        Local.
        """
        if parameter in self._inside:
            return self.flat.owns_gradient(parameter)
        return parameter.grad is self._averaged.get(parameter)
