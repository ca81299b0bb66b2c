"""Builds and holds the components of a configured run on one rank.

The trainer, the step runners and the evaluator share one `TrainingContext`. The configuration
chooses the components here, so the training loop does not depend on which methods a run uses.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from functools import cached_property, partial
from typing import Any

import torch

from hpctrain.batch.batch_size_controller import BatchController
from hpctrain.batch.lr_schedule import LrConfig
from hpctrain.builders.batch import build_epoch_diversity, build_exact_diversity, build_policy
from hpctrain.builders.exchange import build_exchange_and_optimizer
from hpctrain.builders.regularize import build_regularizer
from hpctrain.builders.sync import (
    build_sync_rules,
    make_comparison_loss_fn,
    split_off_comparison_samples,
)
from hpctrain.clock import TrainingClock
from hpctrain.compress.numba_fallback import warn_on_numba_fallback
from hpctrain.config.run_config import Run
from hpctrain.config.secrets import config_to_public_toml
from hpctrain.control.anomaly_monitor import AnomalyMonitor
from hpctrain.control.control_plane import ControlPlane
from hpctrain.control.device_setup import autocast_to_bfloat16, check_same_gpu_model
from hpctrain.control.rng_state import RngState
from hpctrain.control.run_manager import RunManager
from hpctrain.data.fingerprint import fingerprint_data
from hpctrain.data.loading.loader import PrefetchingLoader
from hpctrain.data.loading.sampler import GlobalBatchSampler
from hpctrain.data.non_iid_partition import partition_dataset
from hpctrain.data.spec import DataSets, Samples
from hpctrain.exchange.bucket_sizing import BucketSizing, without_bucket_sizing
from hpctrain.exchange.residual_clipping import ResidualClipping
from hpctrain.exchange.topk.lookup_tables import has_vocabulary_layer
from hpctrain.exchange.topk.node_defaults import NodeDefaults
from hpctrain.models.loss import parameter_dtype
from hpctrain.noise.estimator_choice import choose_noise_estimator
from hpctrain.noise.noise_monitor import GradientNoiseMonitor
from hpctrain.noise.optimizer_metric import OptimizerMetric
from hpctrain.params.ema import EmaWeights
from hpctrain.params.flat import FlatModel
from hpctrain.regularize.regularizers import RegularizerChain
from hpctrain.runs.checkpoint.restore import load_checkpoint_scalars
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.runs.metrics.metric_name_checks import MetricNameFilter
from hpctrain.runs.metrics.run_logger import RunLogger
from hpctrain.state import State, Stateful
from hpctrain.sync.replica_average_for_eval import EvalWeightSwapper
from hpctrain.sync.rule import RuleContext
from hpctrain.trainer.batchnorm_sync import BatchNormSync
from hpctrain.trainer.loss_terms import TrainingTerms
from hpctrain.trainer.node_hour_budget import NodeHourBudget
from hpctrain.trainer.single_sample_check import SingleSampleCheck, list_batchnorm_layers
from hpctrain.trainer.step_timer import StepTimer
from hpctrain.trainer.unused_params import UnusedParameterTracker
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import SummedStepStats
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.tensor_collectives import CollectivesPool

_TINY_BATCH_DIVISOR = 4
_TINY_PASS = 8
"""A tiny batch has at most a quarter of the planned samples, and at most eight for each rank."""


class TrainingContext:
    """Builds and holds one rank's model, optimizer, data loader and other training components.

    The constructor is collective. The order of its statements fixes the order in which
    communicators are duplicated and random numbers are drawn, so it is part of the results.

    Args:
        config: The run's configuration.
        comm: All ranks.
        data: The training and validation sets.
        rng: The global random number generators, as checkpoint state.
        flat: The model, on this rank's device.
        watchdog: Receives heartbeats from the training loop.
        run_manager: Owns the run folder, the checkpoints and the stop requests.
    """

    evaluated_ranks: int | None = None
    """For `hpctrain evaluate`, the number of ranks that have trained the checkpoint."""

    def __init__(
        self,
        config: Run,
        comm: Communicator,
        data: DataSets,
        rng: RngState,
        flat: FlatModel,
        watchdog: Watchdog,
        run_manager: RunManager,
    ) -> None:
        self.config = config
        self.comm = comm
        self.data = data
        self.rng = rng
        self.spec = data.spec
        self.flat = flat
        self.watchdog = watchdog
        self.run_manager = run_manager
        self.device = flat.params_P.device
        checkpoint = run_manager.resume_checkpoint
        stored = load_checkpoint_scalars(checkpoint.path) if checkpoint else None
        scopes = RankGroupResolver(comm, config.topology.groups)
        self._bucket_sizing = self._choose_bucket_sizing(scopes, stored)
        node_defaults = self._prepare_node_defaults(stored)
        self.exchange_connections = ExitStack()
        with warn_on_numba_fallback(comm):
            sizing = self._bucket_sizing
            self.replicas, self.exchange, self.optimizer = build_exchange_and_optimizer(
                config, comm, flat, scopes, sizing, self.exchange_connections, node_defaults
            )
            self.clipping = ResidualClipping(self.exchange)
            train, probe = split_off_comparison_samples(config, data)
            inside = self.replicas.replica_comm
            make_probe = (
                partial(make_comparison_loss_fn, flat, data.spec, probe, inside) if probe else None
            )
            allows_nccl = (
                bool(config.sync) and getattr(config.exchange, "dense_backend", "") != "mpi"
            )
            self.collectives = CollectivesPool(comm, self.device, allows_nccl=allows_nccl)
            self.sync_rules = build_sync_rules(
                config.sync,
                scopes,
                self.replicas,
                comm,
                self.collectives,
                flat,
                self.optimizer,
                self._bind_rule_context(),
                make_probe,
            )
        preserve = self.preserve_rng_and_buffers
        self.single_samples = SingleSampleCheck(flat, data, train, preserve)
        self.clock, sampler = self._build_clock_and_sampler(train, stored)
        self.batchnorm_sync = BatchNormSync(flat, data, inside, preserve, stored)
        self.measurement = self._build_grad_noise_monitor()
        self.batch_controller = self._build_batch_controller(train)
        micro_batch = config.batch.micro_for(comm.size)
        self.loader = PrefetchingLoader(
            train, sampler, micro_batch, config.data.prefetch, self.device, data.processes
        )
        self.warnings: list[str] = []
        """The warnings about the model and its batches, which rank 0 logs at the start."""
        self.loss_terms = TrainingTerms(flat.module, self.device)
        self.control_plane = ControlPlane(comm, self.replicas, asynchronous=config.is_asynchronous)
        self.regularizers = self._build_regularizers()
        self.eval_weights = EvalWeightSwapper(flat, self.replicas, comm, self.collectives)
        self.eval_needs_two_samples = self.single_samples.fails_in_evaluation()
        """True if batch normalization forbids validation batches of a single sample."""
        data_config = config.data.model_copy(update=data.found)
        completed = {"data": data_config, "exchange": node_defaults.apply_to(config.exchange)}
        self.resolved_config = config.model_copy(update=completed)
        """The configuration, completed with the values that follow from the data and the nodes."""
        self.config_toml = config_to_public_toml(self.resolved_config)
        """The resolved configuration as TOML, without secrets, which every checkpoint stores."""
        self.data_fingerprint = self._fingerprint_data() if run_manager.claimed_run else ""
        self.ema = EmaWeights(flat, config.train.average)
        self.budget = (
            NodeHourBudget(config, comm, run_manager.meter) if config.train.budget else None
        )
        self.totals = SummedStepStats()
        """The seconds that this rank has spent in its steps, and the bytes that it has sent."""
        self.unused_params = UnusedParameterTracker(flat, inside)
        self.timer = StepTimer(self.device, self.totals)
        self.anomalies: AnomalyMonitor | None = None
        """Warns of slow nodes and loss spikes while `Trainer.train` runs."""
        self.metric_names = MetricNameFilter()
        """Checks the names that `evaluate.metrics` returns, on rank 0."""
        self.compiles_loss = config.train.compile and self.device.type == "cuda"
        """True if torch.compile covers the loss; on a CPU that would change earlier results."""

    @property
    def stands_in_for_job(self) -> bool:
        """True if this process has only one rank's share of the batch, as for `hpctrain check`."""
        return self.comm.is_simulated and not self.run_manager.claimed_run

    def describe_tiny_batch(self, size: int, planned: int) -> str:
        """Return a warning if batch normalization would get a tiny last batch, else "". Local."""
        is_tiny = 0 < size <= min(planned // _TINY_BATCH_DIVISOR, _TINY_PASS * self.comm.size)
        if not is_tiny or self.stands_in_for_job or self.config.data.drop_last:
            return ""
        if not any(layer.training for layer in list_batchnorm_layers(self.flat.module)):
            return ""
        can_drop = self.config.data.partition == "iid" and not self.config.is_asynchronous
        remedy = "set data.drop_last = true" if can_drop else "choose another batch.batch_global"
        return (
            f"the last batch of an epoch has only {size} of {planned} samples. Batch normalization "
            f"gets poor statistics from so few, which can spoil the model; {remedy}"
        )

    def _fingerprint_data(self) -> str:
        """Return the fingerprint of the data, which every checkpoint stores. Collective."""
        with warn_if_slow("reading the data for their fingerprint"):
            return fingerprint_data(self.config.data, self.data, self.comm)

    @property
    def logger(self) -> RunLogger:
        """The writer of the metrics file, the status file and the progress display."""
        return self.run_manager.logger

    @cached_property
    def lr(self) -> LrConfig:
        """The [lr] section, with a warm-up in steps also given in samples."""
        return self.config.lr.for_batch(self.config.batch.batch_global)

    @cached_property
    def loss_dtype(self) -> torch.dtype:
        """The dtype of the losses, and of the model's floating-point inputs."""
        return parameter_dtype(self.flat.module)

    def send_watchdog_heartbeat(self, phase: str) -> None:
        """Tell the watchdog that detects hung ranks which step and phase this rank has reached.

        Local.
        """
        self.watchdog.mark_progress(self.clock.step, phase)

    def autocast(self) -> AbstractContextManager[None]:
        """Return a bfloat16 autocast context if the run uses mixed precision. Local."""
        if self.config.train.precision_on(self.device.type) != "bfloat16":
            return contextlib.nullcontext()
        return autocast_to_bfloat16(self.device.type)

    @contextlib.contextmanager
    def preserve_rng_and_buffers(self) -> Iterator[None]:
        """Restore the RNG state, the model's buffers and training mode after the block. Local."""
        rng_state = self.rng.state()
        module = self.flat.module
        buffers = {name: buffer.clone() for name, buffer in module.named_buffers()}
        try:
            yield
        finally:
            self.flat.train()
            for name, buffer in module.named_buffers():
                if name in buffers:  # the block may have registered new ones
                    buffer.copy_(buffers[name])
            self.rng.load_state(rng_state)

    def state_dict(self) -> dict[str, State]:
        """Return the state of the model, optimizer, data loader and others, for a checkpoint.

        The keys are the names under which the checkpoint stores these components. Local.
        """
        states = {
            name: component.state() for name, component in self._checkpointed_components().items()
        }
        for name in ("model", "optimiser", "exchange", "sync", "regulariser"):
            states[name] = self.replicas.mark_state_per_replica(states[name])
        states["exchange"] = self._bucket_sizing.add_to(states["exchange"])
        states["order"].counters |= self.single_samples.counters | self.batchnorm_sync.counters
        return states

    def load_state_dict(self, states: dict[str, State]) -> None:
        """Restore the model, optimizer, data loader and others from a checkpoint. Collective.

        Raises:
            ConfigError: The checkpoint is of another model, optimizer or sample order.
        """
        states = states | {"exchange": without_bucket_sizing(states["exchange"])}
        for name, component in self._checkpointed_components().items():
            component.load_state(states[name])
        clock = self.clock
        if clock.total_steps is not None and not clock.asynchronous:
            # The remaining steps may have another batch size than the earlier ones.
            steps_left = max(clock.total_steps - clock.step, 0)
            samples_left = self.loader.samples_in_next_steps(
                steps_left, self.config.batch.batch_global
            )
            clock.total_samples = clock.samples + samples_left

    def _checkpointed_components(self) -> dict[str, Stateful]:
        """Return the checkpointed components in the order in which they are restored."""
        components: dict[str, Stateful] = {"clock": self.clock, "model": self.flat}
        if self.config.train.average:
            components["average"] = self.ema  # must be restored after the model
        return {
            **components,
            "optimiser": self.optimizer,
            "order": self.loader,
            "exchange": self.clipping,  # the exchange's state, and the usual clipping factor
            "sync": self.sync_rules,
            "regulariser": self.regularizers,
            "batch": self.batch_controller,
            "measurement": self.measurement,
            "random": self.rng,
        }

    def _prepare_node_defaults(self, stored: dict[str, State] | None) -> NodeDefaults:
        """Return top-k's choice of a resumed run, or tell it the length of a new one."""
        is_language_model = has_vocabulary_layer(self.flat.module)
        defaults = NodeDefaults(shapes=self.flat.shapes, is_language_model=is_language_model)
        if stored is not None:
            defaults.load_counters(stored.get("exchange", State()).counters)
            return defaults
        batch = self.config.batch.batch_global
        per_epoch = len(self.data.train)
        samples = TrainingClock.from_config(self.config.length, per_epoch, batch).total_samples
        warmup = self.lr.warmup_samples or self.lr.warmup_epochs * per_epoch
        defaults.fit_to_run(samples / batch, warmup / batch)
        return defaults

    def _choose_bucket_sizing(
        self, scopes: RankGroupResolver, stored: dict[str, State] | None
    ) -> BucketSizing:
        """Size the buckets for these ranks, or as the resumed run did."""
        replica_of_rank = scopes(self.config.exchange.scope)
        sizing = BucketSizing.for_replicas(replica_of_rank, self.flat.grads_P)
        return sizing if stored is None else sizing.resumed_from(stored.get("exchange", State()))

    def _bind_rule_context(self) -> partial[RuleContext]:
        """Return `RuleContext` with the arguments bound that all sync rules of this run share."""
        return partial(
            RuleContext,
            gradient_norm=self._grad_norm,
            lr_base=self.config.lr.base,
            seed=self.config.seed,
            optimizer_groups=self._optimizer_groups,
        )

    def _optimizer_groups(self) -> list[dict[str, Any]]:
        """Return the settings of all parameter groups, of built-in and of torch's optimizers."""
        section = self.config.optimiser.model_dump()
        groups = [section, *section.get("group", [])]
        for optimizer in self.optimizer.list_torch_optimizers():
            groups += optimizer.param_groups
        return groups

    def _grad_norm(self) -> float:
        norm = self.optimizer.norm
        return self.flat.grad_norm() if norm is None else float(norm)

    def _build_clock_and_sampler(
        self, train: Samples, stored: dict[str, State] | None
    ) -> tuple[TrainingClock, GlobalBatchSampler]:
        """Build the step and sample counter, and the sampler that splits batches among ranks.

        Local.
        """
        config = self.config
        rank = self.comm.rank
        size = self.comm.size
        clock = TrainingClock.from_config(config.length, len(train), config.batch.batch_global)
        shards = partition_dataset(config.data, train, size, config.seed)
        sampler = GlobalBatchSampler(
            len(train), config.seed, rank, size, shards, self.replicas.replica_ranks
        )
        self.single_samples.configure(sampler, config.batch, size, stored)
        sampler.drops_last = config.data.drop_last
        if config.train.steps:
            clock.total_samples = sampler.samples_in_next_steps(
                config.train.steps, config.batch.batch_global
            )
        if list_batchnorm_layers(self.flat.module) and config.batch.adaptive:
            sampler.min_last_batch = 2 * size  # batch normalization needs two samples on each rank
        clock.asynchronous = sampler.asynchronous = config.is_asynchronous
        return clock, sampler

    def _build_regularizers(self) -> RegularizerChain:
        seed = self.config.seed + self.replicas.replica_index
        regularizers = []
        for section in self.config.regulariser:
            if section.draws_on_device:
                # A replica's ranks must draw equal random numbers, which depend on the GPU model.
                check_same_gpu_model(self.replicas.replica_comm, self.device, section.kind)
            regularizers.append((section.label, build_regularizer(section, self.flat, seed)))
        return RegularizerChain(regularizers)

    def _build_batch_controller(self, train: Samples) -> BatchController:
        heartbeat = partial(self.send_watchdog_heartbeat, "measure")
        batch = self.config.batch
        exact_diversity = build_exact_diversity(
            batch, self.flat, self.spec, train, self.comm, heartbeat
        )
        return BatchController(
            batch,
            self.lr,
            build_policy(batch),
            ranks=self.comm.size,
            replicas=self.replicas.n_replicas,
            flat=self.flat,
            measurement=self.measurement,
            epoch_diversity=build_epoch_diversity(batch, self.flat),
            exact_diversity=exact_diversity,
        )

    def _build_grad_noise_monitor(self) -> GradientNoiseMonitor:
        """Build the monitor that estimates the gradient noise scale during training.

        The estimator is chosen to suit the configuration and the number of ranks. Collective.
        """
        config = self.config
        replicas = self.replicas.n_replicas
        estimator = choose_noise_estimator(
            config.batch.measure,
            needed=config.needs_gradient_noise,
            exact=config.has_full_mean_gradient,
            ranks=self.comm.size,
            replicas=replicas,
            asynchronous=config.is_asynchronous,
        )
        scaled = config.batch.metric == "optimizer"
        return GradientNoiseMonitor(
            estimator,
            self.comm,
            self.flat,
            config.seed,
            sketch_every=4 if replicas == 1 else 8,
            throttled=config.batch.measure == "auto" and "epoch" not in config.batch.needs,
            scheduled=config.batch.measures_on_schedule,
            metric=OptimizerMetric(self.flat, self.optimizer.second_moment) if scaled else None,
        )
