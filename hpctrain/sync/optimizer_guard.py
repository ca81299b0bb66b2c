"""Keeps an optimizer's master weights from undoing a synchronization round.

Some optimizers keep their own copy of the weights, and overwrite the parameters from it. The copies
that `optimizer/weight_copies.py` finds are updated along with the parameters. Any other copy is
detected by its effect. If rounds are H steps apart, an ordinary step undoes at most about 1/H of a
round's parameter change, however different the replicas' data are. A step that starts from a stale
copy undoes the whole change. With H = 1 the two cases cannot be told apart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from hpctrain.errors import UsageError
from hpctrain.optimizer.weight_copies import is_torch_optimizer, moving_weight_copies
from hpctrain.params.dtensor import local_shard

_SAMPLED_PARAMETERS = 8
_SAMPLED_ELEMENTS = 1024
"""The most elements that are read of each sampled parameter."""
_MIN_MOVED_ELEMENTS = 16
"""A round that changes fewer sampled elements is not checked; a step could undo it by chance."""
_SURVIVING_SHARE = 0.6
"""Threshold for counting a round as undone.

A round is undone if the next step preserves less than this fraction of the parameter change that an
ordinary step would preserve.
"""
_MIN_UNDONE_ROUNDS = 3
_MAX_CHECKED_ROUNDS = 100


@dataclass
class _SampledRound:
    """K sampled parameter elements before a round, after it, and after the next step."""

    parameters: list[Tensor]
    steps: int
    """H, the number of steps since the round before."""
    before_K: Tensor
    after_K: Tensor
    next_step_K: Tensor | None = None


class OptimizerGuard:
    """Updates the optimizers' copies of the weights in a round, and checks the next step.

    The optimizers of `torch.optim` need no check, and cost no tensor operation. For any other, the
    step after each of the first rounds copies a few elements, without waiting for the GPU.

    Args:
        parameters: The parameters that the rules synchronize.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._optimizers: WeakKeyDictionary[Any, None] = WeakKeyDictionary()
        """An ordered set that does not keep the optimizers alive."""
        self._round_exit = ExitStack()
        self._rules_are_running = False
        self._is_in_round = False
        self._steps = 0
        self._round: _SampledRound | None = None
        self._checked_rounds = 0
        self._undone_rounds = 0

    def add_optimizer(self, optimizer: Any) -> None:
        """Include an optimizer of the parameters, or a wrapper of one."""
        self._optimizers[optimizer] = None

    def moving_copies(self) -> AbstractContextManager[None]:
        """Return a context in which the optimizers' copies follow the parameters."""
        return moving_weight_copies(list(self._optimizers))

    @contextmanager
    def running_rules(self) -> Iterator[None]:
        """Run sync rules in a `with` block; a round begins at the first `before_access` call."""
        self._rules_are_running = True
        try:
            yield
        finally:
            self._rules_are_running = False
            self._end_round()

    def run_after_round(self, action: Callable[[], None]) -> None:
        """Update the optimizers' weight copies, then call `action`, such as a state reset."""
        self._end_round()
        action()

    def before_access(self) -> None:
        """Note that a rule is about to read or write the parameters.

        A read also begins a round, because it may return a view through which the rule writes.

        Raises:
            UsageError: The optimizer's steps have undone most rounds so far.
        """
        if self._rules_are_running and not self._is_in_round:
            self._is_in_round = True
            self._check_last_round()
            self._round_exit.enter_context(self.moving_copies())
            self._round_exit.enter_context(self._sampling_round())

    def after_step(self) -> None:
        """Count an optimizer step. Call this before the sync rules run for that step."""
        self._steps += 1
        if self._round is not None and self._round.next_step_K is None:
            self._round.next_step_K = _sample(self._round.parameters)

    def _end_round(self) -> None:
        if self._is_in_round:
            self._is_in_round = False
            self._round_exit.close()

    @contextmanager
    def _sampling_round(self) -> Iterator[None]:
        steps = self._steps
        self._steps = 0
        # After a round of a single step, an ordinary step looks like one from a stale copy.
        is_checked = steps > 1 and self._checked_rounds < _MAX_CHECKED_ROUNDS
        parameters = self._choose_parameters() if is_checked else []
        before_K = _sample(parameters) if parameters else None
        yield
        if before_K is not None:
            self._round = _SampledRound(parameters, steps, before_K, _sample(parameters))

    def _list_custom_optimizers(self) -> list[Any]:
        return [optimizer for optimizer in self._optimizers if not is_torch_optimizer(optimizer)]

    def _choose_parameters(self) -> list[Tensor]:
        """Return a few of the parameters that custom optimizers update, matrices if possible."""
        groups = (group for o in self._list_custom_optimizers() for group in o.param_groups)
        updated = {p for group in groups for p in group["params"]}
        candidates = [p for p in self._parameters if p in updated and not p.is_complex()]
        candidates = [p for p in candidates if p.ndim > 1] or candidates
        stride = len(candidates) // _SAMPLED_PARAMETERS + 1
        return candidates[::stride]

    def _check_last_round(self) -> None:
        last = self._round
        self._round = None
        if last is None or last.next_step_K is None:
            return
        written_K = last.after_K - last.before_K
        if written_K.count_nonzero() < _MIN_MOVED_ELEMENTS:
            return
        # The share of the round's change that is left after the next step.
        left = float((last.next_step_K - last.before_K).norm() / written_K.norm())
        self._checked_rounds += 1
        ordinarily_left = 1.0 - 1.0 / last.steps
        if left < _SURVIVING_SHARE * ordinarily_left:
            self._undone_rounds += 1
        if self._undone_rounds >= max(_MIN_UNDONE_ROUNDS, self._checked_rounds / 2):
            names = ", ".join(type(o).__name__ for o in self._list_custom_optimizers())
            raise UsageError(
                f"the next step of {names} has undone {self._undone_rounds} of "
                f"{self._checked_rounds} synchronization rounds, so the replicas drift apart. It "
                "seems to overwrite the parameters from master weights that hpctrain cannot find. "
                "Keep these in optimizer.state[parameter], each with its parameter's shape, or "
                "train float32 parameters under autocast with an optimizer that keeps no copy"
            )


def _sample(parameters: list[Tensor]) -> Tensor:
    """Return a float32 copy of evenly spaced elements of this rank's parameters."""
    vectors = [local_shard(parameter).reshape(-1) for parameter in parameters]
    return torch.cat([v[:: len(v) // _SAMPLED_ELEMENTS + 1] for v in vectors]).float()
