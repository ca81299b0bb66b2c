"""Keeps a module's trainable parameters in one flat vector, and their gradients in another.

The parameters become views of `params_P`, and their `.grad` tensors views of `grads_P`. The
backward pass accumulates into the vector in place, a gradient exchange sends contiguous slices of
it, and an optimizer updates it in one fused call, all without copies. The order is that of
`named_parameters()`, unless an exchange places some parameters last. A tied parameter appears once,
under its first name. Names do not include the prefix that `torch.compile` adds. On a CPU, the
built-in trainer may leave large gradients to autograd instead (`autograd_gradients.py`).

`torch.compile` generates faster code for a parameter that is aligned to 16 bytes, and reuses it for
all equal layers, whatever their alignment. On a GPU that crashes or gives wrong results. It decides
by `storage_offset`. So if any parameter is unaligned, each gets a separate storage that starts one
element before it. The vector itself has no gaps.

A channels-last weight is stored in that order, and any other weight contiguously. Every vector of
the same length (moments, residuals, center variables) has the same layout, in messages and
checkpoints too. So all ranks use rank 0's layout, and a resumed run the one that it started with.

The vectors are always real. A complex element occupies two entries, its real and imaginary parts,
which is also how torch's optimizers treat it. Complex parameters precede the real ones, because a
complex view must start at an even offset, and they are stored contiguously.

A script's model may have bfloat16 parameters, also beside float32 ones. It has no `params_P`: each
parameter keeps its own memory, in the vector's element order. `grads_P` is float32. The `.grad` of
a bfloat16 parameter is a view of a second vector, which is copied to `grads_P` and back.
"""

from __future__ import annotations

import json
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils import dlpack
from torch.utils.hooks import RemovableHandle

from hpctrain import torch_compat
from hpctrain.errors import ConfigError
from hpctrain.params import vector_ops
from hpctrain.params.autograd_gradients import AutogradGradients
from hpctrain.params.dtensor import is_dtensor, local_shard
from hpctrain.params.frozen_base import find_frozen_base
from hpctrain.params.memory_format import is_channels_last, view_flat_as_weight
from hpctrain.params.rank_consistency_check import check_shapes_match_on_ranks, may_skip_broadcast
from hpctrain.state import CHANNELS_LAST, ORDER, Counter, State, strip_wrapper_prefixes
from hpctrain.transport import gpu_assignment
from hpctrain.transport.communicator import Communicator

_ALIGNMENT_BYTES = 16
"""The alignment that Inductor assumes for its faster code."""
_FLOAT32_REMEDY = (
    "Call model.float() or from_pretrained(..., dtype=torch.float32), and use autocast for "
    "mixed precision"
)


class FlatModel:
    """Wraps an `nn.Module` so that all its parameters lie in one contiguous 1-D tensor.

    All gradients lie in a second one. Each parameter and each `.grad` is a view into these flat
    vectors, so they can be all-reduced and updated without copies.

    Attributes:
        module: The module. Move it to its device and dtype *before* wrapping it.
        eval_modules: Its submodules that stay in eval mode during training.
        parameters: Its trainable parameters; `parameters[i]` is named `names[i]`.
        names, shapes: The name and the shape of each parameter, in order.
        whole_shapes: The shapes by which top-k judges them, of which `shapes` may be shards.
        slices: The slice of each parameter in both vectors.
        n_params: P, the length of both vectors. A complex element counts twice.
        device: The device of the parameters and of both vectors.
        dtype: The dtype of both vectors: the parameters' real dtype, and float32 for bfloat16.
        has_bfloat16: True if a parameter is bfloat16.
        arrival_order: For each parameter, a number that is larger if its gradient is expected
            later. Buckets start in this order, so it must be equal on all ranks.
        on_ready: Optional callback, called with [start, stop) when that part of the gradient is
            complete and before an exchange that overlaps with the backward pass may change it.
        autograd_gradients: If set, the large gradients are not accumulated in the flat vector.
    """

    autograd_gradients: AutogradGradients | None = None

    def __init__(
        self,
        module: nn.Module,
        comes_last: Callable[[torch.Size], bool] | None = None,
        held: Collection[nn.Parameter] | None = None,
        *,
        allows_complex: bool = False,
        allows_bfloat16: bool = False,
        order: Sequence[str] = (),
    ) -> None:
        """Flatten the module: overwrite `.data` and `.grad` of its parameters with views. Local.

        The parameters keep their values, and the gradients become 0.

        Args:
            module: The module.
            comes_last: Returns True for the shapes of parameters to place after all others.
            held: The parameters to include. Default: the trainable ones.
            allows_complex: Accept complex parameters. It does not suit a script's own model, since
                `torch.save` refuses real and complex tensors that share one storage.
            allows_bfloat16: Accept bfloat16 in place of float32, if `params_P` is not needed.
            order: The names of the parameters and buffers in the order of a checkpoint, whose flat
                vectors then fit even if the module now defines its layers in another order.

        Raises:
            ConfigError: There is no trainable parameter, or the parameters do not share one device
                and one dtype, float32 or float64.
        """
        self.module = module
        self.allows_complex = allows_complex
        # A model that is entirely in eval mode, as from transformers, is meant to be trained.
        self.eval_modules = {m for m in module.modules() if module.training and not m.training}
        named = [(strip_wrapper_prefixes(name), p) for name, p in module.named_parameters()]
        if held is None:
            named = [(name, p) for name, p in named if p.requires_grad]
        else:
            held_ids = set(map(id, held))
            named = [(name, p) for name, p in named if id(p) in held_ids]
        if held is None and not named:
            raise ConfigError("the model has no trainable parameter (requires_grad) to train")
        self._check_parameters(named, allows_bfloat16)
        self._saved_places = {name: place for place, name in enumerate(order)}
        named.sort(key=lambda item: self._saved_place(item[0]))
        # Record the order before the sorts below, which a resumed run repeats for its exchange.
        self._module_order = [name for name, _ in named]
        named.sort(key=lambda item: self._is_placed_later(item[1]))
        if comes_last is not None:
            named.sort(key=lambda item: comes_last(self._whole_shape(item[1])))
        self.names = [name for name, _ in named]
        self.parameters = [p for _, p in named]
        self.shapes = [local_shard(p).shape for p in self.parameters]
        self.whole_shapes = list(map(self._whole_shape, self.parameters))
        self.slices: list[slice] = []
        self.n_params = 0
        self._complex_starts: set[int] = set()
        for (name, p), shape in zip(named, self.shapes, strict=True):
            if p.is_complex():
                _check_even_offset(name, self.n_params)
                self._complex_starts.add(self.n_params)
            size = shape.numel() * (2 if p.is_complex() else 1)
            self.slices.append(slice(self.n_params, self.n_params + size))
            self.n_params += size
        self._channels_last = [is_channels_last(p) and not p.is_complex() for p in self.parameters]
        like = local_shard(self.parameters[0]) if named else torch.empty(0, dtype=torch.float32)
        self.device = like.device
        self.dtype = _vector_dtype(like)
        self.has_bfloat16 = any(p.dtype == torch.bfloat16 for p in self.parameters)
        has_vector = not (self.has_bfloat16 or any(map(is_dtensor, self.parameters)))
        is_unaligned = _has_unaligned_gpu_params(self.parameters, self.slices)
        self._separate_storages = is_unaligned and has_vector
        # The first parameter's separate storage needs room to start before the vector.
        padding = _ALIGNMENT_BYTES // self.dtype.itemsize if self._separate_storages else 0
        length = padding + self.n_params if has_vector else 0
        self._params_P = like.new_zeros(length, dtype=self.dtype)[padding:]
        self._grad_views: dict[nn.Parameter, Tensor] = {}
        self._bfloat16_grads_N: Tensor | None = None
        self._float32_grads: dict[nn.Parameter, Tensor] = {}
        """The view of `grads_P` for each parameter whose `.grad` is bfloat16."""
        self.arrival_order = [0] * len(named)
        self.on_ready: Callable[[int, int], None] | None = None
        if self._separate_storages and torch_compat.is_dynamo_imported():
            torch.compiler.reset()  # code compiled earlier assumes the old storage offsets
        self._move_into_vectors()

    def _check_parameters(
        self, named: list[tuple[str, nn.Parameter]], allows_bfloat16: bool
    ) -> None:
        _check_dtype_and_device(named, self.allows_complex, allows_bfloat16)

    def _whole_shape(self, parameter: nn.Parameter) -> torch.Size:
        return parameter.shape

    def _is_placed_later(self, parameter: nn.Parameter) -> bool:
        return not parameter.is_complex()

    def _move_into_vectors(self) -> None:
        self._make_params_flat_views(p.detach() for p in self.parameters)
        self._make_gradient_views()
        self.attach_gradients()

    def _saved_place(self, name: str) -> int:
        """Return a name's place in the order of the checkpoint; new names come last."""
        return self._saved_places.get(name, len(self._saved_places))

    @cached_property
    def grads_P(self) -> Tensor:
        """The contiguous gradient vector (P,), which is allocated at its first use. Local."""
        return self._params_P.new_zeros(self.n_params)

    @property
    def gradient_vectors(self) -> list[Tensor]:
        """The 1-D tensors of which the `.grad` tensors are views; a bfloat16 one is first."""
        return [v for v in (self._bfloat16_grads_N, self.grads_P) if v is not None]

    def _make_gradient_views(self) -> None:
        """Create the tensors that `attach_gradients` assigns to `.grad`."""
        self._grad_views = dict(zip(self.parameters, self.typed_views(self.grads_P), strict=True))
        if not self.has_bfloat16:
            return
        bfloat16_params = {i: p for i, p in enumerate(self.parameters) if p.dtype == torch.bfloat16}
        sizes = [self.shapes[position].numel() for position in bfloat16_params]
        self._bfloat16_grads_N = self.grads_P.new_zeros(sum(sizes), dtype=torch.bfloat16)
        start = 0
        for (position, p), size in zip(bfloat16_params.items(), sizes, strict=True):
            self._float32_grads[p] = self._grad_views[p]
            self._grad_views[p] = self.view(position, self._bfloat16_grads_N[start : start + size])
            start += size

    def _make_params_flat_views(self, values: Iterable[Tensor]) -> None:
        """Make the parameters views of the flat vector and fill them with `values`.

        The values must not alias the vector.
        """
        self._param_views: list[Tensor] = []
        for position, (p, value) in enumerate(zip(self.parameters, values, strict=True)):
            if self.has_bfloat16:
                part_N = value.new_empty(value.numel())
            else:
                part_N = self._parameter_memory(self.slices[position])
            self._param_views.append(self._typed_view(position, part_N).copy_(value))
            p.data = self._param_views[position]
        self._addresses = [p.data_ptr() for p in self.parameters]

    def _parameter_memory(self, where: slice) -> Tensor:
        """Return the (N,) part of the flat vector that one parameter becomes a view of."""
        part_N = self._params_P[where]
        if not self._separate_storages:
            return part_N
        entries_per_element = 2 if where.start in self._complex_starts else 1
        return _view_with_separate_storage(part_N, offset=entries_per_element)

    @property
    def params_P(self) -> Tensor:
        """All trainable parameters as one flat vector (P,), of which they are views. Local.

        It is always the same memory, even after `p.data = ...`.

        A caller that keeps it, or a slice of it, must call `adopt_parameters` before each use.

        Raises:
            ConfigError: The model has bfloat16 parameters.
        """
        if self.has_bfloat16:
            raise ConfigError(
                "the model has bfloat16 parameters, but the chosen gradient exchange or "
                "synchronization rule needs all parameters in one float32 or float64 vector. "
                f"{_FLOAT32_REMEDY}"
            )
        self.adopt_parameters()
        return self._params_P

    def tensors_in_vector_order(self) -> list[Tensor]:
        """Return contiguous views of the parameters, whose concatenation is the vector. Local."""
        if not self.has_bfloat16:
            return [self.params_P.detach()]
        self.adopt_parameters()
        pairs = zip(self._param_views, self._channels_last, strict=True)
        return [view.movedim(1, -1) if last else view for view, last in pairs]

    def train(self) -> None:
        """Set training mode, except for submodules that were originally in eval mode. Local."""
        self.module.train()
        for submodule in self.eval_modules:
            submodule.training = False

    def view(self, position: int, entries_N: Tensor) -> Tensor:
        """Reshape a 1-D tensor, without a copy, like the model's parameter number `position`.

        The view has that parameter's shape and strides. It stays real: for a complex parameter, a
        last dimension of 2 is added. Local.
        """
        if self.parameters[position].is_complex():
            return entries_N.view(*self.shapes[position], 2)
        channels_last = self._channels_last[position]
        return view_flat_as_weight(entries_N, self.shapes[position], channels_last=channels_last)

    def views(self, vector_P: Tensor) -> list[Tensor]:
        """Split a 1-D tensor with one entry per model weight into views shaped like the parameters.

        `vector_P` (P,) is laid out like the flat parameter vector. Local.
        """
        return [self.view(position, vector_P[where]) for position, where in enumerate(self.slices)]

    def typed_views(self, vector_P: Tensor) -> list[Tensor]:
        """Split a (P,) vector as `views` does, with complex views for complex parameters. Local."""
        return [self._typed_view(i, vector_P[where]) for i, where in enumerate(self.slices)]

    def _typed_view(self, position: int, entries_N: Tensor) -> Tensor:
        view = self.view(position, entries_N)
        return torch.view_as_complex(view) if self.parameters[position].is_complex() else view

    def refuse_complex(
        self, method: str, remedy: str, positions: Iterable[int] | None = None
    ) -> None:
        """Raise `ConfigError` if a parameter, of all or of `positions`, is complex. Local."""
        checked = range(len(self.names)) if positions is None else positions
        for position in checked:
            if self.parameters[position].is_complex():
                raise ConfigError(
                    f'{method} takes only real parameters, and "{self.names[position]}" is '
                    f"{self.parameters[position].dtype}. {remedy}"
                )

    @property
    def layout(self) -> dict[str, Counter]:
        """The order and the memory format of the weights in flat vectors, for a checkpoint. Local.

        The entry "order" lists the parameters and buffers in their order at the start of the run.
        Each channels-last weight has an entry "channels_last.<name>" with the value True.
        """
        named = zip(self.names, self._channels_last, strict=True)
        formats: dict[str, Counter] = {f"{CHANNELS_LAST}{n}": True for n, last in named if last}
        return formats | {ORDER: json.dumps([*self._module_order, *self.buffers])}

    def take_layout(self, counters: Mapping[str, Counter]) -> None:
        """Convert each weight to the memory format that a checkpoint recorded for it. Local.

        The format is channels-last or contiguous, as saved from `layout`. Parameters and gradients
        keep their values.

        The caller must overwrite any other flat vectors, such as optimizer moments.
        """
        named = zip(self.names, self.shapes, strict=True)
        # Only weights with 4 or 5 dimensions have a channels-last format.
        flags = [len(s) in (4, 5) and f"{CHANNELS_LAST}{name}" in counters for name, s in named]
        self._set_channels_last_format(flags)

    @torch.no_grad()
    def _set_channels_last_format(self, flags: list[bool]) -> None:
        """Store each weight and its gradient channels-last if its flag is set, else contiguously.

        The values are kept.
        """
        if flags == self._channels_last:
            return
        self.adopt_parameters()
        values = [p.detach().clone() for p in self.parameters]
        gradients = [(p, v.clone(), self.owns_gradient(p)) for p, v in self._grad_views.items()]
        self._channels_last = flags
        self._make_params_flat_views(values)
        self._make_gradient_views()
        for p, gradient, was_owned in gradients:
            self._grad_views[p].copy_(gradient)
            if was_owned:
                p.grad = self._grad_views[p]

    def agree_on_layout(self, comm: Communicator, root: int = 0) -> None:
        """Adopt rank `root`'s memory layout (channels-last or not) of every parameter. Collective.

        Raises:
            ConfigError: On all ranks, if their trainable parameters differ in shape or dtype.
        """
        named = zip(self.names, self.parameters, strict=True)
        check_shapes_match_on_ranks(comm, named, "trainable parameters")
        flags = np.array(self._channels_last, np.uint8)
        comm.broadcast(flags, root)
        self._set_channels_last_format(flags.astype(bool).tolist())

    def place_gradients(self, memory_P: Tensor, *, is_zero: bool = False) -> None:
        """Move the model's gradient storage into a given buffer, such as shared memory. Local.

        `memory_P` (P,) is zeroed and becomes the flat gradient vector, of which every `.grad` is a
        view. With `is_zero`, it is not touched, so the pages that stay unused take no memory.
        """
        if (memory_P.shape, memory_P.dtype) != (self.grads_P.shape, self.grads_P.dtype):
            raise ValueError(
                f"the gradient buffer must be {tuple(self.grads_P.shape)} {self.grads_P.dtype}, "
                f"but is {tuple(memory_P.shape)} {memory_P.dtype}"
            )
        self.grads_P = memory_P if is_zero else memory_P.zero_()
        self._make_gradient_views()
        self.attach_gradients()

    def adopt_parameters(self) -> None:
        """Make all parameters views of the flat parameter vector again, after `p.data = ...`.

        The reassigned values are copied into the vector, `params_P`.

        Local.

        Raises:
            ConfigError: A parameter's shape, dtype or device has changed.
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
        addresses = range(first, first + self._params_P.nbytes)
        # Clone values that may alias another parameter, since two may have swapped their data.
        values = [
            p.clone() if self.has_bfloat16 or p.data_ptr() in addresses else p for _, p, _ in moved
        ]
        for (_, p, view), value in zip(moved, values, strict=True):
            view.copy_(value.detach())
            p.data = view

    @contextmanager
    def borrow_parameters(self) -> Iterator[None]:
        """Keep tensors that a script assigned to `p.data` in place across a `with` block. Local.

        A script that has assigned `p.data` may keep the original tensor, a view of the flat vector,
        to swap it back later. `adopt_parameters` inside the block overwrites that view. On exit,
        the view gets its old values back, and the assigned tensor gets the block's result.
        """
        pairs = zip(self.parameters, self._param_views, strict=True)
        moved = [(p, p.data, v, v.clone()) for p, v in pairs if p.data_ptr() != v.data_ptr()]
        try:
            yield
        finally:
            results = [p.detach().clone() for p, *_ in moved]
            for _, _, view, saved in moved:
                view.copy_(saved)
            for (p, assigned, _, _), result in zip(moved, results, strict=True):
                # This comes last, since `assigned` may be one of the views restored above.
                p.data = assigned.copy_(result)

    def zero_grad(self) -> None:
        """Set all gradients to zero, in place. Local."""
        for vector in self.gradient_vectors:
            vector.zero_()

    def begin_accumulation(self) -> None:
        """Clear the gradients before a step's first backward pass. Local."""
        if self.autograd_gradients:
            self.autograd_gradients.clear(self.grads_P)
        else:
            self.zero_grad()

    def end_accumulation(self) -> None:
        """Give a zero gradient to each parameter that no backward pass has reached. Local."""
        if self.autograd_gradients:
            for parameter in self.autograd_gradients.parameters:
                self.collect_gradient(parameter)

    def gradient_parts(self, start: int, stop: int) -> list[tuple[int, Tensor]]:
        """Return the gradient's elements [start, stop) as (offset, (N,) view) pairs. Local."""
        if self.autograd_gradients:
            return self.autograd_gradients.find_parts(self.grads_P, start, stop)
        return [(start, self.grads_P[start:stop])]

    def release_gradients(self, positions: Iterable[int]) -> None:
        """Let go of autograd's tensors, so that their last reader frees them. Local.

        These parameters' `.grad` is undefined for the rest of the step.
        """
        for position in positions:
            parameter = self.parameters[position]
            parameter.grad = self._grad_views[parameter]

    def grad_norm(self) -> float:
        """Return the Euclidean norm of the flat gradient vector. Local."""
        return float(vector_ops.norm(self.grads_P))

    def register_gradient_hook(
        self, position: int, hook: Callable[[Tensor], None]
    ) -> RemovableHandle:
        """Call `hook(parameter)` when a backward pass has completed that parameter's gradient."""
        parameter = self.parameters[position]
        is_trained = parameter.requires_grad
        parameter.requires_grad_(True)  # torch refuses a hook while a script has it frozen
        handle: RemovableHandle = parameter.register_post_accumulate_grad_hook(hook)
        parameter.requires_grad_(is_trained)
        return handle

    def owns_gradient(self, parameter: nn.Parameter) -> bool:
        """Return True if `parameter.grad` is still a view into the flat gradient vector. Local.

        False after `optimizer.zero_grad(set_to_none=True)` or an assignment to `.grad`.
        """
        view = self._grad_views[parameter]
        grad = parameter.grad
        return grad is view or (
            grad is not None
            and not grad.is_sparse
            and grad.data_ptr() == view.data_ptr()
            and (grad.shape, grad.stride()) == (view.shape, view.stride())
        )

    def adopt_gradient(self, parameter: nn.Parameter) -> None:
        """Make a parameter's `.grad` a view into the flat gradient vector again. Local.

        Use it after `.grad` was reassigned; the new values are copied into the vector, `grads_P`.

        A gradient of None becomes zeros.
        """
        view = self._grad_views[parameter]
        if parameter.grad is None:
            view.zero_()
        elif parameter.grad.is_sparse:
            view.zero_().add_(parameter.grad.detach())
        else:
            view.copy_(parameter.grad.detach())
        parameter.grad = view

    def collect_gradient(self, parameter: nn.Parameter) -> None:
        """Copy a parameter's `.grad` to the flat vector, if the exchange needs it there. Local."""
        if self.autograd_gradients and self.autograd_gradients.is_read_in_place(parameter):
            return
        if not self.owns_gradient(parameter):
            self.adopt_gradient(parameter)
        if parameter in self._float32_grads:
            self._float32_grads[parameter].copy_(self._grad_views[parameter].detach())

    def adopt_gradients(self) -> None:
        """Make every `.grad` a view into the flat gradient vector again. Local.

        Gradients that were reassigned are copied into the vector, `grads_P`; None becomes zeros.
        """
        for parameter in self.parameters:
            if not self.owns_gradient(parameter):
                self.collect_gradient(parameter)

    def attach_gradients(self) -> None:
        """Point every parameter's `.grad` at its slice of the flat gradient vector. Local.

        The vector, `grads_P`, keeps its values. Those of a bfloat16 parameter are instead moved
        into its `.grad`, so that `gradient_vectors` holds each gradient once.
        """
        for parameter, gradient in self._float32_grads.items():
            self._grad_views[parameter].copy_(gradient)
            gradient.zero_()
        for parameter, view in self._grad_views.items():
            parameter.grad = view

    @property
    def buffers(self) -> dict[str, Tensor]:
        """The module's persistent buffers, such as running statistics, by name."""
        from hpctrain.params.module_state import persistent_buffers

        named = persistent_buffers(self.module).items()
        return dict(sorted(named, key=lambda item: self._saved_place(item[0])))

    def broadcast(self, comm: Communicator, root: int = 0) -> None:
        """Broadcast all parameters, buffers and the memory layout from rank `root`. Collective.

        A LoRA model's frozen base gets its digest, and is sent only if the ranks' digests differ.

        Raises:
            BackendError: Several ranks use the same GPU.
            ConfigError: On all ranks, if their models differ.
        """
        gpu_assignment.check_gpu_sharing(comm, self.device)
        self.agree_on_layout(comm, root)
        skipped: set[Tensor] = set() if self.has_bfloat16 else set(self.parameters)
        if base := find_frozen_base(self.module):
            state = self.module.state_dict(keep_vars=True)
            digests = comm.allgather_bytes(base.hash_tensors(state).encode())
            base.digest = digests[root].decode()
            if len(set(digests)) == 1:
                skipped |= {state[key] for key in base.omitted}
        others = [(n, p) for n, p in self.module.named_parameters() if p not in skipped]
        others_and_buffers = [*others, *self.module.named_buffers()]
        check_shapes_match_on_ranks(comm, others_and_buffers, "other parameters or buffers")
        vectors = [] if self.has_bfloat16 else [("", self.params_P)]
        for name, source in [*vectors, *others_and_buffers]:
            tensor = source.detach()
            flat = tensor.cpu().contiguous().flatten()
            bytes_N = flat.view(torch.uint8).numpy()
            if may_skip_broadcast(comm, bytes_N):
                continue
            comm.broadcast(bytes_N, root)
            if tensor.is_cpu and tensor.is_contiguous():
                continue  # the broadcast was in place
            try:
                tensor.copy_(flat.view(tensor.shape))
            except RuntimeError as error:
                is_flat_vector = name == ""
                if is_flat_vector or isinstance(error, torch.cuda.OutOfMemoryError):
                    raise
                kind = "parameter" if isinstance(source, nn.Parameter) else "buffer"
                raise ConfigError(
                    f"cannot write the broadcast values into the {kind} {name}: {error}"
                ) from error

    def state(self) -> State:
        """Return the module's parameters, buffers and memory layout for a checkpoint. Local."""
        from hpctrain.params.module_state import get_module_state

        state = get_module_state(self.module)
        return State(state.tensors, state.counters | self.layout)

    def load_state(self, state: State) -> None:
        """Restore the module from a checkpoint, in the memory layout that was saved. Local.

        Raises:
            ConfigError: The checkpoint belongs to another model.
        """
        from hpctrain.params.module_state import load_module_state

        self.take_layout(state.counters)
        try:
            load_module_state(self.module, state)
        except ConfigError as error:
            remedy = "Resume with the [model] and [data] tables the run was started with."
            raise ConfigError(f"{error}. {remedy}") from error


class FedFlatModel(FlatModel):
    """A `FlatModel` whose gradients come from DDP or FSDP2, and not from autograd. Local."""

    @cached_property
    def positions(self) -> dict[nn.Parameter, int]:
        """The index of each parameter in `parameters`."""
        return {parameter: index for index, parameter in enumerate(self.parameters)}

    @cached_property
    def _gradient_hooks(self) -> list[OrderedDict[int, Callable[[Tensor], None]]]:
        return [OrderedDict() for _ in self.parameters]

    def get_gradient(self, parameter: nn.Parameter) -> Tensor:
        """Return a parameter's (N,) gradient where the exchange has left it, without a copy."""
        return self.grads_P[self.slices[self.positions[parameter]]]

    def register_gradient_hook(
        self, position: int, hook: Callable[[Tensor], None]
    ) -> RemovableHandle:
        """Call `hook(parameter)` whenever `announce_gradient` is called for that parameter."""
        handle = RemovableHandle(self._gradient_hooks[position])
        self._gradient_hooks[position][handle.id] = hook
        return handle

    def announce_gradient(self, parameter: nn.Parameter) -> None:
        """Tell the exchange that a parameter's gradient is complete, and where it reads it."""
        for hook in self._gradient_hooks[self.positions[parameter]].values():
            hook(parameter)


def all_finite(values: Tensor) -> bool:
    """Return True if a tensor has no inf or NaN, usually in one pass and without a copy. Local."""
    if math.isfinite(values.sum().item()):
        return True
    # The sum of large entries may overflow.
    low, high = torch.aminmax(values)
    return bool(torch.isfinite(low) & torch.isfinite(high))


def _has_unaligned_gpu_params(parameters: list[nn.Parameter], slices: list[slice]) -> bool:
    """Return True if a GPU parameter would not be 16-byte aligned in the flat parameter vector.

    `torch.compile` reuses code that assumes this alignment for all equal layers, which then fails.
    """
    if not parameters or parameters[0].device.type == "cpu":
        return False
    itemsize = parameters[0].dtype.to_real().itemsize
    return any(where.start * itemsize % _ALIGNMENT_BYTES for where in slices)


def _view_with_separate_storage(part_N: Tensor, offset: int) -> Tensor:
    """Return a tensor that shares the given memory but has its own storage object, at `offset`.

    The offset makes `torch.compile` treat it as unaligned, and so generate code that is safe for
    any address.
    """
    before = part_N.as_strided((offset + len(part_N),), (1,), part_N.storage_offset() - offset)
    return alias_with_own_storage(before)[offset:]


def alias_with_own_storage(tensor: Tensor) -> Tensor:
    """Return a tensor with the same memory and a new storage object. Local."""
    with gpu_assignment.use_device(tensor.device):  # DLPack exports only from the current GPU
        return dlpack.from_dlpack(tensor)


def _vector_dtype(parameter: Tensor) -> torch.dtype:
    return torch.float32 if parameter.dtype == torch.bfloat16 else parameter.dtype.to_real()


def _check_even_offset(name: str, offset: int) -> None:
    """Raise `ConfigError` if the exchange's order leaves a complex parameter at an odd offset."""
    if offset % 2:
        raise ConfigError(
            f'the complex parameter "{name}" would start at an odd offset in the flat parameter '
            "buffer, but PyTorch needs an even one. Raise exchange.dense_below above the size of "
            "every real matrix with an odd number of elements, or use the dense exchange"
        )


def _check_dtype_and_device(
    named: list[tuple[str, nn.Parameter]], allows_complex: bool, allows_bfloat16: bool
) -> None:
    """Raise `ConfigError` unless all parameters share one device and one vector dtype."""
    if not named:
        return
    first_name, first = named[0]
    for name, p in named:
        dtype = p.dtype.to_real() if allows_complex else p.dtype
        if allows_bfloat16 and dtype == torch.bfloat16:
            dtype = torch.float32
        if dtype not in (torch.float32, torch.float64):
            allowed = "bfloat16, float32 or float64" if allows_bfloat16 else "float32 or float64"
            remedy = _FLOAT32_REMEDY
            if p.is_complex():
                remedy = "To train complex parameters, use hpctrain.attach or a configured run"
            raise ConfigError(
                f'parameter "{name}" is {p.dtype}; parameters must be {allowed}. {remedy}'
            )
        if (dtype, p.device) != (_vector_dtype(first), first.device):
            raise ConfigError(
                f'parameters differ: "{first_name}" is {first.dtype} on {first.device}, "{name}" '
                f"is {p.dtype} on {p.device}. Move the whole module to one dtype and device first."
            )
