"""The way of samples to a GPU: as they are stored, beside what it computes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from hpctrain.data.nested_batch import Part


@dataclass(frozen=True)
class Sent:
    """A part of a batch that is on its way."""

    inputs: Part
    targets: Part
    copied: torch.cuda.Event

    def arrive(self) -> tuple[Part, Part]:
        """The tensors; what is queued from now on waits for them, and the host does not."""
        stream = torch.cuda.current_stream(self.inputs.device)
        stream.wait_event(self.copied)
        for tensor in (self.inputs, self.targets):
            tensor.record_stream(stream)  # their memory is the copying stream's
        return self.inputs, self.targets


class ToDevice:
    """Sends parts of batches on a stream of its own. Local; for any thread.

    Args:
        device: A GPU.
        expand: Makes inputs of what is stored, on the GPU.
    """

    def __init__(self, device: torch.device, expand: Callable[[Any], Part] | None) -> None:
        self._device, self._expand = device, expand
        self._stream = torch.cuda.Stream(device)

    def enter(self) -> None:
        """Make this thread one of the GPU's: it begins with GPU 0, and would open a context there.

        To pin memory is enough for that, and to leave a stream's block.
        """
        torch.cuda.set_device(self._device)

    def send(self, inputs: Part, targets: Part) -> Sent:
        """Begin to copy from pinned memory."""
        self.enter()
        with torch.cuda.stream(self._stream):
            inputs = inputs.to(self._device, non_blocking=True)
            if self._expand is not None:
                inputs = self._expand(inputs)
            targets = targets.to(self._device, non_blocking=True)
            copied = torch.cuda.Event()
            copied.record(self._stream)
        return Sent(inputs, targets, copied)
