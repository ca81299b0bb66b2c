"""Finds the copies of the weights from which an optimizer overwrites the model, and updates them.

    master weights:  any tensors that round to the parameters, whatever their name
    slow weights:    tensors that resemble the parameters, under a name that Lookahead or a
                     schedule-free optimizer uses

Only their name distinguishes slow weights from initial or averaged weights, which must stay as they
are. A Kahan compensation is relative to its parameter, and needs no update.

The search covers an optimizer's state, its parameter groups, its other attributes, and optimizers
among these. Nothing is remembered between two searches, so a resumed run finds the same copies.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hpctrain.params.dtensor import local_shard

_TORCH_STATE = re.compile(
    r"step|step_size|momentum_buffer|(max_)?exp_avg(_sq)?|exp_inf|square_avg|grad_avg|acc_delta|"
    r"sum|prev|ax|variance|row_var|col_var"
)
"""The state keys of torch's optimizers, which hold no master or slow weights and are skipped."""
_SLOW_WEIGHTS = re.compile(r"slow|lookahead|cached_param|master|\.[xyz]$", re.IGNORECASE)
_MIN_OVERLAP = 0.25
"""The minimum similarity to the parameters for tensors to count as slow weights.

The similarity is the inner product divided by the larger of the two squared norms. A momentum
buffer with "slow" in its name stays far below this limit, since its direction or size differs.
"""
_MAX_DEPTH = 8


class WeightCopy(NamedTuple):
    """This rank's shard of an optimizer's copy of a parameter, together with that parameter."""

    path: str
    """The copy's location in the optimizer, such as "0.state.3.master" for parameter 3."""
    tensor: Tensor
    parameter: Tensor
    is_master: bool


class _Found(NamedTuple):
    path: str
    tensor: Tensor
    owner: Tensor | None
    """The parameter that is the tensor's key in the optimizer, if there is one."""


def is_torch_optimizer(optimizer: object) -> bool:
    """Return True for the classes of `torch.optim`, none of which keeps a copy of the weights."""
    return type(optimizer).__module__.startswith("torch.optim")


@torch.no_grad()
def find_weight_copies(optimizers: Iterable[Any]) -> list[WeightCopy]:
    """Return the weight copies that the given optimizers keep. It may wait for the GPU."""
    copies: dict[int, WeightCopy] = {}
    for number, optimizer in enumerate(optimizers):
        search = _Search(optimizer, number)
        for name, family in search.families.items():
            found = _match_master_weights(family, search.parameters)
            if not found and _SLOW_WEIGHTS.search(name):
                found = _match_slow_weights(family, search.parameters)
            for copy in found:
                # `p.float()` is the parameter itself if that is float32.
                if copy.tensor.data_ptr() != local_shard(copy.parameter).data_ptr():
                    copies.setdefault(copy.tensor.data_ptr(), copy)
    return list(copies.values())


@contextmanager
def moving_weight_copies(optimizers: Iterable[Any]) -> Iterator[None]:
    """Move the optimizers' copies by as much as a `with` block moves the parameters.

    Inside the block, each copy is overwritten with its difference from the parameter, so no extra
    memory is needed.
    """
    copies = find_weight_copies(optimizers)
    for copy in copies:
        # A distance that is not finite becomes 0, so that such a copy ends at the new weight.
        copy.tensor.sub_(_weight_beside(copy)).nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
    try:
        yield
    finally:
        for copy in copies:
            weight = _weight_beside(copy)
            copy.tensor.add_(weight)
            # A master weight must round to its parameter. If the parameter has shrunk, the old
            # difference may be too large for that, and the master weight is reset.
            if copy.is_master:
                fits = copy.tensor.to(weight.dtype) == weight
                copy.tensor.copy_(torch.where(fits, copy.tensor, weight))


def find_copies_outside_state(optimizer: Any) -> dict[str, Tensor]:
    """Return the copies that are not in `optimizer.state`, by path, for a checkpoint."""
    copies = [] if is_torch_optimizer(optimizer) else find_weight_copies([optimizer])
    # A path begins with the optimizer's number, which is 0 for the only one.
    return {copy.path: copy.tensor for copy in copies if not copy.path.startswith("0.state.")}


@torch.no_grad()
def load_copies(optimizer: Any, saved: Mapping[str, Tensor]) -> None:
    """Overwrite an optimizer's tensors by path, except those that it has not created yet."""
    if not saved:
        return
    for family in _Search(optimizer, number=0).families.values():
        for path, tensor, _ in family:
            if path in saved and saved[path].shape == tensor.shape:
                tensor.copy_(saved[path])


class _Search:
    """Collects the floating-point tensors of an optimizer.

    Attributes:
        parameters: The optimizer's parameters.
        families: The tensors by their path without indices, such as ".state.master". A family is
            judged as a whole, since a single bias and its momentum may both be zero.
    """

    def __init__(self, optimizer: Any, number: int) -> None:
        self.parameters = [p for group in optimizer.param_groups for p in group["params"]]
        self.families: dict[str, list[_Found]] = {}
        self._indices = {id(parameter): index for index, parameter in enumerate(self.parameters)}
        self._seen = set(self._indices)
        self._visit(optimizer, path=str(number), name="", owner=None)

    def _visit(self, value: Any, path: str, name: str, owner: Tensor | None) -> None:
        if id(value) in self._seen or path.count(".") > _MAX_DEPTH:
            return
        self._seen.add(id(value))
        if isinstance(value, Tensor):
            self._add(value, path, name, owner)
            return
        is_table = owner is None and _is_table_of_tensors(value)
        for key, entry in _list_entries(value):
            # A table may be keyed by the parameters themselves, or by their ids.
            index = self._indices.get(key if isinstance(key, int) else id(key))
            if index is not None:
                self._visit(entry, f"{path}.{index}", name, self.parameters[index])
            elif is_table or not isinstance(key, str):
                self._visit(entry, f"{path}.{_label(key)}", name, owner)
            elif not _TORCH_STATE.fullmatch(key):
                self._visit(entry, f"{path}.{key}", f"{name}.{key}", owner)

    def _add(self, tensor: Tensor, path: str, name: str, owner: Tensor | None) -> None:
        if tensor.is_floating_point() and tensor.layout == torch.strided:
            shard = local_shard(tensor)
            if type(shard) is Tensor:  # excludes subclasses, such as quantized moments
                self.families.setdefault(name, []).append(_Found(path, shard, owner))


def _list_entries(value: Any) -> list[tuple[Any, Any]]:
    """Return the keys and values of a container or an optimizer, and nothing for other objects."""
    if isinstance(value, dict):
        return list(value.items())
    if isinstance(value, list | tuple | torch.nn.ParameterList):
        return list(enumerate(value))
    if is_torch_optimizer(value):  # a wrapper may have added to its state or its groups
        return [(key, getattr(value, key, None)) for key in ("state", "param_groups")]
    if hasattr(value, "param_groups"):
        return list(getattr(value, "__dict__", {}).items())
    return []


def _is_table_of_tensors(value: Any) -> bool:
    """Return True for a dictionary that may hold one tensor for each parameter's name."""
    return isinstance(value, dict) and all(isinstance(entry, Tensor) for entry in value.values())


def _label(key: Any) -> str:
    return str(key) if isinstance(key, int | str) else type(key).__name__


def _match_master_weights(family: list[_Found], parameters: list[Tensor]) -> list[WeightCopy]:
    """Pair every tensor of a family with a parameter that it rounds to, or return nothing."""
    unpaired = dict.fromkeys(parameters)
    copies = []
    for path, tensor, owner in family:
        candidates = unpaired if owner is None else [owner]
        for parameter in candidates:
            weight = local_shard(parameter)
            if _fits(tensor, weight) and _is_rounded(tensor, weight.to(tensor.device)).all():
                break
        else:
            return []
        unpaired.pop(parameter, None)
        copies.append(WeightCopy(path, tensor, parameter, is_master=True))
    # A family of zeros proves nothing: it may be the momentum of weights that are zero.
    return copies if any(copy.tensor.any() for copy in copies) else []


def _match_slow_weights(family: list[_Found], parameters: list[Tensor]) -> list[WeightCopy]:
    """Pair a family with the parameters in their order, if it resembles them as a whole."""
    remaining = iter(parameters)
    copies = []
    products = torch.zeros(3, dtype=torch.float64, device=family[0].tensor.device)
    for path, tensor, owner in family:
        candidates = remaining if owner is None else [owner]
        parameter = next((p for p in candidates if _fits(tensor, local_shard(p))), None)
        if parameter is None:
            return []
        copies.append(WeightCopy(path, tensor, parameter, is_master=False))
        slow = tensor.float()
        fast = local_shard(parameter).to(slow)
        sums = [(slow * fast).sum(), slow.square().sum(), fast.square().sum()]
        products += torch.stack(sums).to(products)
    inner, slow_sq, fast_sq = products.tolist()
    # NaN counts as a match, so that these copies are repaired together with diverged weights.
    return [] if inner <= _MIN_OVERLAP * max(slow_sq, fast_sq) else copies


def _fits(tensor: Tensor, weight: Tensor) -> bool:
    return tensor.shape == weight.shape and weight.is_floating_point()


def _is_rounded(master: Tensor, weight: Tensor) -> Tensor:
    """Return, for each element, whether the weight is the master weight rounded up or down."""
    limits = torch.finfo(weight.dtype)
    return torch.isclose(
        master, weight.to(master.dtype), rtol=limits.eps, atol=limits.tiny, equal_nan=True
    )


def _weight_beside(copy: WeightCopy) -> Tensor:
    """Return the parameter on the device of its copy, which may be offloaded to the host."""
    return local_shard(copy.parameter).to(copy.tensor.device)
