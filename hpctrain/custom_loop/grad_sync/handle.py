"""What a loop of one's own holds: its gradients' exchange, values over ranks, saving, the end."""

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
from hpctrain.custom_loop.multi_optimizer import each
from hpctrain.custom_loop.rng import take_new
from hpctrain.errors import UsageError
from hpctrain.models.checksum import checksum
from hpctrain.models.flat import FlatModel
from hpctrain.transport.communicator import Communicator

_CHECK_AT_MOST_EVERY = 1024
"""Updates between two comparisons of the parameters over ranks, in the long run."""


class Attached(Door):
    """What `attach` returns: averages gradients over all ranks before `backward()` returns."""

    def __init__(
        self,
        comm: Communicator,
        passes: Passes,
        model: AttachedModel,
    ) -> None:
        super().__init__(comm, model)
        self._passes, self._model, self._optimizer = passes, model, model.optimizer
        self._updates = 0
        self._optimizers = each(model.optimizer)
        self._known = WeakKeyDictionary({one: _parameters(one) for one in self._optimizers})
        """What each optimizer had at its last step."""
        self._held = _by_id(model.given.parameters())
        """Those of the model that are averaged."""
        self._finite_only = FiniteOnly(model)
        self.undo = ExitStack()
        """Ends what stands on the model and its optimizers."""
        for hook in (
            register_optimizer_step_pre_hook(self._take_in_new),
            *(one.register_step_pre_hook(self._before_update) for one in self._optimizers),
            *(one.register_step_post_hook(self._finite_only.end) for one in self._optimizers),
            self._optimizers[-1].register_step_post_hook(self._after_update),
        ):
            self.undo.callback(hook.remove)
        self.undo.enter_context(refuse_ddp_wrappers(model.given, self._optimizers[-1]))

    @property
    def flat(self) -> FlatModel:
        """The parameters as one vector. Local."""
        return self._model.flat

    def backward(self, loss: torch.Tensor | None, samples: int) -> None:
        """Collective. Backward of a mean loss over `samples` samples, weighted by their number.

        Use it where ranks may hold different numbers of samples, or of tokens: every `.grad` is
        then the mean over all samples since the last update, not the mean of the ranks' means.

        Args:
            loss: Mean over this rank's samples; None where it has none.
            samples: Their number.

        Raises:
            UsageError: None, and the model is spread over ranks, which all must pass through it.
        """
        if self._passes.factor == 0.0:
            samples = 0  # a shared loader gave this rank a sample only to keep it in step
        rounds, weight, inside = self._passes.rounds, samples, self._model.inside
        if inside is not None:
            if loss is None:
                raise UsageError(
                    "every rank passes through a model of fully_shard at every step; give a rank "
                    "without samples the loss of any sample, and samples=0"
                )
            samples = int(summed(inside, torch.tensor(samples, device="cpu")))
            weight *= inside.size  # torch leaves the mean over these ranks
        self._passes.weigh(samples)
        if loss is not None:
            (loss * weight).backward()
        if self._passes.rounds == rounds and not self._passes.accumulating:
            self._passes.meet(At.BACKWARD)  # the loss reached no parameter

    @contextmanager
    def accumulate(self) -> Iterator[None]:
        """Local. Backward passes inside only add; the next one outside averages their sum."""
        self._passes.accumulate(True)
        try:
            yield
        finally:
            self._passes.accumulate(False)

    def average_gradients(self) -> None:
        """Collective. Average gradients that no backward pass brought, but an assignment."""
        if (factor := self._passes.pending) != 1.0:
            for parameter in self._model.given.parameters():
                if parameter.grad is not None:
                    parameter.grad = parameter.grad * factor
        self._model.open = True
        self._passes.meet(At.BACKWARD)

    def step(self, closure: Callable[[], Any] | None = None) -> None:
        """Collective. Update, and clear the gradients; a rank without samples may call it alone.

        `optimizer.step()` does as well where every rank has a loss in every step.

        Raises:
            NonFinite: a gradient is inf or NaN; nothing was updated. On a GPU a fused optimizer
                leaves the update out, and the next step says so.
        """
        self._passes.finish_step()
        needs = inspect.signature(self._optimizer.step).parameters.get("closure")
        if closure is None and needs is not None and needs.default is inspect.Parameter.empty:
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
        """Collective, as `backward` through it. The rows of all ranks, in rank order.

        For losses that compare the samples of a batch with each other. The loss of all rows, taken
        on every rank, gives the gradients that one process has of the whole batch.

        Args:
            rows: (this rank's samples, ...); ranks may have different numbers of them, or none.

        Returns:
            (samples of all ranks, ...), the same on all ranks.
        """
        from hpctrain.custom_loop.all_gather import gather_rows

        return gather_rows(self._comm, rows, self._passes)

    def _come(self, at: At) -> None:
        self._passes.meet(at)

    def _wait_for_all(self) -> None:
        """Collective. Wait until all ranks have left their loop.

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
        """Collective with `together`: float buffers become their mean, the others rank 0's."""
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
        """Hook of `optimizer.step`: refuse what would drive the ranks apart."""
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if closure is not None:
            return (args[0],), {"closure": lambda: self._closure(optimizer, closure)}
        require_ready(self._model, self._passes)
        self._finite_only.begin(optimizer)
        self._model.mark_used(optimizer)
        return None

    def _closure(self, optimizer: Any, closure: Callable[[], Any]) -> Any:
        """A closure whose loss is that of all ranks: line searches then agree."""
        with torch.enable_grad():
            loss = closure()
        self._model.mark_used(optimizer)
        if self._passes.sums:
            return self.sum(loss.detach() * (self._passes.weight > 0))
        return self.mean(loss.detach(), self._passes.weight)

    def _after_update(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Hook of `optimizer.step`: now and then, look whether the ranks are still equal."""
        self._updates += 1
        rare = self._updates % _CHECK_AT_MOST_EVERY == 0
        if not rare and (self._updates > _CHECK_AT_MOST_EVERY or self._updates.bit_count() > 1):
            return
        if self._passes.meet(At.CHECK)[At.CHECK] < self._model.comm.size:
            return  # some have left their loop
        if not all_equal(self._model.comm, checksum(self._model.trained())):
            raise UsageError(
                f"the ranks' parameters differ after update {self._updates}, and did not after "
                f"update {self._updates // 2}. Usual causes: one rank loaded a checkpoint after "
                "hpctrain.attach, step sizes differ, or the loop changes parameters by random "
                "numbers that are not the same on all ranks"
            )

    def _take_in_new(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        """Hook of any optimizer's step. Collective where it has parameters new in the model."""
        has, had = _parameters(optimizer), self._known.get(optimizer, {})
        if torch_compat.backward_pass_id() is not None and has.keys() & self._held.keys():
            raise UsageError(
                "an optimizer steps inside backward(), from gradients that are this rank's own: "
                "they are averaged at its end. Call optimizer.step() after it"
            )
        if optimizer not in self._optimizers and has.keys() & self._held.keys():
            self._model.by_hand |= self._model.averaged  # perhaps it takes its place
        if had.keys() == has.keys():
            return
        self._known[optimizer] = has
        if optimizer in self._optimizers:
            require_own(self._model.given, optimizer)
        present = _by_id(self._model.given.parameters())
        new = [p for number, p in has.items() if number in present.keys() - self._held.keys()]
        if not new:
            return
        take_new(self._comm, new)
        self._model.add(new, self._passes.pending)
        self._held = {n: p for n, p in present.items() if n in self._held or n in has}


def _parameters(optimizer: torch.optim.Optimizer) -> dict[int, torch.nn.Parameter]:
    return _by_id(p for group in optimizer.param_groups for p in group["params"])


def _by_id(parameters: Iterable[torch.nn.Parameter]) -> dict[int, torch.nn.Parameter]:
    """In their order; as long as they are held here, no other gets their number. Local."""
    return {id(parameter): parameter for parameter in parameters}
