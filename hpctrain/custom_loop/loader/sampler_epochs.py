"""Continues the epoch that a script passes to `set_epoch` of a sampler or a data set.

An endless generator counts its own epochs, and that count begins again in a resumed script.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class SamplerEpochs:
    """Gives a resumed pass its saved epoch, and shifts a count that has begun again. Local.

    Args:
        loader: The `DataLoader`, as the script made it.
        warn: Takes a category and what to say about the loader.
    """

    def __init__(self, loader: Any, warn: Callable[[str, str], None]) -> None:
        batches = loader.batch_sampler
        places = {
            "sampler": getattr(batches, "sampler", loader.sampler),
            "batch_sampler": batches,
            "dataset": loader.dataset,
        }
        self._holders = {name: one for name, one in places.items() if hasattr(one, "set_epoch")}
        self._warn = warn
        self._initial = self._read()
        self.current: dict[str, int] = {}
        """The epoch of the pass under way, by holder."""
        self._counted: dict[str, int] = {}
        """The script's own count, where it is behind the epoch."""

    def load(self, saved: dict[str, int]) -> None:
        """Restore the epochs of the interrupted pass, before the script sets its own."""
        self.current = saved
        for name, epoch in self._read().items():
            if saved.get(name, epoch) != epoch:
                self._holders[name].set_epoch(saved[name])

    def begin_pass(self, *, endless: bool) -> None:
        """Note the epochs of a new pass, and shift those of a script whose count is behind.

        Args:
            endless: Whether an endless iterator begins this pass after the previous one.
        """
        found = self._read()
        for name, counted in list(self._counted.items()):
            if endless and found.get(name) == counted + 1:
                self._counted[name] += 1
                found[name] = self.current[name] + 1
                self._holders[name].set_epoch(found[name])
            else:  # the script derives the epoch from something that was restored
                del self._counted[name]
        self.current = found

    def resume_pass(self, *, endless: bool) -> None:
        """Set the epochs in `current`, with which the interrupted pass began."""
        found = self._read()
        self.current = found | {name: at for name, at in self.current.items() if name in found}
        for name, saved in self.current.items():
            # An equal value may be the restored one, which the script has not touched yet.
            counted = self._initial.get(name, saved) if found[name] == saved else found[name]
            if endless and counted < saved:
                self._counted[name] = counted
            elif not endless and found[name] != saved:
                self._warn(
                    "data",
                    f"was stopped in a pass with {name}.set_epoch({saved}), and the resumed script "
                    f"has set {found[name]}. This pass continues with {saved}, and later passes "
                    "use what the script sets. Give set_epoch the number from track.epochs(n)",
                )
            if found[name] != saved:
                self._holders[name].set_epoch(saved)

    def _read(self) -> dict[str, int]:
        found = {
            name: getattr(one, "epoch", getattr(one, "_epoch", None))
            for name, one in self._holders.items()
        }
        return {name: epoch for name, epoch in found.items() if isinstance(epoch, int)}
