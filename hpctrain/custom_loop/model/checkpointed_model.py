"""The record of a script's model: its optimizers, hooks, exchange and rules.

An exchange averages gradients over ranks. A rule, such as `Average`, periodically synchronizes the
parameters of independently trained model copies (replicas).
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel

from hpctrain import torch_compat
from hpctrain.custom_loop.updates.hooks import UpdateHooks
from hpctrain.custom_loop.updates.unapplied_check import UnappliedGradDetector
from hpctrain.params import dtensor
from hpctrain.params.dtensor import is_dtensor
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.custom_loop.model.loop_exchange import LoopExchange
    from hpctrain.custom_loop.replicas.synchronizer import ReplicaSynchronizer
    from hpctrain.exchange import ExchangeConfig
    from hpctrain.models.sync_batchnorm import TorchSyncBatchNorms
    from hpctrain.params.flat import FlatModel
    from hpctrain.sync import RuleTable
    from hpctrain.sync.replica_layout import ReplicaLayout


def is_sharded(module: nn.Module) -> bool:
    """Return True if FSDP or tensor parallelism shards any part of a model. Local."""
    fsdp1 = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ())
    has_fsdp1 = any(isinstance(part, fsdp1) for part in module.modules())
    return has_fsdp1 or any(map(is_dtensor, module.parameters()))


def find_grad_scaler(objects: Iterable[object]) -> GradScaler | None:
    """Return the first enabled `GradScaler` among some objects, or None. Local."""
    scalers = (value for value in objects if isinstance(value, GradScaler))
    return next((scaler for scaler in scalers if scaler.is_enabled()), None)


class CheckpointedModel:
    """A script's model and optimizer, with the exchange and the rules that an entry point adds.

    Without these, the script synchronizes the gradients itself, for example with DDP.

    Args:
        user_model: The script's model, without DDP and `torch.compile` wrappers.
        optimizer: The optimizer of its parameters.
        scaler: The script's enabled `GradScaler`, if it has one.
        ddp: The `DistributedDataParallel` around the model, if there is one.
    """

    def __init__(
        self,
        user_model: nn.Module,
        optimizer: torch.optim.Optimizer,
        scaler: GradScaler | None = None,
        ddp: DistributedDataParallel | None = None,
    ) -> None:
        self.user_model = user_model
        self.optimizer = optimizer
        self.ddp = ddp
        self.hooks = UpdateHooks(user_model, optimizer, scaler)
        self.cleanup = ExitStack()
        """Undoes the changes to the script's objects. Closing it is local."""
        self.cleanup.callback(self.hooks.close)
        self.collective_cleanup = ExitStack()
        """Frees the resources that all ranks must free together. It stays open after an error."""
        self.checkpoint_blockers: list[Callable[[], bool]] = []
        """Callbacks that return True while an update is in progress, which delays checkpoints."""
        self.pending_checks: list[Callable[[], bool]] = []
        """Callbacks that inspect the gradients, and return True if some are unapplied."""
        self.synchronizer: ReplicaSynchronizer | None = None
        self.rule_configs: Sequence[RuleTable] = ()
        """The synchronizer's rules as the script gave them, for messages."""
        self.is_confirmed_by_track = False
        """True if `track` prints the model's methods, in one line with the batch size policy."""
        self.replicas: ReplicaLayout | None = None
        """The groups of ranks that hold equal parameters; None if all ranks do."""
        self.build_omitted_exchange: Callable[[], LoopExchange] | None = None
        """Builds the exchange that was omitted in favor of DDP's own all-reduce.

        A run that began with the exchange must resume with it, because DDP rounds differently.
        """
        self.sync_batchnorms: TorchSyncBatchNorms | None = None
        """The layers of torch's `SyncBatchNorm`, if torch cannot synchronize them itself."""
        self._reducer: LoopExchange | None = None
        self._flat: FlatModel | None = None
        self._shard: int | None = None

    def add_exchange(self, reducer: LoopExchange) -> None:
        """Include a gradient exchange in checkpoints and metrics, and close it with the model."""
        self._reducer = reducer

    def add_rules(
        self, synchronizer: ReplicaSynchronizer, flat: FlatModel | None, shard: int | None = None
    ) -> None:
        """Include rules in checkpoints and metrics, and close them with the model.

        Args:
            synchronizer: Runs the rules.
            flat: The parameters that they synchronize, unless the model is sharded.
            shard: The index of this rank's shard, if the model is sharded.
        """
        self.synchronizer = synchronizer
        self._flat = flat
        self._shard = shard
        self.cleanup.callback(synchronizer.close)
        self.collective_cleanup.callback(synchronizer.collectives.close)

    def watch_unapplied_gradients(self) -> None:
        """Let checkpoints look for unapplied gradients in `.grad`."""
        detectors = [UnappliedGradDetector(member, self.hooks) for member in self.hooks.given]
        for detector in detectors:
            self.cleanup.callback(detector.close)
        # A list, not a generator: every detector must see every poll.
        self.pending_checks.append(lambda: any([d.poll_unapplied_grads() for d in detectors]))

    @property
    def flat(self) -> FlatModel | None:
        """The flat vector that the parameters are views of; None without an exchange or rules."""
        return self._reducer.flat if self._reducer else self._flat

    @property
    def exchange_config(self) -> ExchangeConfig | None:
        """The configuration of the gradient exchange; None if the script sums its gradients."""
        return self._reducer._config if self._reducer else None

    @property
    def is_attached(self) -> bool:
        """True if hpctrain takes the place of DDP, and keeps all parameters equal on all ranks."""
        return self._reducer is not None and self.ddp is None

    @property
    def algorithm(self) -> str:
        """Description of how the ranks synchronize gradients or parameters, for env.json."""
        names = self.synchronizer.rules.sync_rule_names if self.synchronizer else []
        if self._reducer:
            prefix = "" if self.is_attached else "DDP with "
            names.insert(0, prefix + self._reducer.algorithm)
        failures = self.synchronizer.rules.kernel_failures if self.synchronizer else []
        return "; ".join([", ".join(names) or "the script's own", *failures])

    @property
    def may_recover(self) -> bool:
        """True if a rule such as `Leader` restores this replica when it contains inf or NaN."""
        return bool(self.synchronizer and self.synchronizer.rules.recovers_non_finite_params)

    @property
    def is_accumulating(self) -> bool:
        """True while an update is in progress, so that no checkpoint may be taken. Local."""
        return any(blocks() for blocks in self.checkpoint_blockers)

    def poll_pending_grads(self) -> bool:
        """Update the records of the gradients, and return True if some are unapplied. Local."""
        return any(check() for check in self.pending_checks)

    def step_metrics(self) -> dict[str, Any]:
        """Return this model's communication statistics for a row of metrics.jsonl. Local."""
        if self.flat is None and self.synchronizer is None:  # the script communicates by itself
            return {"bytes_sent_intra": None, "bytes_sent_inter": None, "bytes_source": None}
        metrics = self._reducer.step_metrics() if self._reducer else {}
        if self.synchronizer:
            metrics["sync"] = self.synchronizer.rules.collect_metrics()
        return metrics

    def checkpoint_states(self, name: str) -> dict[str, State]:
        """Return the state of the model, its exchange and its rules, by component. Collective."""
        from hpctrain.params.module_state import get_module_state  # `attach` alone does not need it

        # The rules come first, because they may complete a round.
        rules = self.synchronizer.state() if self.synchronizer else None
        parts = {f"model.{name}": get_module_state(self.user_model)}
        if self.flat:
            parts[f"model.{name}"].counters |= self.flat.layout
        if self.sync_batchnorms:
            parts[f"model.{name}"].counters |= self.sync_batchnorms.counters
        if self._reducer:
            parts[f"exchange.{name}"] = self._reducer.error_feedback_state()
        if rules:
            if self._shard is not None:
                rules = dtensor.prefix_keys_with_shard_id(rules, self._shard)
            parts[f"sync.{name}"] = rules
        return parts

    def fit_to_run(self, total: float, count_done: Callable[[], int]) -> None:
        """Tell the exchange the loop's batches or iterations, and how to count them. Collective."""
        if self._reducer:
            self._reducer.fit_to_run(total, count_done)

    def restore_buckets(self, name: str, stored: dict[str, State]) -> None:
        """Give the exchange the buckets that a checkpoint's counters describe. Collective."""
        from hpctrain.params.module_state import saved_order

        if f"exchange.{name}" not in stored:
            return
        if self.build_omitted_exchange and not self._reducer:
            self.add_exchange(self.build_omitted_exchange())
        if self._reducer:
            exchanged = saved_order(stored[f"model.{name}"])  # from `FlatModel.layout`
            self._reducer.restore_buckets(stored[f"exchange.{name}"], exchanged)

    def load_checkpoint_states(self, name: str, parts: dict[str, State], *, weights: bool) -> None:
        """Restore the exchange and the rules, and with `weights` the model. Collective.

        Raises:
            ConfigError: The checkpoint belongs to another model or method.
        """
        from hpctrain.params.module_state import load_module_state

        if self.flat:
            self.flat.take_layout(parts[f"model.{name}"].counters)
        if self.sync_batchnorms:
            self.sync_batchnorms.load_counters(parts[f"model.{name}"].counters)
        if weights:
            load_module_state(self.user_model, parts[f"model.{name}"])
        if self._reducer:
            self._reducer.load_error_feedback_state(parts[f"exchange.{name}"])
        if self.synchronizer:
            rules = parts[f"sync.{name}"]
            if self._shard is not None:
                rules = dtensor.select_shard_state(rules, self._shard)
            self.synchronizer.load_state(rules)

    def close(self, *, collective: bool) -> None:
        """Remove all hooks and patches; with `collective`, all ranks end the communication too."""
        self.cleanup.close()
        self.checkpoint_blockers.clear()
        if self._reducer:
            self._reducer.close(collective=collective)
        if collective:
            self.collective_cleanup.close()

    @contextmanager
    def closed_on_error(self) -> Iterator[None]:
        """Undo the setup of this model if a `with` block raises. Local."""
        try:
            yield
        except BaseException:
            self.close(collective=False)
            raise


def _model_wrapper_chain(model: Any) -> list[Any]:
    """Return a model's DDP and `torch.compile` wrappers, outermost first, then the model. Local."""
    layers = [model]
    while isinstance(model, nn.Module):
        if isinstance(model, (DistributedDataParallel, nn.DataParallel)):
            model = model.module
        else:
            model = torch_compat.child_dict(model).get(torch_compat.COMPILE_WRAPPER_CHILD)
        if model is not None:
            layers.append(model)
    return layers


def unwrap_model(model: Any) -> Any:
    """Return the model inside torch's wrappers, in whatever order they were applied. Local."""
    return _model_wrapper_chain(model)[-1]


def find_ddp_wrapper(model: nn.Module) -> DistributedDataParallel | None:
    """Return the `DistributedDataParallel` among a model's wrappers, if there is one. Local."""
    kind = DistributedDataParallel
    return next((layer for layer in _model_wrapper_chain(model) if isinstance(layer, kind)), None)
