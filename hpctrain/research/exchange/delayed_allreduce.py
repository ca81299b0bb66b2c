"""Delayed exchange: each step's all-reduced gradient is applied `delay` steps later.

    at step t:  check on all ranks that every grad_r(w_t), and so their sum, is finite
                start the all-reduce of grad_r(w_t)
                grad <- the sum over ranks of grad_r(w_{t - d})

The all-reduce has d = `delay` steps to complete, so no rank waits for the network unless it takes
longer than that. The first d steps only start all-reduces and leave the parameters unchanged; the
sums of the last d steps are never applied. A delay makes large learning rates diverge; [lr] kind =
"stich" lowers them accordingly. Memory: d copies of the gradient. The finiteness check is a
blocking all-reduce of 8 bytes, which guarantees that every in-flight or checkpointed gradient can
be applied.

Source: the delayed gradients with bounded delay of Stich, Mohtashami, Jaggi 2021, arXiv 2103.02351,
algorithm 2, here with the same constant delay on all ranks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import ConfigError
from hpctrain.exchange.base import Exchange
from hpctrain.params.flat import FlatModel, all_finite
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.pinned_memory import lasting_host_buffer


class DelayedAllreduceExchange(Exchange):
    """All-reduces each gradient in the background and applies it `delay` steps later.

    Args:
        flat: The model; its flat gradient is replaced by an earlier step's sum.
        comm: The participating ranks; no other object may use this communicator.
        delay: The delay in steps.
    """

    awaited_bucket_index = -1

    def __init__(self, flat: FlatModel, comm: Communicator, delay: int) -> None:
        self._flat = flat
        self._comm = comm
        self._delay = delay
        self._in_flight: deque[tuple[Tensor, AsyncOpHandle | None]] = deque()
        self._unused: deque[Sequence[int]] = deque()
        """Indices of the parameters that received no gradient, for each in-flight sum."""
        self._free_buffers: list[Tensor] = []
        self._sum_is_due = False
        """True if an earlier step's sum is applied in this step."""
        self.algorithm = f"{comm.algorithm}, applied {delay} step(s) later"
        self.bucket_names = ["gradient"]

    def finish(self) -> bool:
        """Check the new gradients for inf and NaN, and wait for an older all-reduce. Collective.

        That all-reduce was started `delay` steps ago, and its result is applied in this step.

        Returns:
            True if the sum of this step's gradients will be finite.
        """
        self._flat.adopt_gradients()
        self._sum_is_due = len(self._in_flight) == self._delay
        self.awaited_bucket_index = 0
        largest = np.array([_max_magnitude(self._flat.grads_P)])
        self._comm.allreduce(largest)  # the sum of the maxima bounds every element of the sum
        finite = bool(largest[0] < torch.finfo(self._flat.grads_P.dtype).max)
        if finite and self._sum_is_due:
            _, handle = self._in_flight[0]
            if handle is not None:
                handle.wait()
        self.awaited_bucket_index = -1
        return finite

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Start all-reducing this step's gradient, and replace it by an older sum. Collective.

        The optimizer thus gets the all-reduced gradient from `delay` steps ago.

        Without `keep`, the flat gradient and the in-flight sums are unchanged.

        Returns:
            Indices of the parameters that were unused when the delayed gradient was computed; all
            parameters in the first steps, in which no sum is due.
        """
        if not keep:
            return ()
        grads_P = self._flat.grads_P
        arrived = None
        if self._sum_is_due:
            arrived, _ = self._in_flight.popleft()
        if self._free_buffers:
            sum_P = self._free_buffers.pop()
        else:
            sum_P = lasting_host_buffer(grads_P.shape, grads_P.dtype, grads_P.device)
        sum_P.copy_(grads_P)
        self._in_flight.append((sum_P, self._comm.iallreduce(sum_P.numpy())))
        self._unused.append(unreached)
        if arrived is None:
            # No sum is due yet, so the optimizer must skip every parameter.
            return range(len(self._flat.parameters))
        grads_P.copy_(arrived)
        self._free_buffers.append(arrived)
        return self._unused.popleft()

    def close(self) -> None:
        """Wait for all in-flight all-reduces. Collective."""
        self._wait_for_all_allreduces()

    def inherit_sums(self, previous: Exchange) -> None:
        """Queue the sums of the exchange that this one replaces, in the new layout. Local."""
        assert isinstance(previous, DelayedAllreduceExchange)
        flat, old = self._flat, previous._flat
        for (old_P, _), unused in zip(previous._in_flight, previous._unused, strict=True):
            sums = dict(zip(old.parameters, old.views(old_P), strict=True))
            for position in unused:
                del sums[old.parameters[position]]
            sum_P = lasting_host_buffer(flat.grads_P.shape, flat.grads_P.dtype, flat.grads_P.device)
            for parameter, view in zip(flat.parameters, flat.views(sum_P), strict=True):
                view[...] = sums.get(parameter, 0)
            self._in_flight.append((sum_P, None))
            self._unused.append([i for i, p in enumerate(flat.parameters) if p not in sums])

    def state(self) -> State:
        """Return the all-reduced gradients that are not applied yet, for a checkpoint. Collective.

        Their all-reduces are completed first.

        They are ordered oldest first, and are identical on all ranks.
        """
        self._wait_for_all_allreduces()
        sums = {f"sum.{i}": Placed(grads_P) for i, (grads_P, _) in enumerate(self._in_flight)}
        for index, unreached in enumerate(self._unused):
            if unreached:
                unused_mask = torch.zeros(
                    len(self._flat.parameters), dtype=torch.float32, device="cpu"
                )
                unused_mask[list(unreached)] = 1.0
                sums[f"unreached.{index}"] = Placed(unused_mask)
        return State(sums, {"delay": self._delay})

    def load_state(self, state: State) -> None:
        """Restore the all-reduced gradients that were not yet applied at the checkpoint. Local.

        Raises:
            ConfigError: they were saved with another delay.
        """
        if state.counters.get("delay") != self._delay:
            raise ConfigError(
                f"the checkpoint has in-flight gradients for exchange.delay = "
                f"{state.counters.get('delay')}; this run has {self._delay}. Resume with the "
                "[exchange] table the run was started with"
            )
        self._in_flight.clear()
        self._unused.clear()
        sum_names = [name for name in state.tensors if name.startswith("sum.")]
        for index in range(len(sum_names)):
            mask = state.tensors.get(f"unreached.{index}")
            unused = [] if mask is None else torch.nonzero(mask.tensor == 1.0).flatten().tolist()
            self._unused.append(unused)
            sum_P = state.tensors[f"sum.{index}"].tensor.clone()
            if not all_finite(sum_P):  # hpctrain 0.1 saved such sums; they can never be applied
                sum_P.zero_()
            self._in_flight.append((sum_P, None))

    def _wait_for_all_allreduces(self) -> None:
        for _, handle in self._in_flight:
            if handle is not None:
                handle.wait()


def _max_magnitude(values: Tensor) -> float:
    """Return the largest absolute value, or inf or NaN if there is one. Local."""
    if not values.numel():
        return 0.0
    low, high = torch.aminmax(values)
    return float(torch.maximum(-low, high))
