"""The gradient reducer of `hpctrain.attach`: from one rank's backward pass to the global mean."""

from __future__ import annotations

import math
from collections.abc import Generator, Iterable, Set
from functools import partial
from itertools import compress
from typing import Protocol

import numpy as np
import torch
from torch import Tensor, nn

from hpctrain.custom_loop.core.collectives import broadcast_optimizer_state, grad_as_dense_real
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params, unwrap_optimizers
from hpctrain.custom_loop.grad_sync.gradient_order import GradientOrderObserver
from hpctrain.custom_loop.grad_sync.unbucketed_params import average_dense_grad, average_sparse_grad
from hpctrain.custom_loop.model.loop_exchange import LoopExchange
from hpctrain.custom_loop.updates.hooks import OptimizerStep, UpdateHooks
from hpctrain.custom_loop.updates.pending_gradients import have_zero_gradients
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.optimizer.weight_copies import moving_weight_copies
from hpctrain.params.checksum import combined_tensor_checksum
from hpctrain.params.dtensor import local_shard
from hpctrain.params.flat import FlatModel, all_finite
from hpctrain.state import State
from hpctrain.torch_compat import tensor_version
from hpctrain.transport.communicator import AsyncOpHandle, Communicator, TrafficCounter

Counts = tuple[int, int]
"""The numbers of ranks and of samples over which a mean gradient is taken."""


class GradientHookListener(Protocol):
    """Interface that tells a gradient reducer how to weight this rank's gradients in the average.

    The reducer calls it from its autograd hooks. `BackwardCoordinator` implements it.
    """

    def on_gradient(self, gradient: Tensor) -> float:
        """Take note of a gradient that autograd has just computed, and return its weight.

        The caller multiplies the gradient by that weight before it is averaged over the ranks.
        """

    def local_rank_sample_counts(self) -> Counts:
        """Return this rank's contribution to the rank and sample counts of the gradient mean."""

    def forget_accumulated_samples(self) -> None:
        """Count only the samples of the latest pass, since earlier gradients are gone."""


class GradientReducer(LoopExchange):
    """Averages one module's gradients over the ranks at the end of every backward pass.

    Only the gradients of the current pass are communicated. Existing gradients are stashed when the
    pass reaches its first parameter, and are added to the mean afterwards.

    Parameters that are complex, have sparse gradients, or were frozen when the exchange was built
    are not in its buckets. They are all-reduced one by one, and an unfrozen one moves into the
    exchange after its first gradient.

    Args:
        module: The model.
        optimizer: The optimizer that updates it.
        config: A configuration from `hpctrain.exchange` that yields gradients.
        comm: The ranks that hold the same parameters.
        coordinator: Is notified of every gradient, and supplies its scale and the sample counts.
        hooks: The hooks on the model's optimizers.

    Attributes:
        user_model: The script's model.
        shard_comm: The ranks over which the model is sharded; None if it is not sharded.

    Raises:
        UsageError: The exchange delays gradients, which a GradScaler cannot handle.
    """

    shard_comm: Communicator | None = None
    _entry_point = "attach"

    def __init__(
        self,
        module: nn.Module,
        optimizer: torch.optim.Optimizer,
        config: ExchangeConfig,
        comm: Communicator,
        coordinator: GradientHookListener,
        hooks: UpdateHooks,
    ) -> None:
        if hooks.scaler is not None and config.steps_late:
            raise UsageError(
                f'exchange "{config.kind}" does not work with a GradScaler, because it gives the '
                "gradients of an earlier pass, whose loss may have had another scale. Use "
                "torch.autocast with bfloat16, which needs no scaler, or another exchange"
            )
        super().__init__(module, config, comm, hooks)
        self.user_model = module
        self.optimizer = optimizer
        self.is_accumulating = False
        """True while there are local gradients that have not been reduced yet."""
        self.manual_updates = False
        """True if the loop changes the parameters without an optimizer."""
        self._other_has_stepped = False
        """True if an optimizer that was not attached has used the averaged gradients."""
        self._delayed: set[Tensor] = set()
        """The parameters whose gradients a delayed exchange has sent since their last step."""
        self.grads_averaged = False
        """True if gradients were averaged since the last optimizer step."""
        self._param_checksum = b""
        """Checksum of the parameters at the last reduction, to detect a manual update."""
        self._coordinator = coordinator
        self._count_comm = comm.duplicate()
        # A separate counter, because a thread of the exchange polls this communicator.
        self._count_comm.ledger = TrafficCounter()
        self._counts = np.zeros(2, np.int64)
        self._count_request: AsyncOpHandle | None = None
        """The in-flight all-reduce of the current pass's rank and sample counts."""
        self._no_sync = False
        """True if the next backward passes accumulate without communication."""
        self._samples = 0
        """Samples of all ranks since the last update, if losses are weighted by samples."""
        self._divisor = comm.size
        self.adds_to_grads = False
        """True if the current backward pass adds to existing gradients."""
        self._stash: dict[nn.Parameter, Tensor] = {}
        """The gradients from before this pass, or their storage if they were zeroed."""
        self._unbucketed_grads: dict[nn.Parameter, Tensor] = {}
        """The averaged gradients that the last reduction assigned to unbucketed parameters."""
        self.parameters: list[nn.Parameter] = []
        self._hooks: list[torch.utils.hooks.RemovableHandle] = []
        self._grad_nodes: dict[nn.Parameter, torch.autograd.graph.Node | None] = {}
        self._order_observer: GradientOrderObserver | None = None
        self.register_grad_hooks(module.parameters())
        try:
            self._build_grad_exchange([p for p in self.parameters if p.requires_grad])
        except BaseException:
            self._remove_grad_hooks()
            raise
        hooks.match_state_strides()

    @torch.enable_grad()
    def register_grad_hooks(self, parameters: Iterable[nn.Parameter]) -> None:
        """Register a pre-hook on each parameter's `AccumulateGrad` node, even if frozen. Local."""
        for parameter in parameters:
            if not (parameter.is_floating_point() or parameter.is_complex()):
                continue
            trainable = parameter.requires_grad
            parameter.requires_grad_(True)  # a frozen parameter has no AccumulateGrad node
            # A hook of the parameter itself would also run in torch.autograd.grad.
            view = parameter.view_as(parameter)
            assert view.grad_fn is not None
            node, _ = view.grad_fn.next_functions[0]
            assert node is not None
            parameter.requires_grad_(trainable)
            self._hooks.append(node.register_prehook(self._accumulate_grad_pre_hook))
            # Keep the node alive, or torch would replace it with a new node without the hook.
            self._grad_nodes[parameter] = node
            self.parameters.append(parameter)

    def poll_pending_grads(self) -> bool:
        """Look for a manual update, and return True if averaged gradients are unapplied. Local."""
        if self.grads_averaged and self.manual_updates:
            checksum = combined_tensor_checksum(self.trainable_tensors())
            if checksum != self._param_checksum:
                self._rollback.mark_applied(range(len(self.flat.parameters)))
                self._end_accumulation()
        return self.grads_averaged and not self._other_has_stepped

    def trainable_tensors(self) -> list[Tensor]:
        """Return tensors that hold all trainable parameters, to compare them across ranks. Local.

        They must be equal on all ranks after an optimizer step.
        """
        bucketed = self.flat.parameters if self.flat.has_bfloat16 else [self.flat.params_P]
        return [*bucketed, *(p for p in self._unbucketed if p.requires_grad)]

    def broadcast_model_state(self, root: int) -> None:
        """Broadcast parameters, buffers and optimizer state from rank `root`. Collective."""
        with moving_weight_copies(unwrap_optimizers(self.optimizer)):
            self.flat.broadcast(self.comm, root)
        broadcast_optimizer_state(self.comm, self.optimizer, root)

    def zero_grad(self) -> None:
        """Set all gradients of the model to None. Local."""
        self.user_model.zero_grad()

    def has_grad_flags(self) -> list[bool]:
        """Return flags that tell the other ranks which parameters got a gradient on this rank.

        The first flag says whether the model has unreduced gradients at all. One for each parameter
        follows. Local.
        """
        active = self.is_accumulating
        return [active, *(active and p.grad is not None for p in self.parameters)]

    def reduce_gradients(self, totals: Counts, local_counts: Counts, grad_ranks: list[int]) -> None:
        """Replace every `.grad` by its mean over ranks, or None if no rank has one. Collective.

        Args:
            totals: The number of ranks that had a loss, and their total samples if losses are
                weighted by samples. The divisor is the samples if there are any, else the ranks.
            local_counts: This rank's contribution to `totals`.
            grad_ranks: For each parameter, the number of ranks on which it got a gradient.
        """
        if not self.is_accumulating:
            self._update_hooks.gradients.find_discarded()
            self._stash_gradients()
        before = self._samples
        _, samples = totals
        self._divisor = divisor = self._grad_mean_divisor(*totals)
        reached = {p for p, count in zip(self.parameters, grad_ranks, strict=True) if count}
        unused = [i for i, p in enumerate(self.flat.parameters) if p not in reached]
        unfrozen = self._average_unbucketed(reached, divisor)
        if not self.exchange.starts_early:
            for parameter in self.flat.parameters:
                self.flat.collect_gradient(parameter)
            self.flat.grads_P.div_(divisor)
            self.exchange.arm()
        elif self._needs_early_divisor and self._count_request is None:
            self._start_divisor_allreduce(local_counts)
        outcome = self._finish_sums()
        finite = outcome is not False  # on a GPU, inf and NaN stay in the sum for later checks
        without_grad = set(self.exchange.apply(keep=finite, unreached=unused))
        self._note_exchange(unused, finite=outcome)
        if self._order_observer and len(self.exchange.bucket_names) > 1:
            self._order_observer.agree(self._aux_comm)
        self._close_order_observer()
        if self._config.steps_late:
            self._delayed = set(reached) if finite else set()
        if not finite:
            # Fill with NaN, so that a GradScaler or the check before the update sees the overflow.
            self.flat.grads_P.fill_(math.nan)
        elif self.exchange.starts_early and not self._needs_early_divisor:
            remaining = divisor / self.exchange.divided_by
            # Not fused with the inf/NaN check: that would save 2 of 12 ms for 20 million elements
            # on a CPU, but miss what the loop later writes into the gradients through `.data`.
            if remaining != 1.0:
                self.flat.grads_P.div_(remaining)
        self.flat.attach_gradients()
        for index, parameter in enumerate(self.flat.parameters):
            if not parameter.requires_grad or index in without_grad:
                parameter.grad = None
        self._count_request = None
        # The stashed gradients are a mean over fewer samples, and keep only their share.
        self._restore_stashed_grads(before / divisor if samples else 1.0)
        if samples:
            self._samples = divisor
        self.is_accumulating = False
        self.grads_averaged = True
        self._other_has_stepped = False
        if self.manual_updates:
            self._param_checksum = combined_tensor_checksum(self.trainable_tensors())
        if unfrozen:
            self._rebuild_grad_exchange(unfrozen)
        if self.clipping:
            self.clipping.record_unclipped_norm(self.flat.gradient_vectors[0], self._residual_scale)
        self._unbucketed_grads = {p: p.grad for p in self._unbucketed if p.grad is not None}
        self._grad_version = self._grad_version_counter()
        self.enable_grad_sync()
        self._hand_over_gradients()

    def _hand_over_gradients(self) -> None:
        """Leave the averaged gradients to the loop, which applies or discards them. Local."""
        self._update_hooks.gradients.record()

    def _on_update(self, step: OptimizerStep) -> None:
        super()._on_update(step)
        if self._delayed:
            self._delayed.difference_update(optimizer_params(step.optimizer))
        if not step.is_given:
            self._other_has_stepped = True
            self.manual_updates = False
            return
        if self.clipping:
            with torch.no_grad():
                # The loop may have replaced `.grad` with clipped copies.
                for parameter in self.flat.parameters:
                    if parameter.grad is not None and not self.flat.owns_gradient(parameter):
                        self.flat.adopt_gradient(parameter)
            self.clipping.infer_clipping_factor(self.flat.gradient_vectors[0], step.optimizer)
        self._end_accumulation()

    def _end_accumulation(self) -> None:
        self.grads_averaged = False
        self._samples = 0

    def _on_discard(self, parameters: Set[Tensor]) -> None:
        if self.manual_updates and not (self.poll_pending_grads() or self.is_accumulating):
            return  # the loop has applied them itself
        super()._on_discard(parameters)
        trained = set(optimizer_params(self.optimizer))
        if self.is_accumulating:  # `zero_grad` cannot reach the gradients that are set aside
            self._stash = {p: g for p, g in self._stash.items() if p not in parameters}
            if parameters >= trained:
                self._samples = 0
                self._coordinator.forget_accumulated_samples()
            self._prepare_residual()
        elif self._delayed & trained & parameters and not self.manual_updates:
            raise UsageError(
                f'the loop has discarded gradients, but the exchange "{self._config.kind}" applies '
                "those of every backward pass in a later step. Use another exchange"
            )

    def grads_are_finite(self) -> bool:
        """Return True if the averaged gradients have no inf or NaN; equal on all ranks. Local."""
        return all(map(all_finite, self._all_grad_tensors()))

    def non_finite_flag(self) -> Tensor:
        """Return 1 if a gradient has inf or NaN, else 0, without a host sync. Local.

        The result is a float32 scalar on the gradients' device.
        """
        extrema = [torch.stack(torch.aminmax(t)) for t in self._all_grad_tensors() if t.numel()]
        is_finite = torch.stack([pair.isfinite().all() for pair in extrema]).all()
        return (~is_finite).float()

    def _all_grad_tensors(self) -> list[Tensor]:
        """Return dense tensors that together hold all gradient values of the model.

        They are the flat gradient vector and the gradients of the parameters outside it.
        """
        others = [local_shard(p.grad) for p in self._unbucketed if p.grad is not None]
        return [*self.flat.gradient_vectors, *map(grad_as_dense_real, others)]

    def has_reduced_grads(self) -> bool:
        """Return True if any `.grad` still holds the result of the last all-reduce. Local."""
        return any(p.grad is not None and self._is_reduced_grad(p) for p in self.parameters)

    def has_manual_grads(self) -> bool:
        """Return True if the loop assigned a gradient that did not come from `backward()`.

        Local.
        """
        return any(p.grad is not None and not self._is_reduced_grad(p) for p in self.parameters)

    def enable_grad_sync(self) -> None:
        """Turn gradient averaging on for the next backward pass, as on leaving `no_sync`. Local.

        The communication overlaps with the pass if the averaging algorithm supports that.
        """
        self._no_sync = False
        if self.exchange.starts_early:
            self.exchange.arm()

    def disable_grad_sync(self) -> None:
        """Let the next backward passes accumulate gradients without communication. Local."""
        self._no_sync = True
        self.exchange.disarm()

    def add_parameters(self, parameters: list[nn.Parameter], factor: float) -> None:
        """Register parameters that were added to the module, and average their gradients.

        Collective.

        Parameters that were removed from the module are dropped, and the exchange is rebuilt.

        Args:
            parameters: The new parameters.
            factor: The weight of this rank's loss, unless losses are weighted by samples.
        """
        parameters = [p for p in parameters if p not in self._grad_nodes]
        if not parameters:  # a resume has registered them
            return
        present = set(self.user_model.parameters())
        self.parameters = [p for p in self.parameters if p in present]
        self._grad_nodes = {p: node for p, node in self._grad_nodes.items() if p in present}
        self.register_grad_hooks(parameters)
        reached = np.array([p.grad is not None for p in parameters], np.uint8)
        self._aux_comm.allreduce(reached, "max")
        for parameter in compress(parameters, reached):
            if parameter.grad is not None:
                parameter.grad = parameter.grad * (1.0 if self._samples else factor)
            parameter.grad = average_dense_grad(self._aux_comm, parameter, self._divisor)
        self._rebuild_grad_exchange(parameters)

    def _restore_parameters(self, names: Set[str]) -> bool:
        parameters = [p for p in self._find_parameters(names) if p not in self._bucketed]
        if parameters:
            # The script may have created some of them between `attach` and `track`.
            self.register_grad_hooks([p for p in parameters if p not in self._grad_nodes])
            self.exchange.close()
            self._build_grad_exchange([*self.flat.parameters, *parameters])
        return bool(parameters)

    def load_error_feedback_state(self, state: State) -> None:
        super().load_error_feedback_state(state)
        self.enable_grad_sync()

    def close(self, *, collective: bool) -> None:
        self._remove_grad_hooks()
        super().close(collective=collective)

    def _remove_grad_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()
        self._grad_nodes.clear()
        self._close_order_observer()

    def _close_order_observer(self) -> None:
        if self._order_observer:
            self._order_observer.close()
        self._order_observer = None

    def _build_grad_exchange(self, params: list[nn.Parameter]) -> None:
        """Flatten parameters into one vector, and build the object that averages its gradient.

        Complex parameters and those with sparse gradients are left out of the vector. Collective.
        """
        kinds = (nn.Embedding, nn.EmbeddingBag)
        embeddings = [layer for layer in self.user_model.modules() if isinstance(layer, kinds)]
        self._sparse_params = {layer.weight for layer in embeddings if layer.sparse}
        real = [p for p in params if not p.is_complex() and p not in self._sparse_params]
        self.flat = self._flatten(real)
        self.flat.agree_on_layout(self._aux_comm)
        for parameter in self.flat.parameters:
            parameter.grad = None
        prints = self.shard_comm is None or self.shard_comm.rank == 0
        self._build_exchange(self.flat, divisor=self._await_divisor, prints=prints)
        self._close_order_observer()
        if self.exchange.starts_early:
            self._order_observer = GradientOrderObserver(self.flat)
        self._bucketed = set(self.flat.parameters)
        self._unbucketed = [p for p in self.parameters if p not in self._bucketed]
        self._needs_early_divisor = self.has_residual and self.exchange.starts_early
        """True if the exchange needs the mean's divisor during the pass, for its residual."""
        self._grad_version = self._grad_version_counter()
        self.enable_grad_sync()

    def _flatten(self, parameters: list[nn.Parameter]) -> FlatModel:
        return FlatModel(self.user_model, self._config.comes_last, parameters, allows_bfloat16=True)

    def _rebuild_grad_exchange(self, new: list[nn.Parameter]) -> None:
        """Rebuild the flat parameter vector and its gradient averaging with more parameters.

        The current gradients and the error-feedback residual of gradient compression are kept.
        Collective.
        """
        grads = {p: p.grad.clone() for p in self.parameters if p.grad is not None}
        self._replace_exchange(partial(self._build_grad_exchange, [*self.flat.parameters, *new]))
        for parameter in self._bucketed & grads.keys():
            self._set_grad(parameter, grads[parameter])
        self._grad_version = self._grad_version_counter()

    def _accumulate_grad_pre_hook(self, gradients: tuple[Tensor, ...]) -> tuple[Tensor, ...] | None:
        """Multiply a gradient by this rank's weight before autograd adds it to `.grad`.

        The first call in a backward pass also sets the existing gradients aside.
        """
        self._update_hooks.gradients.on_gradient()
        if not self.is_accumulating:
            self.is_accumulating = True
            self._stash_gradients()
        if self._needs_early_divisor and self._count_request is None and not self._no_sync:
            self._start_divisor_allreduce(self._coordinator.local_rank_sample_counts())
        factor = self._coordinator.on_gradient(gradients[0])
        return None if factor == 1.0 else tuple(gradient * factor for gradient in gradients)

    def _stash_gradients(self) -> None:
        """Set existing gradients aside when a backward pass starts, so only new ones are sent.

        With gradient compression, it also rescales the error-feedback residual to the current loss
        scale, and snapshots it in case the loop discards this pass's gradients. Local.
        """
        with torch.no_grad():
            grads = {p: p.grad for p in self.parameters if p.grad is not None}
            modified = self._grad_version_counter() != self._grad_version
            # zero_grad() misses layers that were removed. FSDP2 has only swapped its shards out.
            if grads and self.shard_comm is None:
                present = set(self.user_model.parameters())
                grads = {p: gradient for p, gradient in grads.items() if p in present}
            # zero_grad(set_to_none=False) leaves zero tensors in place of None.
            cleared = modified and have_zero_gradients(grads)
            self.adds_to_grads = bool(grads) and not cleared
            self._stash = {p: g.clone() for p, g in grads.items()} if self.adds_to_grads else grads
            for parameter in self.parameters:
                parameter.grad = None
        if not self.adds_to_grads:
            self._samples = 0
        self._prepare_residual()

    def _start_divisor_allreduce(self, local_counts: Counts) -> None:
        """Start a non-blocking all-reduce of the numbers of ranks and samples with gradients.

        The totals give the divisor that turns the gradient sum into a mean. Collective.
        """
        self._counts[:] = local_counts
        self._count_request = self._count_comm.iallreduce(self._counts)

    def _await_divisor(self) -> Generator[AsyncOpHandle, None, int]:
        """Wait for the number by which the summed gradients are divided to get their mean.

        This generator yields the handle of the all-reduce of rank and sample counts for the caller
        to wait on, and then returns the divisor.
        """
        assert self._count_request is not None
        yield self._count_request
        return self._grad_mean_divisor(*map(int, self._counts))

    def _grad_mean_divisor(self, ranks: int, samples: int) -> int:
        """Return the number by which the gradients summed over ranks are divided for a mean.

        If losses are weighted by samples, it counts all samples since the last optimizer step.
        Otherwise it is `ranks`. Local.
        """
        if samples:
            return max(1, self._samples + samples)
        return max(1, ranks)

    def _restore_stashed_grads(self, factor: float) -> None:
        """Add the gradients from before this backward pass, times `factor`, to the new ones.

        A gradient that was zeroed before the pass and got no new value stays zero, not None.
        """
        for parameter, gradient in self._stash.items():
            if parameter.grad is None:
                restored = gradient.mul_(factor) if self.adds_to_grads else gradient.zero_()
                self._set_grad(parameter, restored)
            elif self.adds_to_grads:
                parameter.grad.add_(gradient, alpha=factor)
        self.adds_to_grads = False
        self._stash = {}

    def _set_grad(self, parameter: nn.Parameter, gradient: Tensor) -> None:
        """Set a parameter's `.grad`, as a view of the flat gradient vector if it is in it.

        Local.
        """
        parameter.grad = gradient
        if parameter in self._bucketed:
            self.flat.adopt_gradient(parameter)

    def _average_unbucketed(self, reached: set[nn.Parameter], divisor: int) -> list[nn.Parameter]:
        """All-reduce, one by one, the gradients that are not part of the flat gradient vector.

        They belong to complex, sparse or newly unfrozen parameters. Collective.

        Returns:
            The parameters that have been unfrozen and should move into the exchange.
        """
        unfrozen = []
        for parameter in [p for p in self._unbucketed if p in reached]:
            if parameter in self._sparse_params:
                parameter.grad = average_sparse_grad(self._aux_comm, parameter, divisor)
                continue
            parameter.grad = average_dense_grad(self._aux_comm, parameter, divisor)
            if not parameter.is_complex():
                unfrozen.append(parameter)
        return unfrozen

    def _grad_version_counter(self) -> int:
        """Return a counter that grows with every in-place write to the reduced gradients. Local."""
        gradients = (*self.flat.gradient_vectors, *self._unbucketed_grads.values())
        return sum(map(tensor_version, gradients))

    def _is_reduced_grad(self, parameter: nn.Parameter) -> bool:
        """Return True if the parameter's `.grad` is the tensor that the reduction assigned.

        Local.
        """
        if parameter in self._bucketed:
            return self.flat.owns_gradient(parameter)
        return parameter.grad is self._unbucketed_grads.get(parameter)
