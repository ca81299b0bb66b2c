"""Lightning: `Trainer(callbacks=[Track()])`, and the rest of the script stays as it is.

What Lightning's own checkpoints hold is saved as in a loop of one's own: beside the training, with
the random numbers and the place in the data of each rank. Where a loop goes on, its counters are
those that Lightning restores, so that loggers, schedulers and validations go on as if nothing had
happened; only `on_train_epoch_start` comes once more where an epoch had not begun.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Collection
from typing import Any

from torch import Tensor

from hpctrain.callbacks.followed import Followed, library
from hpctrain.errors import UsageError
from hpctrain.transport.communicator import Communicator

Callback: Any = library("lightning", "lightning.pytorch", "pytorch_lightning").Callback


class Track(Callback):  # type: ignore[misc] # Lightning need not be installed
    """Saves, stops in time, goes on, and keeps a record; help(hpctrain.track) has its arguments."""

    def __init__(
        self,
        *,
        out: str | os.PathLike[str] | None = None,
        every: str | float = "10m",
        keep: int = 2,
        walltime: str | float | None = None,
        abort_s: str | float | None = None,
        ignore_warnings: Collection[str] | bool = False,
        comm: Communicator | None = None,
    ) -> None:
        self._options: dict[str, Any] = {
            "out": out,
            "every": every,
            "keep": keep,
            "walltime": walltime,
        }
        self._options |= {"abort_s": abort_s, "ignore_warnings": ignore_warnings}
        self._comm = comm
        self._run: Followed | None = None
        self._logged: dict[str, Tensor] = {}
        self._continued = False

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Collective. Claim the run folder, and take back what it holds."""
        if trainer.fast_dev_run:
            return
        _require_known(trainer)
        fetcher = trainer.fit_loop._data_fetcher
        loaders, schedules = fetcher.combined_loader.flattened, trainer.lr_scheduler_configs
        optimizer, *others = trainer.optimizers
        rest = _Rest(trainer)
        self._run = Followed(
            pl_module,
            optimizer,
            self._comm,
            lambda: _accumulates(trainer),
            lightning=rest,
            **{f"loader.{n}": loader for n, loader in enumerate(loaders)},
            **{f"schedule.{n}": config.scheduler for n, config in enumerate(schedules)},
            **{f"another.{n}": other for n, other in enumerate(others)},
            **self._options,
        )
        if fetcher.length is None:  # it is always ahead, to know which batch is the last one
            for loader in self._run.loaders:
                loader.ahead = getattr(fetcher, "prefetch_batches", 0)
        iter(fetcher)  # of the loaders as they are now
        self._logged = dict(trainer.callback_metrics)  # an earlier attempt has recorded these
        self._continued = rest.loaded
        if self._continued:  # `Track` has put the loaders where they were
            warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before")

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        """Local. Record what was logged at the end of the previous epoch."""
        self._record(trainer)

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Local. The loop is where it was; else the epoch would end without its schedules."""
        if self._continued:
            trainer.fit_loop.on_iteration_done()

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, *_: Any) -> None:
        """Local. Record the loss, and what was logged."""
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        if self._run and loss is not None:
            self._run.record({"loss": loss * trainer.accumulate_grad_batches})
        self._record(trainer)

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Local. Loaders that are shorter than others are in the middle of a pass."""
        for loader in self._run.loaders if self._run else ():
            loader.leave()

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        """Local. Record what was logged."""
        self._record(trainer)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Collective. The run is complete."""
        self._record(trainer)
        if self._run:
            self._run.end()
            self._run = None

    def _record(self, trainer: Any) -> None:
        before, self._logged = self._logged, dict(trainer.callback_metrics)
        if self._run:
            new = {n: value for n, value in self._logged.items() if value is not before.get(n)}
            self._run.record(new)


def _require_known(trainer: Any) -> None:
    """Refuse what could not go on as it was. Local.

    Raises:
        UsageError: says what to do.
    """
    if not trainer.strategy.lightning_restore_optimizer:
        raise UsageError(
            f"{type(trainer.strategy).__name__} saves in a way of its own; hpctrain's Track takes "
            'Trainer(strategy="ddp"), or a single device'
        )
    if trainer.reload_dataloaders_every_n_epochs:
        raise UsageError(
            "Trainer(reload_dataloaders_every_n_epochs=...) makes loaders that hpctrain's Track "
            "does not know: leave it out"
        )


def _accumulates(trainer: Any) -> bool:
    """Whether the last batch only added to the gradients. Local."""
    done = trainer.fit_loop.epoch_loop.batch_progress
    return bool(done.current.ready % trainer.accumulate_grad_batches) and not done.is_last_batch


class _Rest:
    """What Lightning's checkpoints hold beside model, optimizers and schedules. Local."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.loaded = False

    def state_dict(self) -> dict[str, Any]:
        trainer, module = self._trainer, self._trainer.lightning_module
        told = {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "state_dict": module.state_dict(),
            "callbacks": {one.state_key: one.state_dict() for one in trainer.callbacks},
        }
        for callback in trainer.callbacks:
            callback.on_save_checkpoint(trainer, module, told)
        module.on_save_checkpoint(told)
        del told["state_dict"]
        return {
            "told": told,
            "data": trainer.datamodule and trainer.datamodule.state_dict(),
            "precision": trainer.precision_plugin.state_dict(),
            "logged": dict(trainer.callback_metrics),
            "loops": trainer.fit_loop.state_dict(),
            "should_stop": trainer.should_stop,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self.loaded:  # the loop has begun
            return
        self.loaded = True
        trainer, module = self._trainer, self._trainer.lightning_module
        told = state["told"] | {"state_dict": module.state_dict()}
        module.on_load_checkpoint(told)
        for callback in trainer.callbacks:
            callback.on_load_checkpoint(trainer, module, told)
            if own := told["callbacks"].get(callback.state_key):
                callback.load_state_dict(own)
        if trainer.datamodule:
            trainer.datamodule.load_state_dict(state["data"])
        trainer.precision_plugin.load_state_dict(state["precision"])
        trainer.callback_metrics.update(state["logged"])
        trainer.should_stop = state.get("should_stop", False)  # as after early stopping
        self._load_loops(state["loops"])

    def _load_loops(self, state: dict[str, Any]) -> None:
        """Go on with the next batch, or with the next epoch where none of its batches was taken."""
        loop, epoch = self._trainer.fit_loop, state["epoch_progress"]["current"]
        taken = state["epoch_loop.batch_progress"]["current"]["ready"]
        in_epoch = taken and epoch["processed"] < epoch["started"]
        if in_epoch:
            state["epoch_loop.state_dict"]["_batches_that_stepped"] -= 1  # which its reset adds
        loop.load_state_dict(state)
        if in_epoch:
            loop.reset()
            loop.epoch_loop.reset_restart_stage()  # else a validation here would be made again
            return
        for epochs in (loop.epoch_progress.total, loop.epoch_progress.current):
            epochs.reset_on_restart()
        loop.epoch_loop.on_iteration_done()
