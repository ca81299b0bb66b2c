"""Restores the epoch that a script passes to `set_epoch` of a sampler or a dataset.

An endless generator counts epochs itself, and that count restarts in a resumed script.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class SamplerEpochTracker:
    """Restores the value last passed to `set_epoch` of a sampler or dataset after a resume.

    If the script's own epoch counter has restarted, later values are corrected too.

    Args:
        loader: The `DataLoader` as the script created it.
        warn: Called with a warning's category and a text about the loader.
    """

    def __init__(self, loader: Any, warn: Callable[[str, str], None]) -> None:
        batches = loader.batch_sampler
        sampler = getattr(batches, "sampler", loader.sampler)
        candidates = {"sampler": sampler, "batch_sampler": batches, "dataset": loader.dataset}
        self._owners = {name: obj for name, obj in candidates.items() if hasattr(obj, "set_epoch")}
        self._warn = warn
        self._initial = self._read_epoch_attributes()
        self.current_epochs: dict[str, int] = {}
        """The epoch of the current pass, for each object that has `set_epoch`."""
        self._script_epochs: dict[str, int] = {}
        """The script's own epoch count, for objects where it lags behind the true epoch."""

    def restore_saved_epochs(self, saved: dict[str, int]) -> None:
        """Call `set_epoch` with the values from a checkpoint, before the script sets its own."""
        self.current_epochs = saved
        for name, epoch in self._read_epoch_attributes().items():
            if name in saved and saved[name] != epoch:
                self._owners[name].set_epoch(saved[name])

    def on_epoch_start(self, *, endless: bool) -> None:
        """Record the values that the script passed to `set_epoch` for the epoch that now starts.

        If the script's own epoch counter restarted at the resume, the true epoch is set instead.

        Args:
            endless: Whether an endless iterator begins this pass after the previous one.
        """
        epochs = self._read_epoch_attributes()
        for name, counted in list(self._script_epochs.items()):
            if endless and epochs.get(name) == counted + 1:
                self._script_epochs[name] += 1
                epochs[name] = self.current_epochs[name] + 1
                self._owners[name].set_epoch(epochs[name])
            else:  # the script derives the epoch from something that was restored
                del self._script_epochs[name]
        self.current_epochs = epochs

    def resume_interrupted_epoch(self, *, endless: bool) -> None:
        """Call `set_epoch` with the checkpoint's values, so the resumed epoch keeps its order."""
        epochs = self._read_epoch_attributes()
        restored = {name: epoch for name, epoch in self.current_epochs.items() if name in epochs}
        self.current_epochs = epochs | restored
        for name, saved in self.current_epochs.items():
            # An equal value may be the restored one, which the script has not touched yet.
            counted = self._initial.get(name, saved) if epochs[name] == saved else epochs[name]
            if endless and counted < saved:
                self._script_epochs[name] = counted
            elif not endless and epochs[name] != saved:
                self._warn(
                    "data",
                    f"was stopped in a pass with {name}.set_epoch({saved}), and the resumed script "
                    f"has set {epochs[name]}. This pass continues with {saved}, and later passes "
                    "use what the script sets. Give set_epoch the number from track.epochs(n)",
                )
            if epochs[name] != saved:
                self._owners[name].set_epoch(saved)

    def _read_epoch_attributes(self) -> dict[str, int]:
        """Return the `epoch` or `_epoch` attribute of each object that has `set_epoch`."""
        owners = self._owners.items()
        epochs = {name: getattr(o, "epoch", getattr(o, "_epoch", None)) for name, o in owners}
        return {name: epoch for name, epoch in epochs.items() if isinstance(epoch, int)}
