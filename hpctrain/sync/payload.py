"""What a rule moves: the parameters, and what of a replica's other memory is to go with them.

    buffers  = "mix": running statistics of normalisation layers are reconciled as parameters are;
               "own": every replica keeps its own
    momentum = "mix": the optimiser's memory likewise; "keep": every replica keeps its own;
               "reset": it becomes zero whenever the parameters have been reconciled

"mix" travels, so it costs bytes. Integer buffers (counts of steps) stay what they are, and so do
those that hold inf when the vector is made: masks of attention do.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Protocol

import torch
from torch import Tensor

from hpctrain.errors import ConfigError
from hpctrain.models.flat import FlatModel
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.pinned_memory import host_buffer

if TYPE_CHECKING:
    from hpctrain.sync.config import BufferPolicy


class Held(Protocol):
    """Of a model that others hold in part: this rank's part, as copies."""

    def refresh(self) -> None:
        """Take over the model's parameters. Local."""
        ...

    def write_back(self) -> None:
        """Make these the model's parameters. Local."""
        ...


class TravellingVector:
    """One flat vector of all that travels: parameters first, then buffers, then momentum.

    On the CPU with nothing beside the parameters it is the parameters' own memory; otherwise a copy
    on the host that `pack` fills and `unpack` writes back.

    Args:
        flat: The model.
        momentum_vectors: The optimiser's memory that travels, by name, each (P,).
        replica: The ranks of this replica.
        buffers: The policy above.
        forget: Makes the optimiser begin afresh, which it does at meetings.
        held: What the parameters of `flat` are copies of, copied by `pack` and `unpack` alone; None
            where they are the model's own.
    """

    def __init__(
        self,
        flat: FlatModel,
        momentum_vectors: Mapping[str, Tensor],
        replica: Communicator,
        buffers: BufferPolicy = "mix",
        forget: Callable[[], None] | None = None,
        held: Held | None = None,
    ) -> None:
        self._replica, self._held = replica, held
        self.n_params = flat.n_params
        self._flat, self._momentum = flat, list(momentum_vectors.values())
        found = flat.buffers if buffers == "mix" else {}
        floating = {name: b for name, b in found.items() if b.is_floating_point()}
        self._mixed = {n: b.shape for n, b in floating.items() if bool(torch.isfinite(b).all())}
        """Buffers that travel."""
        self._forget = forget
        self.dtype = flat.params_P.dtype
        extra = self._extra()
        self.size = self.n_params + sum(part.numel() for part in extra)
        """Entries of the vector."""
        self._device = flat.params_P.device
        self._in_place = not extra and self._device.type == "cpu"
        self._host = torch.empty(0, dtype=self.dtype, device="cpu")

    def level(self) -> None:
        """Collective over the replica. Buffers become their mean over its ranks.

        Each rank has seen other samples, so these are not equal within a replica by themselves.
        """
        if self._replica.size > 1 and self._mixed:
            buffers = self._buffers()
            mean = torch.cat([buffer.flatten().double() for buffer in buffers]).cpu()
            self._replica.allreduce(mean.numpy())
            mean /= self._replica.size
            parts = mean.split([buffer.numel() for buffer in buffers])
            for buffer, part in zip(buffers, parts, strict=True):
                buffer.copy_(part.view_as(buffer))

    def pack(self) -> Tensor:
        """Collective over the replica. (N,) on the host, N = `size`, equal on its ranks.

        Overwrites what an earlier call returned.
        """
        if self._held:
            self._held.refresh()
        self.level()
        if self._in_place:
            return self._flat.params_P.detach()
        if not self._host.numel():
            self._host = host_buffer([self.size], self.dtype, self._device)
        at = 0
        for part in (self._flat.params_P, *self._extra()):
            self._host[at : at + part.numel()].copy_(part.flatten(), non_blocking=True)
            at += part.numel()
        if self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()
        return self._host

    def unpack(self, *, met: bool = True) -> None:
        """Write the packed vector, as it has been changed, back. Local.

        Args:
            met: Let the optimiser forget, if it does at meetings.
        """
        if not self._in_place:
            at = 0
            for part in (self._flat.params_P, *self._extra()):
                part.copy_(self._host[at : at + part.numel()].view(part.shape), non_blocking=True)
                at += part.numel()
        if self._held:
            self._held.write_back()
        if met and self._forget:
            self._forget()

    def _extra(self) -> list[Tensor]:
        """Local. What travels behind the parameters."""
        return [*self._buffers(), *self._momentum]

    def _buffers(self) -> list[Tensor]:
        """Local. The buffers that travel, as the module has them now.

        Raises:
            ConfigError: one has another shape than it had.
        """
        if not self._mixed:
            return []
        present = self._flat.buffers
        for name, shape in self._mixed.items():
            if name not in present or present[name].shape != shape:
                raise ConfigError(
                    f'the buffer "{name}" had the shape {tuple(shape)}, and has changed since. '
                    'Replicas can only mix what stays as it is: buffers = "own" in the rule'
                )
        return [present[name].detach() for name in self._mixed]
