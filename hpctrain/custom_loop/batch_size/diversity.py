"""Measures a script's gradient diversity, independently of how its gradients are averaged.

A sketch is a short random projection of a gradient, computed with seeded random signs. The gradient
noise is estimated from the differences between the sketches of groups of samples.

On a measured update, a hook on each parameter adds the gradient of every backward pass to a sketch,
before it is accumulated, averaged, compressed or clipped. So the measurement needs no copy of the
gradient, and leaves DDP's communication hook free. Each rank is one group of samples.

On a single rank the groups are the backward passes of an update. Without accumulation they are two
consecutive updates, and the change of the parameters between them counts as noise.

Source: the tensor hooks and the consecutive updates follow AdaptDL (Qiao et al. 2021, "Pollux").
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence, Set
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage, UpdateHooks
from hpctrain.noise import optimizer_metric
from hpctrain.noise.gradient_sketches import SKETCH_SIZE, GradientRandomProjection
from hpctrain.noise.noise_history import NoiseHistory
from hpctrain.noise.noise_scale_estimate import GroupSums
from hpctrain.params.dtensor import fsdp2_modules, is_dtensor
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator

_INTERVAL_WITH_REPLICAS = 8
"""Fewest updates between two sketches if there are replicas, which must not wait for each other."""
_FIRST_INTERVAL_ON_GPU = 8
"""The interval until the cost is known. A sketch's many small kernels add a tenth to a step."""


class _OptimizerSketch:
    """The sketch of the gradients that one optimizer gets in an update. Local."""

    def __init__(self) -> None:
        self.sketch = GradientRandomProjection(0)
        self.restart(0)

    def restart(self, seed: int) -> None:
        """Clear the sketch, and draw its random signs from `seed`."""
        self.sketch.restart(seed)
        self.seen: set[Tensor] = set()
        """The parameters that the latest backward pass has reached."""
        self.passes: list[Tensor] = []
        """On a single rank, the sketches of the earlier backward passes."""
        self.is_applied = False
        """True once the optimizer has stepped. Later gradients are not part of its update."""

    def copy_passes_to_host(self) -> np.ndarray:
        """Return the sketches of all K backward passes as a (K, m) array. Waits for a GPU."""
        earlier = [sums_M.cpu().numpy() for sums_M in self.passes]
        return np.array([*earlier, self.sketch.to_numpy()])


class LoopDiversityMonitor(NoiseHistory):
    """Estimates the gradient diversity from a script's backward passes. Collective to create.

    Args:
        comm: All ranks.
        hooks: The model's optimizer hooks. The gradients of `hooks.given` are measured.
        follows_steps: True if `end_update` follows the optimizers' steps. Only the gradients that
            each has applied are then measured.
        scaled: Measure in the optimizer's metric instead of the Euclidean one.
        throttled: Measure less often if that takes over 1 % of the time.
        has_replicas: True if ranks do not wait for each other at every update.
        on_discard: Called when the loop turns out to have dropped the gradients measured so far.
        scheduled: Measure at the steps of `scheduled_interval`, whatever time that takes.
    """

    def __init__(
        self,
        comm: Communicator,
        hooks: UpdateHooks,
        *,
        follows_steps: bool,
        scaled: bool,
        throttled: bool,
        has_replicas: bool,
        on_discard: Callable[[], None],
        scheduled: bool = False,
    ) -> None:
        super().__init__("sketch", comm, throttled=throttled, scaled=scaled, scheduled=scheduled)
        model = hooks.model
        self._optimizers = hooks.given
        self._gradients = hooks.gradients
        self._on_discard = on_discard
        self._min_interval = _INTERVAL_WITH_REPLICAS if has_replicas else 1
        if follows_steps and throttled and any(p.is_cuda for p in model.parameters()):
            self._throttle.interval = _FIRST_INTERVAL_ON_GPU // self._min_interval
        self._seed: int | None = None
        """The seed of the running update's sketch; None if that update is not measured."""
        self._hooks: list[torch.utils.hooks.RemovableHandle] = []
        self._first_of_pair: tuple[int, np.ndarray] | None = None
        """On a single rank, the seed and the sketch of an update that awaits the next one."""
        self._measuring_s = 0.0
        self._add_eagerly = torch.compiler.disable(self._add_gradient)
        self._unsharded: dict[int, nn.Parameter] = {}
        """FSDP2's full parameters, which get the local gradients, by their place in the sketch."""
        units = set(fsdp2_modules(model))
        names = sorted(name for name, _ in model.named_parameters()) if units else []
        self._place_of = {name: place for place, name in enumerate(names)}
        find = torch.compiler.disable(self._find_unsharded_parameters)
        self._fsdp_hooks = [
            unit.register_forward_pre_hook(partial(find, prefix))
            for prefix, unit in model.named_modules()
            if unit in units
        ]
        self._is_sharded = bool(self._fsdp_hooks)

        self._by_optimizer: dict[object, _OptimizerSketch] = {}
        # FSDP2's full parameters belong to no optimizer, so they share one sketch.
        if follows_steps and not self._is_sharded:
            self._by_optimizer = {optimizer: _OptimizerSketch() for optimizer in hooks.given}
        self._parts = list(self._by_optimizer.values()) or [_OptimizerSketch()]
        self._unsubscribe = hooks.subscribe(
            Stage.RECORDS,
            {Event.GRADIENTS_DISCARDED: self._drop_gradients, Event.BEFORE_UPDATE: self._on_update},
        )

    @property
    def elapsed_s(self) -> float:
        """Total seconds that this rank has spent measuring."""
        return self._measuring_s + self._estimating_s

    def collect_metrics(self) -> dict[str, float | None]:
        """Return the gradient noise metrics for metrics.jsonl. Local."""
        metrics = super().collect_metrics()
        if metrics:  # there are none before the first estimate
            metrics["measure_every"] = self._interval
        return metrics

    def begin_update(self, update: int) -> None:
        """Start measuring the update with this number, from 0, if it is due. Local."""
        began = time.perf_counter()
        self._remove_gradient_hooks()
        if self.comm.size > 1:
            number = update
        else:
            # Consecutive updates may be compared, so each pair shares the seed of its sketches.
            number = update // 2
        self._follow_schedule(number, self._min_interval)
        too_early = self._scaled and update < optimizer_metric.WARMUP_STEPS
        self._seed = None
        if number % self._interval == 0 and not too_early:
            self._seed = number
            for part in self._parts:
                part.restart(number)
            self._install_gradient_hooks()
        self._measuring_s += time.perf_counter() - began

    def end_update(self, samples: float, loss_scale: Callable[[], float]) -> None:
        """Add the update's gradients to the estimate, if they were measured. Collective.

        Args:
            samples: The number of this rank's samples in the update.
            loss_scale: Returns the factor by which the measured gradients exceed their mean.
        """
        # FSDP2 reuses its full parameters, so they need to be found only once.
        while self._fsdp_hooks and len(self._unsharded) == len(self._place_of):
            self._fsdp_hooks.pop().remove()
        assert self._reducer is not None
        self._reducer.send_copied_sketch()  # a GPU's sketch of the previous update
        if self._seed is None:
            return
        scale = loss_scale()  # not timed: a GradScaler waits for the GPU
        self._add_last_sketch()  # not timed: it may wait for a slower rank
        began = time.perf_counter()
        parts = self._parts
        if self._by_optimizer:
            parts = [part for part in parts if part.is_applied]
        parts = [part for part in parts if part.sketch.sums_M is not None]
        if not parts:
            # A rank without a gradient does not count as a group of samples.
            samples = 0.0
        if self.comm.size > 1:
            total = self._sum_sketches(parts)
            self._reducer.start_allreduce(total, samples / scale, samples)
        elif samples:
            self._compare_on_one_rank(parts, samples, scale)
        self._measuring_s += time.perf_counter() - began

    def state(self) -> State:
        """Return the measurements so far, for a checkpoint. Collective."""
        self.finish_pending()
        state = super().state()
        seed, sketch_M = self._first_of_pair or (None, np.zeros(SKETCH_SIZE))
        state.tensors["first_of_pair"] = Placed(torch.from_numpy(sketch_M))
        state.counters["first_of_pair"] = seed
        return state

    def load_state(self, state: State) -> None:
        """Restore the measurements from a checkpoint. Local."""
        super().load_state(state)
        seed = state.counters["first_of_pair"]
        sketch_M = state.tensors["first_of_pair"].tensor
        self._first_of_pair = None
        if seed is not None and self._has_metric_of(state):
            self._first_of_pair = (int(seed), sketch_M.numpy().copy())

    def close(self) -> None:
        """Remove all hooks. Local."""
        self._unsubscribe()
        self._hooks += self._fsdp_hooks
        self._remove_gradient_hooks()

    @property
    def _interval(self) -> int:
        return self._throttle.interval * self._min_interval

    def _sum_sketches(self, parts: Sequence[_OptimizerSketch]) -> GradientRandomProjection:
        """Add all optimizers' sketches to the first one, and return that sum."""
        if not parts:
            return self._parts[0].sketch  # not read, because a rank without samples sends zeros
        total = parts[0].sketch
        for part in parts[1:]:
            assert total.sums_M is not None
            assert part.sketch.sums_M is not None
            total.sums_M += part.sketch.sums_M
        return total

    def _install_gradient_hooks(self) -> None:
        if self._is_sharded:
            for place, parameter in self._unsharded.items():
                self._hook_parameter(place, parameter, None, None)
            return
        groups = [(o, group) for o in self._optimizers for group in o.param_groups]
        measured = [(p, optimizer, group) for optimizer, group in groups for p in group["params"]]
        for place, arguments in enumerate(measured):
            self._hook_parameter(place, *arguments)

    def _hook_parameter(self, place: int, parameter: Tensor, optimizer: Any, group: Any) -> None:
        if parameter.requires_grad:
            hook = partial(self._add_eagerly, place, parameter, optimizer, group)
            self._hooks.append(parameter.register_hook(hook))

    def _remove_gradient_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _find_unsharded_parameters(self, prefix: str, unit: nn.Module, _: object) -> None:
        """Note the parameters that FSDP2 has just put in place of shards (a forward pre-hook)."""
        for name, parameter in unit.named_parameters(prefix):
            place = self._place_of.get(name)
            if place is None or place in self._unsharded or is_dtensor(parameter):
                continue
            self._unsharded[place] = parameter
            if self._seed is not None:  # a resumed job must measure its first update too
                self._hook_parameter(place, parameter, None, None)

    def _add_gradient(
        self,
        position: int,
        parameter: nn.Parameter,
        optimizer: Any,
        group: Any,
        grad: Tensor | None,
    ) -> None:
        """Add one parameter's gradient of one backward pass to the sketch (a tensor hook)."""
        if grad is None:  # DDP's search for unused parameters passes such gradients
            return
        self._gradients.on_gradient(None if self._is_sharded else parameter)
        part = self._by_optimizer.get(optimizer, self._parts[0])
        if part.is_applied:
            return
        began = time.perf_counter()
        # A second gradient for the same parameter means that a new backward pass has begun.
        if parameter in part.seen:
            self._begin_pass(part)
        part.seen.add(parameter)

        grad = grad.detach()
        if grad.is_sparse:
            grad = grad.to_dense()
        if grad.is_complex():
            grad = torch.view_as_real(grad)
        if grad.element_size() < 4:  # half precision is too coarse for the sketch's long sums
            grad = grad.float()

        if not self._scaled:
            part.sketch.add_parameter_gradient(position, grad.reshape(-1))
        elif moment := _read_second_moment(optimizer.state.get(parameter, {}), group):
            scaled = grad / moment.compute_denominator(moment.compute_floor())
            part.sketch.add_parameter_gradient(position, scaled.reshape(-1))
        self._measuring_s += time.perf_counter() - began

    def _begin_pass(self, part: _OptimizerSketch) -> None:
        """Begin a further backward pass of this update."""
        assert self._seed is not None
        part.seen.clear()
        if self.comm.size == 1 and part.sketch.sums_M is not None:
            # On a single rank each pass is a group, and needs a sketch of its own.
            part.passes.append(part.sketch.sums_M)
            part.sketch.restart(self._seed)

    def _drop_gradients(self, parameters: Set[Tensor]) -> None:
        """Restart the sketches of the optimizers whose gradients the loop has discarded."""
        for part in self._parts:
            is_dropped = self._is_sharded or part.seen <= parameters
            # Gradients that a step has applied still count after `zero_grad`.
            if self._seed is not None and part.seen and is_dropped and not part.is_applied:
                part.restart(self._seed)
                self._on_discard()

    def _on_update(self, step: OptimizerStep) -> None:
        if part := self._by_optimizer.get(step.optimizer):
            part.is_applied = True

    def _compare_on_one_rank(
        self, parts: Sequence[_OptimizerSketch], samples: float, loss_scale: float
    ) -> None:
        """Add the differences between backward passes, or between two updates, to the estimate."""
        assert self._seed is not None
        began = time.perf_counter()
        by_part = [part.copy_passes_to_host() for part in parts]
        # The copy has waited for the GPU's training work, which is not measuring time.
        self._measuring_s -= time.perf_counter() - began

        pass_counts = {len(passes_KM) for passes_KM in by_part}
        if len(pass_counts) > 1:
            # The optimizers' passes cannot be matched, so the whole update is one group.
            by_part = [passes_KM.sum(0, keepdims=True) for passes_KM in by_part]
        passes = np.sum(by_part, axis=0)
        # The K passes add up to the scaled mean gradient, so multiplying a pass by K / loss_scale
        # gives the mean gradient of its own samples.
        means_KM = passes * (len(passes) / loss_scale)

        if len(passes) == 1:
            # A variance needs two groups, so this update is paired with its neighbor.
            previous = self._first_of_pair
            self._first_of_pair = (self._seed, means_KM[0])
            if previous is None:
                return
            previous_seed, previous_mean_M = previous
            if previous_seed != self._seed:  # sketches with different signs cannot be compared
                return
            means_KM = np.vstack([previous_mean_M, means_KM])
            samples = 2 * samples

        # With groups of equal size, sum_j b_j |g_j|² is B times the mean of the |g_j|².
        weighted_sq = samples * float(np.square(means_KM).sum(1).mean())
        mean_sq = float(np.square(means_KM.mean(0)).sum())
        self._add_to_noise_average(GroupSums(len(means_KM), samples, weighted_sq, mean_sq))


def _read_second_moment(state: Any, group: Any) -> optimizer_metric.SecondMoment | None:
    """Return a parameter's second moment from the state of Adam or Muon; None before its update."""
    if "momentum_buffer" in state and "exp_avg_sq" not in state:
        momentum_N = state["momentum_buffer"].reshape(-1).float()
        return optimizer_metric.second_moment_from_momentum(momentum_N, group["momentum"])
    return optimizer_metric.read_torch_second_moment(state, group)
