"""One attached model: its gradients, from a backward pass on this rank to the mean over all."""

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
    from hpctrain.exchange.residual_clipping import LoopClipping


class AttachedModel:
    """Averages one module's gradients over ranks at the end of every backward pass.

    Attributes:
        comm: The ranks, whose parameters are equal.
        given: The model; `module` is what this rank holds of it.
        inside: The ranks that hold the model together with this one; None: each holds all of it.

    A pass sends what it added and nothing else: gradients that are there already are set aside when
    the pass reaches the first parameter, and come back with the mean. Parameters that were frozen
    when the exchange was built, that are complex, or whose gradient is sparse, stand outside it:
    they are averaged one by one, and the frozen ones move into the exchange after their first
    gradient.

    What an exchange holds back for later passes is of mean gradients, times the factor by which a
    GradScaler multiplies the loss. A pass whose gradient is thrown away takes back what it left.

    Args:
        module: The model.
        optimizer: What updates it.
        config: A table of hpctrain.exchange that gives gradients.
        comm: The ranks.
        on_gradient: Called when a pass reaches a parameter, before its gradient is added; says by
            how much that is multiplied.
        counts_here: Says what this rank adds to `counted` of `average` in a pass under way.
        scale: The factor of the loss that a GradScaler asks for at present.

    Raises:
        UsageError: a GradScaler cannot take what the exchange gives.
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
        on_gradient: Callable[[Tensor], float],
        counts_here: Callable[[], tuple[int, int]],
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
        """Whether there are gradients that the other ranks do not have yet."""
        self.by_hand = False
        """Whether others than the optimizer change the parameters."""
        self.averaged = False
        """Whether gradients were averaged since the last step of the optimizer."""
        self._at_average = b""
        """Of the parameters when their gradients were averaged, where they change by hand."""
        self.knows_scale = scale is not None
        self._config, self._scale = config, scale
        self._own_comm = comm.duplicate()
        self._on_gradient, self._counts_here = on_gradient, counts_here
        self._count_comm = comm.duplicate()
        self._count_comm.ledger = Ledger()  # a thread of the exchange looks whether it is there
        self._count = np.zeros(2, np.int64)
        self._counting: Handle | None = None
        """The ranks and samples of the pass under way, on their way."""
        self._gathers = False
        """Whether the next passes only add."""
        self._scaled = scale() if scale else 1.0
        """The scale of what the exchange holds back."""
        self._samples = 0
        """Of all ranks, since the last update, where losses are weighted."""
        self._divisor = comm.size
        self.adds = False
        """Whether the pass under way adds to gradients that were there."""
        self._aside: dict[nn.Parameter, Tensor] = {}
        """Those, or the memory of cleared ones."""
        self._averaged: dict[nn.Parameter, Tensor] = {}
        """The gradients that parameters outside the exchange were left with."""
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
        """Take part whenever one of these gets a gradient, now or after it is unfrozen. Local."""
        for parameter in parameters:
            if not (parameter.is_floating_point() or parameter.is_complex()):
                continue
            trainable = parameter.requires_grad
            parameter.requires_grad_(True)  # a frozen one has no node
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
        """Whether there are averaged gradients that no update has used, of any kind. Local."""
        if self.averaged and self.by_hand and checksum(self.trained()) != self._at_average:
            self.mark_used()
        return self.averaged

    @property
    def algorithm(self) -> str:
        """What carries the gradients."""
        return self.exchange.algorithm

    def tally(self) -> dict[str, Any]:
        """The exchange's own numbers. Local."""
        return dict(self.exchange.tally())

    def trained(self) -> list[Tensor]:
        """Local. All values that training changes, equal on all ranks after an update."""
        return [self.flat.params_P, *(p for p in self._outside if p.requires_grad)]

    def take_from(self, root: int) -> None:
        """Collective. Parameters, buffers and the optimizer's state become those of rank `root`."""
        self.flat.broadcast(self.comm, root)
        same_optimizer(self.comm, self.optimizer, root)

    def clear(self) -> None:
        """Local. No gradient is left."""
        self.given.zero_grad()

    def told(self) -> list[bool]:
        """Local. Whether `open`, and then of each parameter whether a pass has reached it."""
        return [self.open, *(self.open and p.grad is not None for p in self.parameters)]

    def average(self, counted: tuple[int, int], here: tuple[int, int], ranks: list[int]) -> None:
        """Collective. Every `.grad` becomes the mean over ranks, None where nobody has one.

        Args:
            counted: Ranks that had a loss, and their samples where losses are weighted by these:
                the mean is over the latter, or if there are none over the former.
            here: This rank's part of both.
            ranks: On how many a pass has reached each parameter.
        """
        if not self.open:
            self._set_aside()
        before, samples = self._samples, counted[1]
        self._divisor = divisor = self._divisor_for(*counted)
        reached = {p for p, some in zip(self.parameters, ranks, strict=True) if some}
        unreached = [i for i, p in enumerate(self.flat.parameters) if p not in reached]
        unfrozen = self._average_outside(reached, divisor)
        if not self.exchange.starts_early:
            self.flat.adopt_gradients()
            self.flat.grads_P.div_(divisor)
            self.exchange.arm()
        elif self._divides and self._counting is None:
            self._begin_count(here)
        finite = self.exchange.finish()
        unsaid = set(self.exchange.apply(keep=finite, unreached=unreached))
        if not finite:
            # As the mean would be: a GradScaler, or the check before the update, looks for it.
            self.flat.grads_P.fill_(math.nan)
        elif self.exchange.starts_early and not self._divides:
            left = divisor / self.exchange.divided_by
            # A pass of its own: to look for inf and NaN in the same one saves a CPU 2 of 12 ms for
            # 20 million entries, and misses what the loop writes into gradients by `.data`.
            if left != 1.0:
                self.flat.grads_P.div_(left)
        self.flat.attach_gradients()
        for position, parameter in enumerate(self.flat.parameters):
            if not parameter.requires_grad or position in unsaid:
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
        """Local. Whether the averaged gradients are free of inf and NaN; equal on all ranks."""
        return all(map(all_finite, self._gradients()))

    def overflow(self) -> Tensor:
        """Local. 0 where they are, else 1: () float32 on their device, for which nobody waits."""
        ends = [torch.stack(torch.aminmax(part)) for part in self._gradients() if part.numel()]
        return (~torch.stack([pair.isfinite().all() for pair in ends]).all()).float()

    def _gradients(self) -> list[Tensor]:
        others = [entries(p.grad) for p in self._outside if p.grad is not None]
        return [self.flat.grads_P, *others]

    def has_gradients(self) -> bool:
        """Local. Whether any parameter has a gradient that a pass left there."""
        return any(p.grad is not None and self._left(p) for p in self.parameters)

    def assigned_by_hand(self) -> bool:
        """Local. Whether there are gradients that no backward pass brought."""
        return any(p.grad is not None and not self._left(p) for p in self.parameters)

    def arm(self) -> None:
        """Local. The next pass starts the exchange, where that may begin so early."""
        self._gathers = False
        if self.exchange.starts_early:
            self.exchange.arm()

    def disarm(self) -> None:
        """Local. The next passes only add."""
        self._gathers = True
        self.exchange.disarm()

    def add(self, parameters: list[nn.Parameter], factor: float) -> None:
        """Collective. Take in parameters that are new in the module, with their local gradients.

        Those that have left the module are forgotten.

        Args:
            parameters: The new ones.
            factor: How much this rank's loss counts, where it is not weighted by samples.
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
        """Local. What a checkpoint holds of this model."""
        from hpctrain.models.module_state import module_state

        model = module_state(self.given)
        model.counters |= self.flat.layout
        return {f"model.{name}": model, f"exchange.{name}": self._owed()}

    def load_states(self, name: str, parts: dict[str, State]) -> None:
        """Local. Take them back.

        Raises:
            ConfigError: they are of another model or exchange.
        """
        from hpctrain.models.module_state import load_module_state

        self.flat.take_layout(parts[f"model.{name}"].counters)
        load_module_state(self.given, parts[f"model.{name}"])
        self._owe(parts[f"exchange.{name}"])
        self.arm()

    def close(self, *, together: bool) -> None:
        """Remove the hooks; collective with `together`, which ends the transport too."""
        for hook in self._hooks:
            hook.remove()
        self._hooks, self._nodes = [], {}
        if together:
            self.exchange.close()

    def _owed(self) -> State:
        """Local. What the exchange holds back, but for passes whose gradients nobody has used."""
        state = self.clipping.state() if self.clipping else self.exchange.owed()
        return State(state.tensors, state.counters | {"scaled": self._scaled})

    def _owe(self, state: State) -> None:
        """Local. Take it back."""
        self.exchange.forget()
        (self.clipping or self.exchange).load_state(state)
        self._scaled = float(state.counters.get("scaled") or self._scaled)

    def _build(self, held: list[nn.Parameter]) -> None:
        config = self._config
        self._sparse = {
            layer.weight
            for layer in self.module.modules()
            if isinstance(layer, (nn.Embedding, nn.EmbeddingBag)) and layer.sparse
        }
        real = [p for p in held if not p.is_complex() and p not in self._sparse]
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
        held_back = self.exchange.state().tensors.values()
        self.remembers = any(placed.pieces for placed in held_back)
        """Whether the exchange holds anything back, ever."""
        self._divides = self.remembers and self.exchange.starts_early
        """Whether it makes means before it holds a part back, while the pass computes."""
        self._version = self._writes()
        self.arm()

    def _rebuild(self, new: list[nn.Parameter]) -> None:
        """Collective. Let the exchange hold these too."""
        self.exchange.forget()
        waiting = by_parameter(self.exchange, self.flat, self._own_comm) if self.remembers else {}
        grads = {p: p.grad.clone() for p in self.parameters if p.grad is not None}
        held = [*self.flat.parameters, *new]
        self.exchange.close()
        self._build(held)
        if self.clipping:
            self.clipping.replace_exchange(self.exchange)
        if self.remembers:
            take_over(self.exchange, self.flat, waiting)
        for parameter in self._inside & grads.keys():
            self._leave(parameter, grads[parameter])
        self._version = self._writes()

    def _reached(self, gradients: tuple[Tensor, ...]) -> tuple[Tensor, ...] | None:
        """Hook of the node that adds a parameter's gradient, before it does."""
        if not self.open:
            self.open = True
            self._set_aside()
        if self._divides and self._counting is None and not self._gathers:
            self._begin_count(self._counts_here())
        factor = self._on_gradient(gradients[0])
        return None if factor == 1.0 else tuple(gradient * factor for gradient in gradients)

    def _set_aside(self) -> None:
        """Local. Begin a pass: keep the gradients that are there, and start from none."""
        with torch.no_grad():
            there = {p: p.grad for p in self.parameters if p.grad is not None}
            touched = self._writes() != self._version
            if there:  # nobody clears those of a layer that has left the module
                present = set(self.module.parameters())
                there = {p: gradient for p, gradient in there.items() if p in present}
            # By zero_grad(set_to_none=False), after which all of them have one.
            cleared = touched and not any(bool(entries(g).any()) for g in there.values())
            self.adds = bool(there) and not cleared
            self._aside = {p: g.clone() for p, g in there.items()} if self.adds else there
            for parameter in self.parameters:
                parameter.grad = None
        if not self.adds:
            self._samples = 0
            if self.fresh:
                self.exchange.undo()
        if self.clipping:
            self.clipping.apply()
        if self.remembers:
            scale = self._scale() if self._scale else 1.0
            if scale != self._scaled:
                self.exchange.load_state(self.exchange.state().times(scale / self._scaled))
                self._scaled = scale
            self.exchange.remember()

    def _begin_count(self, here: tuple[int, int]) -> None:
        """Collective. Say what this rank adds to the mean, while the pass computes."""
        self._count[:] = here
        self._counting = self._count_comm.iallreduce(self._count)

    def _divisor_of_pass(self) -> Generator[Handle, None, int]:
        """What the gradients of the pass under way are divided by; waits for all to begin it."""
        assert self._counting is not None
        yield self._counting
        return self._divisor_for(*map(int, self._count))

    def _divisor_for(self, ranks: int, samples: int) -> int:
        """Local. What the sum over ranks is divided by."""
        return max(1, self._samples + samples if samples else ranks)

    def _bring_back(self, factor: float) -> None:
        """Add what was set aside, times `factor`; and zeros are no missing gradients."""
        for parameter, gradient in self._aside.items():
            if parameter.grad is None:
                self._leave(parameter, gradient.mul_(factor) if self.adds else gradient.zero_())
            elif self.adds:
                parameter.grad.add_(gradient, alpha=factor)
        self.adds, self._aside = False, {}

    def _leave(self, parameter: nn.Parameter, gradient: Tensor) -> None:
        """Local. Make this the gradient, where those of a pass lie."""
        parameter.grad = gradient
        if parameter in self._inside:
            self.flat.adopt_gradient(parameter)

    def _average_outside(self, reached: set[nn.Parameter], divisor: int) -> list[nn.Parameter]:
        """Collective. Average gradients that the exchange does not hold; those it should hold."""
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
        """Local. How often the gradients that a pass left were written to: a count that grows."""
        return self.flat.grads_P._version + sum(g._version for g in self._averaged.values())

    def _left(self, parameter: nn.Parameter) -> bool:
        """Local. Whether the parameter's gradient is what a pass left there."""
        if parameter in self._inside:
            return self.flat.owns_gradient(parameter)
        return parameter.grad is self._averaged.get(parameter)
