"""Delayed exchange: the sum of a step's gradients is applied `delay` steps later.

    at step t:  agree that every grad_r(w_t) is finite, and so their sum
                begin the sum over ranks of grad_r(w_t)
                grad <- the sum over ranks of grad_r(w_{t - d})

The sum has d = `delay` steps to arrive, so nobody waits for the network as long as it takes no
longer than they do. The first d steps only begin sums and leave the parameters alone; the sums of
the last d steps are never applied. A delay makes large step sizes diverge: [lr] kind = "stich"
lowers them by the rule for it. Memory: d copies of the gradient. The agreement is 8 bytes that each
step waits for: what is under way, and in a checkpoint, can always be applied.

Source: delayed gradients with bounded delay are those of Stich, Mohtashami, Jaggi 2021, arXiv
2103.02351, algorithm 2, here with a constant delay on all ranks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import ConfigError
from hpctrain.exchange.base import Exchange
from hpctrain.models.flat import FlatModel, all_finite
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator, Handle
from hpctrain.transport.pinned_memory import host_buffer


class DelayedExchange(Exchange):
    """Runs the delayed exchange.

    Args:
        flat: The model; its flat gradient is replaced by an earlier step's sum.
        comm: The ranks that take part, for this object alone.
        delay: Steps.
    """

    current = -1

    def __init__(self, flat: FlatModel, comm: Communicator, delay: int) -> None:
        self._flat, self._comm, self._delay = flat, comm, delay
        self._under_way: deque[tuple[Tensor, Handle | None]] = deque()
        self._unreached: deque[Sequence[int]] = deque()
        """Of each sum under way, the parameters that no loss had reached."""
        self._spare: list[Tensor] = []
        self._arrives = False
        """Whether there is a sum to apply in this step."""
        self.algorithm = f"{comm.algorithm}, applied {delay} step(s) later"
        self.bucket_names = ["gradient"]

    def finish(self) -> bool:
        """Collective. Agree on this step's gradients; wait for the sum of `delay` steps ago.

        Returns:
            Whether the sum of this step's gradients will be finite.
        """
        self._flat.adopt_gradients()
        self._arrives = len(self._under_way) == self._delay
        self.current = 0
        largest = np.array([_largest(self._flat.grads_P)])
        self._comm.allreduce(largest)
        finite = bool(largest[0] < torch.finfo(self._flat.grads_P.dtype).max)
        if finite and self._arrives:
            _, handle = self._under_way[0]
            if handle is not None:
                handle.wait()
        self.current = -1
        return finite

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Collective. Begin this step's sum; the flat gradient becomes the one that has arrived.

        Without `keep` the flat gradient stays, and so does what is under way.

        Returns:
            What no loss had reached when the gradient that has arrived was taken; all parameters
            in the first steps, in which none arrives.
        """
        if not keep:
            return ()
        grads_P = self._flat.grads_P
        arrived = self._under_way.popleft()[0] if self._arrives else None
        if not self._spare:
            self._spare.append(host_buffer(grads_P.shape, grads_P.dtype, grads_P.device))
        sum_P = self._spare.pop()
        sum_P.copy_(grads_P)
        self._under_way.append((sum_P, self._comm.iallreduce(sum_P.numpy())))
        self._unreached.append(unreached)
        if arrived is None:
            return range(len(self._flat.parameters))
        grads_P.copy_(arrived)
        self._spare.append(arrived)
        return self._unreached.popleft()

    def close(self) -> None:
        """Collective. Wait for what is under way."""
        self._complete()

    def state(self) -> State:
        """The sums under way, oldest first, equal on all ranks. Collective: waits for them."""
        self._complete()
        sums = {f"sum.{i}": Placed(grads_P) for i, (grads_P, _) in enumerate(self._under_way)}
        for index, unreached in enumerate(self._unreached):
            if unreached:
                left_out = torch.zeros(len(self._flat.parameters), device="cpu")
                left_out[list(unreached)] = 1.0
                sums[f"unreached.{index}"] = Placed(left_out)
        return State(sums, {"delay": self._delay})

    def load_state(self, state: State) -> None:
        """Take the sums back. Local.

        Raises:
            ConfigError: they are of another delay.
        """
        if state.counters.get("delay") != self._delay:
            raise ConfigError(
                f"the checkpoint has gradients under way for exchange.delay = "
                f"{state.counters.get('delay')}; this run has {self._delay}. Resume with the "
                "[exchange] table the run was started with"
            )
        self._under_way.clear()
        self._unreached.clear()
        for index in range(sum(name.startswith("sum.") for name in state.tensors)):
            left_out = state.tensors.get(f"unreached.{index}")
            self._unreached.append(
                [] if left_out is None else torch.nonzero(left_out.tensor == 1.0).flatten().tolist()
            )
            sum_P = state.tensors[f"sum.{index}"].tensor.clone()
            if not all_finite(sum_P):  # hpctrain 0.1 saved such sums; they can never be applied
                sum_P.zero_()
            self._under_way.append((sum_P, None))

    def _complete(self) -> None:
        for _, handle in self._under_way:
            if handle is not None:
                handle.wait()


def _largest(values: Tensor) -> float:
    """The largest magnitude; inf or NaN where there is one. Local."""
    if not values.numel():
        return 0.0
    low, high = torch.aminmax(values)
    return float(torch.maximum(-low, high))
