"""All trainable parameters of a module as one flat vector, and their gradients as another.

The module's parameters become views into `params_P`, their `.grad` views into `grads_P`: backward
adds into the vector in place, an exchange sends contiguous pieces of it, an optimiser updates it in
one fused call, and nothing is ever copied together or apart. Order: `named_parameters()`, unless an
exchange wants some last; a tied parameter appears once, under its first name. What torch.compile
wraps keeps the names that it has uncompiled.

torch.compile makes faster code for a parameter that begins at a multiple of 16 bytes, and uses it
for all equal layers, wherever theirs begin. On a GPU that ends in a crash or in wrong numbers. It
goes by `storage_offset`; so where one parameter begins elsewhere, each has a storage of its own,
which begins one entry earlier. The vector itself has no gaps.

A weight in channels-last lies there in that order, any other in the order of its shape. Whatever is
as long as the vector (moments, residuals, centres) lies the same way, in messages and checkpoints
too. So all ranks take the order of rank 0, and a continued run the one that it began with.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils import dlpack

from hpctrain import torch_compat
from hpctrain.errors import ConfigError
from hpctrain.models import vector_ops
from hpctrain.models.consistency_check import require_alike
from hpctrain.models.memory_format import is_channels_last, shaped
from hpctrain.state import CHANNELS_LAST, Counter, State, plain_name
from hpctrain.transport import gpu_assignment
from hpctrain.transport.communicator import Communicator

_ALIGNED = 16
"""Bytes, as Inductor has it."""


class FlatModel:
    """A module whose parameters and gradients live in two flat vectors.

    Attributes:
        module: the module. Move it to its device and dtype *before* wrapping it.
        parameters: its trainable parameters; `parameters[i]` is `names[i]`.
        names, shapes: of each parameter, in order.
        slices: where each parameter lies in both vectors.
        n_params: P, the length of both.
        grads_P: the gradients, contiguous, of the parameters' dtype, on their device.
        on_ready: called with [start, stop) of a part of the gradient that is complete, before an
            exchange that starts during backward may change it; None = nobody asks.
    """

    def __init__(
        self,
        module: nn.Module,
        comes_last: Callable[[torch.Size], bool] | None = None,
        held: Collection[nn.Parameter] | None = None,
    ) -> None:
        """Local. Overwrites `p.data` and `p.grad` of every parameter it holds; gradients become 0.

        Args:
            module: The module.
            comes_last: Whether a parameter of that shape stands behind all others.
            held: The parameters it holds; default: the trainable ones.

        Raises:
            ConfigError: no trainable parameter, or not all of one device and of float32 or
                float64.
        """
        self.module = module
        # A model that comes whole in evaluation mode, as from transformers, is to be trained.
        self._in_evaluation = [m for m in module.modules() if module.training and not m.training]
        ids = None if held is None else set(map(id, held))
        named = [
            (plain_name(name), p)
            for name, p in module.named_parameters()
            if (p.requires_grad if ids is None else id(p) in ids)
        ]
        if held is None and not named:
            raise ConfigError(
                "the model has no trainable parameter (requires_grad); nothing to train"
            )
        _require_uniform(named)
        if comes_last is not None:
            named.sort(key=lambda item: comes_last(item[1].shape))
        self.names = [name for name, _ in named]
        self.parameters = [p for _, p in named]
        self.shapes = [p.shape for p in self.parameters]
        self.slices: list[slice] = []
        self.n_params = 0
        for p in self.parameters:
            self.slices.append(slice(self.n_params, self.n_params + p.numel()))
            self.n_params += p.numel()
        self._channels_last = [is_channels_last(p) for p in self.parameters]
        self._apart = _may_be_misread(self.parameters, self.slices)
        like = self.parameters[0].detach() if named else torch.empty(0)
        before = _ALIGNED // like.element_size() if self._apart else 0
        self._params_P = like.new_zeros(before + self.n_params)[before:]
        self.grads_P = torch.zeros_like(self._params_P)
        self.on_ready: Callable[[int, int], None] | None = None
        if self._apart and torch_compat.compiler_is_loaded():
            torch.compiler.reset()  # what was compiled before goes by where parameters began
        self._place([p.detach() for p in self.parameters])
        self.attach_gradients()

    def _place(self, values: list[Tensor]) -> None:
        """Make the parameters views of the vector, with these values; none of them lies there."""
        self._grad_views = dict(zip(self.parameters, self.views(self.grads_P), strict=True))
        parts = [self._params_P[where] for where in self.slices]
        if self._apart:
            parts = [_in_own_storage(part) for part in parts]
        self._param_views = [self.view(position, part) for position, part in enumerate(parts)]
        for p, view, value in zip(self.parameters, self._param_views, values, strict=True):
            p.data = view.copy_(value)
        self._addresses = [p.data_ptr() for p in self.parameters]

    @property
    def params_P(self) -> Tensor:
        """The parameters, as `grads_P`: always the same memory, also after `p.data = ...`. Local.

        Who keeps it, or a part of it, calls `adopt_parameters` before each use.
        """
        self.adopt_parameters()
        return self._params_P

    def train(self) -> None:
        """Training mode, but for parts that the module came with in evaluation mode. Local."""
        self.module.train()
        for part in self._in_evaluation:
            part.training = False

    def view(self, position: int, entries_N: Tensor) -> Tensor:
        """One parameter's part of a flat vector, with the parameter's shape and strides. Local."""
        return shaped(entries_N, self.shapes[position], channels_last=self._channels_last[position])

    def views(self, vector_P: Tensor) -> list[Tensor]:
        """The `view` of each parameter in a flat vector. Local."""
        return [self.view(position, vector_P[where]) for position, where in enumerate(self.slices)]

    @property
    def layout(self) -> dict[str, Counter]:
        """Counters for a checkpoint: "channels_last.<name>" of each weight that lies so. Local."""
        named = zip(self.names, self._channels_last, strict=True)
        return {f"{CHANNELS_LAST}{name}": True for name, last in named if last}

    def take_layout(self, counters: Mapping[str, Counter]) -> None:
        """Lay parameters and gradients as another `layout` has them, with their values. Local.

        Other flat vectors are the caller's to overwrite.
        """
        named = zip(self.names, self.shapes, strict=True)
        self._lay([len(s) in (4, 5) and f"{CHANNELS_LAST}{name}" in counters for name, s in named])

    @torch.no_grad()
    def _lay(self, wanted: list[bool]) -> None:
        if wanted == self._channels_last:
            return
        values, gradients = self.views(self.params_P.clone()), self.views(self.grads_P.clone())
        owned = [self.owns_gradient(p) for p in self.parameters]
        self._channels_last = wanted
        self._place(values)
        for p, gradient, was_owned in zip(self.parameters, gradients, owned, strict=True):
            self._grad_views[p].copy_(gradient)
            if was_owned:
                p.grad = self._grad_views[p]

    def agree_on_layout(self, comm: Communicator, root: int = 0) -> None:
        """As `take_layout`, of rank `root`'s. Collective.

        Raises:
            ConfigError: on all ranks, where their vectors hold different parameters.
        """
        require_alike(comm, zip(self.names, self.parameters, strict=True), "trainable parameters")
        wanted = np.array(self._channels_last, np.uint8)
        comm.broadcast(wanted, root)
        self._lay(wanted.astype(bool).tolist())

    def place_gradients(self, memory_P: Tensor) -> None:
        """Make `memory_P` (P,) the gradient vector, zeroed: memory that others read too. Local."""
        if (memory_P.shape, memory_P.dtype) != (self.grads_P.shape, self.grads_P.dtype):
            raise ValueError(
                f"gradients are {tuple(self.grads_P.shape)} {self.grads_P.dtype}; got memory for "
                f"{tuple(memory_P.shape)} {memory_P.dtype}"
            )
        self.grads_P = memory_P.zero_()
        self._grad_views = dict(zip(self.parameters, self.views(memory_P), strict=True))
        self.attach_gradients()

    @torch.no_grad()
    def adopt_parameters(self) -> None:
        """Bring parameters that were given other memory back into `params_P`. Local.

        Raises:
            ConfigError: one has another shape, dtype or device than it had.
        """
        if [p.data_ptr() for p in self.parameters] == self._addresses:
            return
        named = zip(self.names, self.parameters, self._param_views, strict=True)
        moved = [(name, p, view) for name, p, view in named if p.data_ptr() != view.data_ptr()]
        for name, p, view in moved:
            if (p.shape, p.dtype, p.device) != (view.shape, view.dtype, view.device):
                raise ConfigError(
                    f'parameter "{name}" was {tuple(view.shape)} {view.dtype} on {view.device}, '
                    f"and is {tuple(p.shape)} {p.dtype} on {p.device} now. Give the model its "
                    "shapes, dtype and device before hpctrain gets it"
                )
        first = self._params_P.data_ptr()
        own = range(first, first + self._params_P.nbytes)
        # Parameters may have changed places with each other.
        values = [p.clone() if p.data_ptr() in own else p for _, p, _ in moved]
        for (_, p, view), value in zip(moved, values, strict=True):
            view.copy_(value)
            p.data = view

    def zero_grad(self) -> None:
        """Set all gradients to zero, in place. Local."""
        self.grads_P.zero_()

    def grad_norm(self) -> float:
        """Euclidean norm of `grads_P`. Local."""
        return float(vector_ops.norm(self.grads_P))

    def owns_gradient(self, parameter: nn.Parameter) -> bool:
        """Whether `parameter.grad` lies in `grads_P`. Local.

        False after `optimizer.zero_grad(set_to_none=True)` or an assignment to `.grad`.
        """
        view, grad = self._grad_views[parameter], parameter.grad
        return grad is view or (
            grad is not None
            and grad.data_ptr() == view.data_ptr()
            and grad.shape == view.shape
            and grad.stride() == view.stride()
        )

    def adopt_gradient(self, parameter: nn.Parameter) -> None:
        """Bring a gradient that `owns_gradient` disclaims back into `grads_P`. Local.

        The parameter's part of `grads_P` is overwritten with its `.grad` (zero where that is None)
        and becomes its `.grad` again.
        """
        view = self._grad_views[parameter]
        if parameter.grad is None:
            view.zero_()
        else:
            given = parameter.grad.detach()
            view.copy_(given.to_dense() if given.is_sparse else given)
        parameter.grad = view

    def adopt_gradients(self) -> None:
        """`adopt_gradient` of all that were set to None or assigned. Local."""
        for parameter in self.parameters:
            if not self.owns_gradient(parameter):
                self.adopt_gradient(parameter)

    def attach_gradients(self) -> None:
        """Make every `.grad` the view into `grads_P`; `grads_P` keeps its values. Local."""
        for parameter, view in self._grad_views.items():
            parameter.grad = view

    @property
    def buffers(self) -> dict[str, Tensor]:
        """As `persistent_buffers`, of this module."""
        from hpctrain.models.module_state import persistent_buffers

        return persistent_buffers(self.module)

    def broadcast(self, comm: Communicator, root: int = 0) -> None:
        """Take every parameter and buffer of rank `root`, and its layout. Collective.

        Raises:
            BackendError: as `gpus.require_apart`.
            ConfigError: on all ranks, where their models differ.
        """
        gpu_assignment.require_apart(comm, self._params_P.device)
        self.agree_on_layout(comm, root)
        others = [(n, p) for n, p in self.module.named_parameters() if p not in self._grad_views]
        others_and_buffers = [*others, *self.module.named_buffers()]
        require_alike(comm, others_and_buffers, "other parameters or buffers")
        for name, given in [("", self.params_P), *others_and_buffers]:
            tensor = given.detach()
            flat = tensor.cpu().contiguous().flatten()
            comm.broadcast(flat.view(torch.uint8).numpy(), root)
            if tensor.is_cpu and tensor.is_contiguous():
                continue  # it came in place
            try:
                tensor.copy_(flat.view(tensor.shape))
            except RuntimeError as error:
                if not name or isinstance(error, torch.cuda.OutOfMemoryError):
                    raise
                kind = "parameter" if isinstance(given, nn.Parameter) else "buffer"
                raise ConfigError(f"the {kind} {name}: {error}") from error

    def state(self) -> State:
        """As `module_state`, of this model, and its `layout`. Local."""
        from hpctrain.models.module_state import module_state

        state = module_state(self.module)
        return State(state.tensors, state.counters | self.layout)

    def load_state(self, state: State) -> None:
        """As `load_module_state`, in the stored layout. Local."""
        from hpctrain.models.module_state import load_module_state

        self.take_layout(state.counters)
        try:
            load_module_state(self.module, state)
        except ConfigError as error:
            remedy = "Resume with the [model] and [data] tables the run was started with."
            raise ConfigError(f"{error}. {remedy}") from error


def all_finite(values: Tensor) -> bool:
    """Whether there is neither inf nor NaN. Local; one pass without a copy."""
    if math.isfinite(values.sum().item()):
        return True
    # The sum of large entries may overflow.
    low, high = torch.aminmax(values)
    return bool(torch.isfinite(low) & torch.isfinite(high))


def _may_be_misread(parameters: list[nn.Parameter], slices: list[slice]) -> bool:
    """Whether code that torch compiles for one parameter may be wrong for another."""
    if not parameters or parameters[0].device.type == "cpu":
        return False
    itemsize = parameters[0].element_size()
    return any(where.start * itemsize % _ALIGNED for where in slices)


def _in_own_storage(part_N: Tensor) -> Tensor:
    """The same memory, as the second entry and the following ones of a storage."""
    before = part_N.as_strided((1 + len(part_N),), (1,), part_N.storage_offset() - 1)
    return dlpack.from_dlpack(before)[1:]


def _require_uniform(named: list[tuple[str, nn.Parameter]]) -> None:
    """One device, one dtype, float32 or float64."""
    if not named:
        return
    first_name, first = named[0]
    for name, p in named:
        if p.dtype not in (torch.float32, torch.float64):
            remedy = "half precision is for autocast and for the wire"
            if p.is_complex():
                remedy = "hpctrain.attach trains complex ones, in a loop of your own"
            raise ConfigError(
                f'parameter "{name}" is {p.dtype}; parameters must be float32 or float64 ({remedy})'
            )
        if (p.dtype, p.device) != (first.dtype, first.device):
            raise ConfigError(
                f'parameters differ: "{first_name}" is {first.dtype} on {first.device}, "{name}" '
                f"is {p.dtype} on {p.device}. Move the whole module to one dtype and device first."
            )
