"""Replay a recorded script in a single process, on one rank's data or on that of all ranks.

Each update starts from the ranks' recorded parameters, samples and RNG state. One difference
therefore does not cause the next, and any mismatch comes from what this process does differently.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.data.loading.nested_batch import concat_batches, iter_leaves, map_tensors
from hpctrain.verify import trace_recorder
from hpctrain.verify.tensor_fingerprint import GLOBAL_RNG_STATE
from hpctrain.verify.trace_recorder import ScriptRecorder, UnsupportedScriptError
from hpctrain.verify.training_trace import TrainingTrace, user_code_location

BatchesByEpoch = dict[str, list[tuple[int, Any]]]
"""Maps an epoch's key to its recorded batches, each with the number of updates before it."""


class SingleProcessReplayer(ScriptRecorder):
    """Reruns a script in one process with the batches and weights recorded in a distributed run.

    It records what that process computes, as the reference for the ranks. Recorded gradients are
    substituted too, so that clipping and the optimizer are checked on their own.

    Args:
        parts: The traces of the ranks whose samples are concatenated into one batch.
        read: Loads their batches. It is called lazily, since unpickling may need classes that
            exist only once the script runs.
        first: The trace of rank 0, which holds the full parameters and gradients.
        perturb: If True, change the last bit of the parameters, so that the gradients show the
            size of rounding errors.
        end: Called after the last update; does not return.
    """

    def __init__(
        self,
        parts: Sequence[TrainingTrace],
        read: Callable[[], list[BatchesByEpoch]],
        first: TrainingTrace,
        *,
        perturb: bool = False,
        end: Callable[[], None],
    ) -> None:
        # The recording decides where epochs and training end, so both limits are unused.
        super().__init__(steps=0, epoch=0, keep_values=False, end=end)
        self._rank_traces = parts
        self._load_batches = read
        self._first_rank = first
        self._perturb = perturb
        self._recorded_batches: list[BatchesByEpoch] | None = None
        self._seed_call_index: dict[str, int] = {}
        self._n_clips = 0
        self._n_forwards = 0
        self._script_settings: list[dict[str, Any]] = []
        """The script's own parameter group settings, while rank 0's replace them for an update."""

    def on_loader_len(self, get_length: Callable[[], int]) -> int:
        """Return the `len(loader)` that the distributed run got at the same line of the script.

        If none was recorded, the loader's real length is returned.
        """
        recorded = self._rank_traces[0].loader_lengths
        line = user_code_location()
        return recorded[line].pop(0) if recorded.get(line) else get_length()

    def _should_end_epoch(self, iterator: Any, epoch: Any) -> bool:
        recorded = self._rank_traces[0].batch_rng_states.get(iterator.key) if epoch.trains else None
        n_batches = trace_recorder.MAX_EVAL_BATCHES if recorded is None else len(recorded)
        return bool(iterator.n_drawn >= n_batches)

    def on_next_batch(self, iterator: Any, read: Callable[[], Any]) -> Any:
        """Replace a data loader's next batch with the distributed run's batches, concatenated."""
        epoch = self._get_or_create_epoch_record(iterator)
        recorded = self._rank_traces[0].batch_rng_states.get(iterator.key)
        if not epoch.trains or recorded is None:
            return read()
        number = iterator.__dict__.setdefault("n_replayed", 0)
        try:
            read()  # advance the real loader too, so that its counters stay right
        except StopIteration:
            if number >= len(recorded):
                raise
        iterator.n_replayed += 1
        if self._recorded_batches is None:
            self._recorded_batches = self._load_batches()
        entries = [of_rank[iterator.key][number] for of_rank in self._recorded_batches]
        batch = _concatenate_batches([part for _, part in entries])
        _, rng_state = recorded[number]
        GLOBAL_RNG_STATE.load_state(rng_state)
        self._current_epoch = epoch
        return batch

    def on_rng_seed(self, function: str, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return the arguments that the distributed run gave to the same RNG seeding call.

        The single process then draws the same random numbers as the recorded rank.
        """
        recorded = self._rank_traces[0].seeds.get(function, [])
        number = self._seed_call_index.get(function, -1) + 1
        self._seed_call_index[function] = number
        return tuple(recorded[number]) if number < len(recorded) else args

    @torch.no_grad()
    def before_forward(self, module: nn.Module, args: Any, kwargs: Any) -> tuple[Any, Any]:
        """Before a forward pass, substitute the distributed run's model inputs and RNG state.

        At a model's first call, its recorded initial weights are loaded too.
        """
        if not any(module is model for model in self._models):
            recorded = self._first_rank.initial_weights
            model_index = len(self._models)
            initial = recorded[model_index] if model_index < len(recorded) else {}
            tensors = dict(module.named_parameters()) | dict(module.named_buffers())
            for name, tensor in tensors.items():
                if name in initial:
                    self._load_recorded_weight(tensor, initial[name])
        now = len(self.trace.steps)
        self._n_forwards += 1
        by_rank = [[p for p in part.passes if p.step == now] for part in self._rank_traces]
        if self._n_forwards <= min(map(len, by_rank)):
            forwards = [p[self._n_forwards - 1] for p in by_rank]
            args, kwargs = self._substitute_inputs((args, kwargs), [p.inputs for p in forwards])
            GLOBAL_RNG_STATE.load_state(forwards[0].rng_state)
        return super().before_forward(module, args, kwargs)

    def _substitute_inputs(
        self, arguments: tuple[Any, Any], by_rank: Sequence[list[Tensor | None]]
    ) -> tuple[Any, Any]:
        """Return the model's arguments, with tensors replaced by those of the distributed run.

        A tensor that already holds the recorded data is kept.
        """
        tensors = [t for t in iter_leaves(arguments) if isinstance(t, Tensor)]
        if any(len(inputs) != len(tensors) for inputs in by_rank):
            reason = "its model inputs differ between one process and several ranks"
            raise UnsupportedScriptError(reason)
        replacements = dict[int, Tensor]()
        for tensor, *recorded in zip(tensors, *by_rank, strict=True):
            if any(t is None for t in recorded) or _equals_all_tensors(tensor, recorded):
                continue
            if len(recorded) > 1 and _is_permutation_of(tensor, recorded):
                continue
            expected = _concatenate_batches(recorded)
            self.trace.n_replaced_inputs += 1
            if tensor.shape == expected.shape:
                tensor.data.copy_(expected)
            else:
                replacements[id(tensor)] = expected.to(tensor.device)
        if not replacements:
            return arguments
        substituted: tuple[Any, Any] = map_tensors(arguments, lambda t: replacements.get(id(t), t))
        return substituted

    @torch.no_grad()
    def on_clip_gradients(self, parameters: list[Tensor], threshold: float, clip: Any) -> Any:
        """Load rank 0's gradients from the distributed run, then run the script's clipping call.

        Both runs thus clip the same gradients, and their results can be compared.
        """
        number = self._n_clips
        self._n_clips += 1

        def clip_recorded() -> Any:
            recorded = self._first_rank.gradients_before_clip
            if number < len(recorded):
                self._load_recorded_gradients(parameters, recorded[number])
            return clip()

        return super().on_clip_gradients(parameters, threshold, clip_recorded)

    @torch.no_grad()
    def _record_pre_step_state(self, optimizer: Optimizer) -> None:
        if self._optimizer_stack:
            self._optimizer_stack.append(optimizer)
            return
        super()._record_pre_step_state(optimizer)
        update = self._first_rank.updates[len(self.trace.steps)]
        groups = optimizer.param_groups
        parameters = optimizer_params(optimizer)
        if len(update.gradients) != len(parameters) or len(update.settings) != len(groups):
            reason = "its optimizers hold different parameters in one process than on several ranks"
            raise UnsupportedScriptError(reason)
        self._load_recorded_gradients(parameters, update.gradients)
        self._script_settings = [trace_recorder.param_group_settings(group) for group in groups]
        for group, settings in zip(groups, update.settings, strict=True):
            group.update(settings)

    @torch.no_grad()
    def after_optimizer_step(self, optimizer: Optimizer, *_: Any) -> None:
        super().after_optimizer_step(optimizer)
        if self._optimizer_stack:
            return
        for group, settings in zip(optimizer.param_groups, self._script_settings, strict=True):
            group.update(settings)
        update = self._first_rank.updates[len(self.trace.steps) - 1]
        self._n_forwards = 0
        parameters = optimizer_params(optimizer)
        for parameter, value in zip(parameters, update.after, strict=True):
            self._load_recorded_weight(parameter, value)

    def _steps_left_to_record(self) -> int:
        return len(self._first_rank.updates) - len(self.trace.steps)

    def _load_recorded_weight(self, tensor: Tensor, value: Tensor) -> None:
        """Overwrite a parameter or buffer with its value from the distributed run.

        If rounding errors are being measured, the last bit of each element is changed.
        """
        if self._perturb and tensor.is_floating_point():
            indices = torch.arange(value.numel(), device=value.device).view(value.shape)
            alternating_signs = indices % 2 * 2 - 1
            value = value * (1 + torch.finfo(value.dtype).eps * alternating_signs)
        _copy_bypassing_autograd(tensor, value)

    @staticmethod
    def _load_recorded_gradients(
        parameters: Sequence[Tensor], gradients: list[Tensor | None]
    ) -> None:
        for parameter, gradient in zip(parameters, gradients, strict=True):
            if gradient is None:
                parameter.grad = None
                continue
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            _copy_bypassing_autograd(parameter.grad, gradient)


def _copy_bypassing_autograd(tensor: Tensor, value: Tensor) -> None:
    """Copy a value into a tensor without bumping its version, since a graph may hold it."""
    local: Tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    local.data.copy_(value)


def _equals_all_tensors(tensor: Tensor, others: Sequence[Tensor]) -> bool:
    return all(t.shape == tensor.shape and torch.equal(t.to(tensor.device), tensor) for t in others)


def _is_permutation_of(tensor: Tensor, others: Sequence[Tensor]) -> bool:
    """Return True if a tensor has exactly the elements of the others, in any order."""
    if tensor.numel() != sum(other.numel() for other in others):
        return False
    combined = torch.cat([other.flatten() for other in others]).to(tensor.device)
    return torch.equal(tensor.detach().flatten().sort().values, combined.sort().values)


def merge_as_micro_batches(ranks: Sequence[TrainingTrace]) -> TrainingTrace:
    """Merge the ranks' recordings as if one process had taken their batches as micro-batches.

    This is for a script that accumulates N times as many batches when it runs as one process.
    """
    trace = copy.copy(ranks[0])
    trace.passes = sorted((p for rank in ranks for p in rank.passes), key=lambda p: p.step)
    trace.batch_rng_states = merge_batches_in_step_order([rank.batch_rng_states for rank in ranks])
    return trace


def merge_batches_in_step_order(ranks: Sequence[BatchesByEpoch]) -> BatchesByEpoch:
    """Merge the batches recorded on all ranks into one list per epoch, by step and then by rank."""
    return {
        key: sorted((pair for rank in ranks for pair in rank.get(key, ())), key=lambda p: p[0])
        for key in ranks[0]
    }


def _concatenate_batches(parts: Sequence[Any]) -> Any:
    try:
        return concat_batches(parts)
    except ValueError as error:
        raise UnsupportedScriptError(str(error)) from None
