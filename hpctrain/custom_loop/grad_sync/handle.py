"""The handle that `hpctrain.attach` returns, and its hooks on `optimizer.step()`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpctrain import torch_compat
from hpctrain.custom_loop.collectives import all_equal, from_root, summed
from hpctrain.custom_loop.ddp_guard import refuse_ddp_wrappers
from hpctrain.custom_loop.grad_sync.backward_hooks import At, Passes
from hpctrain.custom_loop.grad_sync.reducer import AttachedModel
from hpctrain.custom_loop.grad_sync.step_checks import FiniteOnly, require_own, require_ready
from hpctrain.custom_loop.handle import Door
from hpctrain.custom_loop.multi_optimizer import each, optimizer_params
from hpctrain.custom_loop.rng import take_new
from hpctrain.errors import UsageError
from hpctrain.models.checksum import checksum
from hpctrain.transport.communicator import Communicator

_CHECK_AT_MOST_EVERY = 1024
"""Most updates between two cross-rank parameter checks; the interval doubles up to this."""


class Attached(Door):
    """Handle returned by `attach`, for a model whose gradients are averaged in `backward()`.

    A loop can keep calling `loss.backward()` and `optimizer.step()`. The methods here cover what
    goes beyond that: ranks with unequal or no samples (`backward`, `step`), gradient accumulation
    (`accumulate`), manually assigned gradients (`average_gradients`) and contrastive losses
    (`gather`). See `LoopHandle` for collectives, checkpointing and `join`.
    """

    def __init__(self, comm: Communicator, coordinator: Passes, reducer: AttachedModel) -> None:
        super().__init__(comm, reducer)
        self._passes, self._model, self._optimizer = coordinator, reducer, reducer.optimizer
        self._updates = 0
        self._optimizers = each(reducer.optimizer)
        self._known = WeakKeyDictionary({o: _by_id(optimizer_params(o)) for o in self._optimizers})
        """The parameters that each optimizer had at its last step, by id."""
        self._held = _by_id(reducer.given.parameters())
        """The model's parameters whose gradients are averaged, by id."""
        self._finite_only = FiniteOnly(reducer)
        self.undo = ExitStack()
        """Removes the hooks from the model and its optimizers when closed."""
        for hook in (
            register_optimizer_step_pre_hook(self._take_in_new),
            *(member.register_step_pre_hook(self._before_update) for member in self._optimizers),
            *(member.register_step_post_hook(self._finite_only.end) for member in self._optimizers),
            self._optimizers[-1].register_step_post_hook(self._after_update),
        ):
            self.undo.callback(hook.remove)
        self.undo.enter_context(refuse_ddp_wrappers(reducer.given, self._optimizers[-1]))

    def backward(self, loss: torch.Tensor | None, samples: int) -> None:
        """Backpropagate a mean loss, weighting each rank by its number of samples. Collective.

        Use it in place of `loss.backward()` if ranks may have different numbers of samples or
        tokens. Every `.grad` is then the mean over all samples since the last update, not the mean
        of the ranks' means.

        Args:
            loss: The mean loss over this rank's samples, or None if it has none.
            samples: The number of these samples or tokens.

        Raises:
            UsageError: `loss` is None for a sharded model, which every rank must run; or the model
                was attached with `loss="sum"`.
        """
        if self._passes.factor == 0.0:
            samples = 0  # this rank's batch from hpctrain.share is only padding
        reductions, weight, shard_comm = self._passes.rounds, samples, self._model.inside
        if shard_comm is not None:
            if loss is None:
                raise UsageError(
                    "every rank passes through a model of fully_shard at every step; give a rank "
                    "without samples the loss of any sample, and samples=0"
                )
            samples = int(summed(shard_comm, torch.tensor(samples, device="cpu")))
            weight *= shard_comm.size  # FSDP averages over these ranks
        self._passes.weigh(samples)
        if loss is not None:
            (loss * weight).backward()
        if self._passes.rounds == reductions and not self._passes.accumulating:
            self._passes.meet(At.BACKWARD)  # the loss reached no parameter

    @contextmanager
    def accumulate(self) -> Iterator[None]:
        """Accumulate gradients without communication inside a `with` block, like `no_sync`. Local.

        The next backward pass outside the block, or `step`, averages the accumulated sum.
        """
        self._passes.accumulate(True)
        try:
            yield
        finally:
            self._passes.accumulate(False)

    def average_gradients(self) -> None:
        """Average gradients that the loop assigned to `.grad` without `backward()`. Collective.

        Call it before `optimizer.step()`, for example after `torch.autograd.grad`.
        """
        if (factor := self._passes.pending) != 1.0:
            for parameter in self._model.given.parameters():
                if parameter.grad is not None:
                    parameter.grad = parameter.grad * factor
        self._model.open = True
        self._passes.meet(At.BACKWARD)

    def step(self, closure: Callable[[], Any] | None = None) -> None:
        """Run the optimizer step and clear the gradients. Collective.

        A rank without samples may call it without a preceding backward pass: it contributes zero
        gradients to the others' passes. If every rank has a loss in every step, a plain
        `optimizer.step()` works too.

        Args:
            closure: Recomputes the loss and the gradients, for optimizers such as LBFGS.

        Raises:
            NonFinite: A gradient is inf or NaN; nothing was updated. On a GPU a fused optimizer
                skips the update, and the next step raises.
            UsageError: The optimizer needs a closure, or has already applied these gradients.
        """
        self._passes.finish_step()
        closure_arg = inspect.signature(self._optimizer.step).parameters.get("closure")
        if (
            closure is None
            and closure_arg is not None
            and closure_arg.default is inspect.Parameter.empty
        ):
            raise UsageError(
                f"{type(self._optimizer).__name__} computes the loss itself: give it a function "
                "that clears the gradients, calls backward and returns the loss, as "
                "optimizer.step(closure) or sync.step(closure)"
            )
        if closure is None and not self._model.averaged and self._model.has_gradients():
            raise UsageError(
                "the optimizer has used these gradients already; call either optimizer.step() (or "
                "scaler.step(optimizer)) or sync.step(), not both"
            )
        try:
            self._optimizer.step(closure) if closure else self._optimizer.step()
        finally:
            self._model.clear()

    def gather(self, rows: torch.Tensor) -> torch.Tensor:
        """Concatenate a tensor of all ranks along dimension 0, differentiably. Collective.

        For losses that compare the samples of a batch with each other. The loss of all rows, taken
        on every rank, gives the gradients that one process has of the whole batch.

        Args:
            rows: (this rank's samples, ...); ranks may have different numbers of them, or none.

        Returns:
            (samples of all ranks, ...), the same on all ranks.
        """
        from hpctrain.custom_loop.all_gather import gather_rows

        return gather_rows(self._comm, rows, self._passes)

    def _come(self, point: At) -> None:
        self._passes.meet(point)

    def _wait_for_all(self) -> None:
        """Wait until all ranks have left their training loops. Collective.

        A rank that left early takes part in the others' passes with zero gradients, and then takes
        over the parameters and the optimizer state that they end with.

        Raises:
            NonFinite: a GPU has skipped the last update.
        """
        missed = self._passes.leave()
        behind = [int(text) for text in self._model.comm.allgather_bytes(str(missed).encode())]
        if any(behind):
            self._model.take_from(behind.index(min(behind)))
        self._finite_only.require_last()

    def _end(self, *, together: bool) -> None:
        """Remove the hooks and, with `collective`, make the buffers equal on all ranks.

        Floating-point buffers are averaged, and the others are broadcast from rank 0.
        """
        self._passes.models.remove(self._model)
        self.undo.close()
        if together:
            for name, buffer in self._model.flat.buffers.items():
                if buffer.is_floating_point() or buffer.is_complex():
                    buffer.copy_(summed(self._comm, buffer) / self.size)
                else:  # a count, a table or a mask
                    buffer.copy_(from_root(self._comm, buffer, name))
        super()._end(together=together)
        if not self._passes.models:
            self._passes.close(together=together)

    def _before_update(self, optimizer: Any, args: Any, kwargs: Any) -> Any:
        """Reject an optimizer step that would make the ranks diverge, or wrap its closure."""
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if closure is not None:
            return (args[0],), {"closure": lambda: self._closure(optimizer, closure)}
        require_ready(self._model, self._passes)
        self._finite_only.begin(optimizer)
        self._model.mark_used(optimizer)
        return None

    def _closure(self, optimizer: Any, closure: Callable[[], Any]) -> Any:
        """Run an optimizer's closure and return the global loss, so that line searches agree."""
        with torch.enable_grad():
            loss = closure()
        self._model.mark_used(optimizer)
        if self._passes.sums:
            return self.sum(loss.detach() * (self._passes.weight > 0))
        return self.mean(loss.detach(), self._passes.weight)

    def _after_update(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Compare the ranks' parameter checksums after updates 1, 2, 4, ..., then periodically."""
        self._updates += 1
        periodic = self._updates % _CHECK_AT_MOST_EVERY == 0
        if not periodic and (self._updates > _CHECK_AT_MOST_EVERY or self._updates.bit_count() > 1):
            return
        if self._passes.meet(At.CHECK)[At.CHECK] < self._model.comm.size:
            return  # some have left their loop
        if not all_equal(self._model.comm, checksum(self._model.trained())):
            raise UsageError(
                f"the ranks' parameters differ after update {self._updates}, and did not after "
                f"update {self._updates // 2}. Usual causes: one rank loaded a checkpoint after "
                "hpctrain.attach, learning rates differ, or the loop changes parameters by random "
                "numbers that are not the same on all ranks"
            )

    def _take_in_new(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        """Start averaging parameters that were added to the model and to an optimizer.

        Runs before every optimizer's step, and is collective only if there are such parameters.
        Also rejects a step inside `backward()`.
        """
        params, previous = _by_id(optimizer_params(optimizer)), self._known.get(optimizer, {})
        if torch_compat.backward_pass_id() is not None and params.keys() & self._held.keys():
            raise UsageError(
                "an optimizer steps inside backward(), where the gradients are still local: "
                "they are averaged at its end. Call optimizer.step() after it"
            )
        if optimizer not in self._optimizers and params.keys() & self._held.keys():
            self._model.by_hand |= self._model.averaged  # it may replace the attached one
        if previous.keys() == params.keys():
            return
        self._known[optimizer] = params
        if optimizer in self._optimizers:
            require_own(self._model.given, optimizer)
        present = _by_id(self._model.given.parameters())
        new = [p for key, p in params.items() if key in present.keys() - self._held.keys()]
        if not new:
            return
        take_new(self._comm, new)
        self._model.add(new, self._passes.pending)
        self._held = {n: p for n, p in present.items() if n in self._held or n in params}


def _by_id(parameters: Iterable[torch.nn.Parameter]) -> dict[int, torch.nn.Parameter]:
    """Map `id(parameter)` to each parameter, in order; the references keep the ids unique.

    Local.
    """
    return {id(parameter): parameter for parameter in parameters}
