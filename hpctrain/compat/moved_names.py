"""Keeps the import paths of earlier releases working, by one table and an import hook."""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from functools import partial
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import spec_from_loader
from types import ModuleType
from typing import Any

MOVED = {
    # Modules. Importing the old path gives the same module object as importing the new one.
    "analysis.critical_batch_result": "research.analysis.critical_batch_result",
    "analysis.critical_batch_search": "research.analysis.critical_batch_search",
    "analysis.gradient_diversity": "research.analysis.gradient_diversity",
    "analysis.gradient_diversity_report": "research.analysis.gradient_diversity_report",
    "batch.adabatch": "research.batch.adabatch",
    "batch.batch_growth_guard": "research.batch.batch_growth_guard",
    "batch.cosine": "batch.config",
    "batch.custom": "batch.config",
    "batch.custom_policy": "research.batch.custom_policy",
    "batch.divebatch": "research.batch.divebatch",
    "batch.fixed": "batch.config",
    "batch.goodput": "research.batch.goodput",
    "batch.gradient_cosine_policy": "research.batch.gradient_cosine_policy",
    "batch.lr": "batch.lr_schedule",
    "batch.norm_test_policy": "research.batch.norm_test_policy",
    "batch.normtest": "batch.config",
    "batch.plateau": "research.batch.plateau",
    "batch.replay": "batch.config",
    "batch.replay_policy": "research.batch.replay_policy",
    "batch.retreat": "research.batch.retreat",
    "batch.seesaw": "research.batch.seesaw",
    "batch.table": "batch.config",
    "census": "research.noise.full_dataset_diversity",
    "compress.adam_second_moment": "compress.topk.adam_second_moment",
    "compress.error_feedback": "compress.topk.error_feedback",
    "compress.error_feedback_gpu": "compress.topk.error_feedback_gpu",
    "compress.int4.codec_triton": "research.exchange.codec_triton",
    "compress.int4.fused_codec": "research.exchange.fused_codec",
    "compress.int4.slice_routes": "transport.multi_leader.slice_routes",
    "compress.int4.slice_routes_gpu": "transport.multi_leader.slice_routes_gpu",
    "compress.int4_device": "compress.int4.device_codec",
    "compress.int4_fused": "research.exchange.fused_codec",
    "compress.int4_gpu_codec": "compress.int4.gpu_codec",
    "compress.int4_numba": "compress.int4.codec_numba",
    "compress.int4_quantization_levels": "compress.int4.levels",
    "compress.int4_triton": "research.exchange.codec_triton",
    "compress.lowrank": "research.exchange.lowrank",
    "compress.quantised_allreduce": "compress.int4.allreduce",
    "compress.quantiser": "research.exchange.quantizer",
    "compress.quantizer": "research.exchange.quantizer",
    "compress.slice_routes": "transport.multi_leader.slice_routes",
    "compress.sparse_codec": "compress.topk.sparse_codec",
    "compress.sparse_codec_gpu": "compress.topk.sparse_codec_batched",
    "compress.topk.by_chunk": "research.sync.by_chunk",
    "compress.topk.sparse_codec_gpu": "compress.topk.sparse_codec_batched",
    "compress.topk.sparse_rounds_numba": "research.sync.sparse_rounds_numba",
    "compress.topk_by_chunk": "research.sync.by_chunk",
    "compress.topk_select": "compress.topk.select",
    "compress.topk_select_gpu": "compress.topk.select_gpu",
    "compress.topk_select_numba": "compress.topk.select_numba",
    "config.replaced_example": "compat.replaced_example",
    "control.build_exchange_and_sync": "control.build_sync_rules",
    "control.build_optimizer": "trainer.build_optimizer",
    "control.memory_reuse": "trainer.memory_reuse",
    "custom_loop.all_gather": "custom_loop.grad_sync.all_gather",
    "custom_loop.base_loop_handle": "custom_loop.handles.base_loop_handle",
    "custom_loop.checkpointed_model": "custom_loop.model.checkpointed_model",
    "custom_loop.collectives": "custom_loop.core.collectives",
    "custom_loop.ddp.handle": "custom_loop.handles.ddp_handle",
    "custom_loop.dist_info": "custom_loop.core.dist_info",
    "custom_loop.env_vars": "custom_loop.core.env_vars",
    "custom_loop.exit_code_tracking": "custom_loop.core.exit_code_tracking",
    "custom_loop.grad_sync.attach_handle": "custom_loop.handles.attach_handle",
    "custom_loop.grad_sync.gradient_norm": "custom_loop.replicas.gradient_norm",
    "custom_loop.grad_sync.loss_reduction_checks": "custom_loop.checks.loss_reduction_checks",
    "custom_loop.loader.stream_state_check": "custom_loop.checks.stream_state_check",
    "custom_loop.loop_exchange": "custom_loop.model.loop_exchange",
    "custom_loop.method_arguments": "custom_loop.core.method_arguments",
    "custom_loop.method_patches": "custom_loop.core.method_patches",
    "custom_loop.methods_line": "custom_loop.handles.methods_line",
    "custom_loop.model_registration": "custom_loop.model.checkpointed_model",
    "custom_loop.multi_optimizer": "custom_loop.core.multi_optimizer",
    "custom_loop.reject_ddp_wrapper": "custom_loop.grad_sync.reject_ddp_wrapper",
    "custom_loop.replica_average": "custom_loop.replicas.average",
    "custom_loop.replica_backup": "custom_loop.replicas.backup",
    "custom_loop.replica_handle": "custom_loop.handles.replica_handle",
    "custom_loop.replica_learning_rates": "custom_loop.replicas.learning_rates",
    "custom_loop.replica_setup": "custom_loop.handles.replica_setup",
    "custom_loop.replica_sync": "custom_loop.replicas.synchronizer",
    "custom_loop.replicas.handle": "custom_loop.handles.replica_handle",
    "custom_loop.replicas.setup": "custom_loop.handles.replica_setup",
    "custom_loop.residual_rollback": "custom_loop.model.residual_rollback",
    "custom_loop.resume.carried_numbers": "custom_loop.checks.carried_numbers",
    "custom_loop.resume.changed_arguments": "custom_loop.resume.relaunch",
    "custom_loop.resume.loop_source": "custom_loop.checks.loop_source",
    "custom_loop.resume.non_resumable_loop_check": "custom_loop.checks.non_resumable_loop_check",
    "custom_loop.resume.prefetched_batch_warning": "custom_loop.checks.prefetched_batch_warning",
    "custom_loop.resume.untracked_state_check": "custom_loop.checks.untracked_state_check",
    "custom_loop.rng": "custom_loop.model.rng",
    "custom_loop.step_observer": "custom_loop.model.step_observer",
    "custom_loop.watchdog": "custom_loop.core.watchdog",
    "data.array_files": "data.config",
    "data.cifar_binary": "data.config",
    "data.custom": "data.config",
    "data.device_prefetch": "data.loading.device_prefetch",
    "data.dict_dataset": "data.loading.dict_dataset",
    "data.digits": "data.config",
    "data.eval_loader": "data.loading.eval_loader",
    "data.idx": "data.config",
    "data.image_folder": "data.config",
    "data.index_permutation": "data.loading.index_permutation",
    "data.libsvm": "data.config",
    "data.loader": "data.loading.loader",
    "data.map_dataset": "data.loading.map_dataset",
    "data.nested_batch": "data.loading.nested_batch",
    "data.per_sample_seeding": "data.loading.per_sample_seeding",
    "data.sampler": "data.loading.sampler",
    "data.source": "data.config",
    "data.sources.array_files": "data.arrays.source",
    "data.sources.array_row_reader": "data.arrays.dataset",
    "data.synthetic": "data.config",
    "data.table": "data.config",
    "data.text": "data.config",
    "data.worker_processes": "data.loading.worker_processes",
    "data.worker_signals": "data.loading.worker_signals",
    "doctor.facts": "doctor.system_info",
    "exchange.auto": "exchange.config",
    "exchange.compression_groups": "exchange.senders",
    "exchange.delayed": "research.exchange.delayed_allreduce",
    "exchange.delayed_allreduce": "research.exchange.delayed_allreduce",
    "exchange.dense": "exchange.config",
    "exchange.gather": "exchange.topk.sparse_allgather",
    "exchange.none": "exchange.config",
    "exchange.parts": "exchange.compressed_base",
    "exchange.powersgd": "research.exchange.powersgd",
    "exchange.quantise": "research.exchange.quantize",
    "exchange.quantize": "research.exchange.quantize",
    "exchange.ready": "exchange.bucket_hooks",
    "exchange.setting": "exchange.build_context",
    "exchange.table": "exchange.config",
    "exchange.topk.bucket_pipeline": "exchange.bucket_pipeline",
    "exchange.topk.compression_groups": "exchange.topk.gradient_shards",
    "exchange.topk.density_cost_model": "research.exchange.density_cost_model",
    "exchange.topk.gather": "exchange.topk.sparse_allgather",
    "exchange.topk.kinds": "exchange.config",
    "exchange.topk.shards": "exchange.topk.gradient_shards",
    "exchange.topk.sparse": "exchange.topk.sparse_allgather",
    "exchange.topk.sparse_collectives_gpu": "exchange.topk.sparse_collectives_batched",
    "exchange.topk.tuned": "exchange.config",
    "exchange.tuned": "exchange.config",
    "forms": "noise.estimator_choice",
    "launch.pbs_script": "launch.job_script.pbs",
    "launch.script": "launch.job_script",
    "launch.site": "launch.site_profile",
    "launch.slurm_script": "launch.job_script.slurm",
    "models.base": "models.config",
    "models.checksum": "params.checksum",
    "models.complex_tensors": "params.complex_tensors",
    "models.custom": "models.config",
    "models.dtensor": "params.dtensor",
    "models.ema": "params.ema",
    "models.flat": "params.flat",
    "models.fsdp_shards": "params.fsdp_shards",
    "models.memory_format": "params.memory_format",
    "models.module_state": "params.module_state",
    "models.rank_consistency_check": "params.rank_consistency_check",
    "models.state_serialization": "params.state_serialization",
    "models.stateful_objects": "params.stateful_objects",
    "models.table": "models.config",
    "models.vector_ops": "params.vector_ops",
    "moved_names": "compat.moved_names",
    "noise.average": "noise.running_average",
    "noise.diversity": "research.noise.gradient_diversity",
    "noise.epoch": "research.noise.epoch_diversity",
    "noise.epoch_diversity": "research.noise.epoch_diversity",
    "noise.estimate": "noise.noise_scale_estimate",
    "noise.full_dataset_diversity": "research.noise.full_dataset_diversity",
    "noise.glm": "research.noise.glm",
    "noise.gradient_diversity": "research.noise.gradient_diversity",
    "noise.per_sample": "research.noise.per_sample_gradients",
    "noise.per_sample_gradients": "research.noise.per_sample_gradients",
    "noise.skew": "noise.data_skew",
    "noise.whole_set": "research.noise.full_dataset_diversity",
    "optimiser": "optimizer",
    "optimizer.custom": "optimizer.config",
    "optimizer.table": "optimizer.config",
    "regularise": "regularize",
    "regularize.gradient_noise": "research.regularize.gradient_noise",
    "regularize.noise": "research.regularize.gradient_noise",
    "regularize.regularisers": "regularize.regularizers",
    "regularize.sam": "regularize.config",
    "regularize.sharpness_aware": "research.regularize.sharpness_aware",
    "regularize.spectral": "regularize.config",
    "regularize.spectral_penalty": "research.regularize.spectral_penalty",
    "regularize.table": "regularize.config",
    "regularize.wasserstein": "regularize.config",
    "regularize.wasserstein_penalty": "research.regularize.wasserstein_penalty",
    "renamed_methods": "compat.renamed_methods",
    "runs.account.earlier_releases": "compat.stored_times",
    "runs.legacy_config": "compat.stored_config",
    "runs.record": "runs.metrics.metrics_file",
    "runs.schedulers.scheduler": "runs.schedulers.base",
    "runs.signals": "control.stop_request",
    "runs.table": "runs.config",
    "settings": "config_base",
    "stats": "noise",
    "stats.average": "noise.running_average",
    "stats.diversity": "research.noise.gradient_diversity",
    "stats.epoch": "research.noise.epoch_diversity",
    "stats.noise": "noise.noise_scale_estimate",
    "stats.per_sample": "research.noise.per_sample_gradients",
    "stats.skew": "noise.data_skew",
    "sync.downpour": "research.sync.downpour",
    "sync.elastic": "research.sync.elastic_averaging",
    "sync.elastic_averaging": "research.sync.elastic_averaging",
    "sync.fedaware": "research.sync.fedaware",
    "sync.gossip": "research.sync.gossip",
    "sync.gossip_mixing": "research.sync.gossip_mixing",
    "sync.leader": "research.sync.leader",
    "sync.leader_election_score": "research.sync.leader_election_score",
    "sync.outer": "sync.outer_optimizer",
    "sync.outer_optimiser": "sync.outer_optimizer",
    "sync.parameter_server": "research.sync.parameter_server",
    "sync.qsparse": "research.sync.qsparse",
    "sync.sparse_messages": "research.sync.sparse_messages",
    "sync.table": "sync.config",
    "table": "config_base",
    "torch_compat": "compat.torch_compat",
    "trainer.anomaly_monitor": "control.anomaly_monitor",
    "trainer.build_exchange_and_sync": "control.build_sync_rules",
    "trainer.control_plane": "control.control_plane",
    "trainer.cpu_affinity": "control.cpu_affinity",
    "trainer.device_setup": "control.device_setup",
    "trainer.loss_spike_detection": "control.loss_spike_detection",
    "trainer.rng_state": "control.rng_state",
    "trainer.run_manager": "control.run_manager",
    "trainer.slow_node_detection": "control.slow_node_detection",
    "trainer.stop_request": "control.stop_request",
    "transport.abort": "transport.failure_detection.abort",
    "transport.compile_caches": "host.compile_caches",
    "transport.io_progress_detection": "transport.failure_detection.io_progress_detection",
    "transport.launcher_env": "host.launcher_env",
    "transport.mpi.library": "transport.mpi.load_library",
    "transport.node_heartbeat": "transport.failure_detection.node_heartbeat",
    "transport.open_files": "host.open_files",
    "transport.peer_failure_detection": "transport.failure_detection.peer_failure_detection",
    "transport.private_tmpdir": "host.private_tmpdir",
    "transport.stall_diagnosis": "transport.failure_detection.stall_diagnosis",
    "transport.thread_stacks": "transport.failure_detection.thread_stacks",
    "transport.watchdog": "transport.failure_detection.watchdog",
    "transport.worker_sockets": "host.worker_sockets",
    # Names that have left a module or were renamed. The key has that module's current path.
    "research.batch.adabatch:AdaBatch": "batch.config:AdaBatch",
    "research.batch.divebatch:DiveBatch": "batch.config:DiveBatch",
    "research.batch.goodput:Goodput": "batch.config:Goodput",
    "cli.console_output:load_run_config": "cli.saved_config:load_run_config",
    "cli.main:export": "cli.export_model:export",
    "cli.main:logs": "cli.print_logs:logs",
    "cli.main:status": "cli.show_status:status",
    "cli.main:stop": "cli.stop_run:stop",
    "cli.main:train": "cli.train:train",
    "compress.int4:Bfloat16Codec": "compress.int4.codec:Bfloat16Codec",
    "compress.int4:Codec": "compress.int4.codec:Codec",
    "compress.int4:Int4Codec": "compress.int4.codec:Int4Codec",
    "compress.int4:NumbaInt4Codec": "compress.int4.codec:NumbaInt4Codec",
    "compress.int4:THRESHOLDS_T": "compress.int4.codec:THRESHOLDS_T",
    "compress.int4:decode_add_int4_chunks": "compress.int4.codec:decode_add_int4_chunks",
    "compress.int4:dequantize_chunks": "compress.int4.codec:dequantize_chunks",
    "compress.int4:encode_int4_chunks": "compress.int4.codec:encode_int4_chunks",
    "compress.int4:make_int4_codec": "compress.int4.codec:make_int4_codec",
    "compress.int4:quantize_chunks": "compress.int4.codec:quantize_chunks",
    "research.exchange.quantizer:Quantiser": "research.exchange.quantizer:Quantizer",
    "compress.topk.error_feedback:Vector": "compress.residual_buffers:Vector",
    "compress.topk.sparse_codec_batched:GpuSparseCodec": (
        "compress.topk.sparse_codec_batched:BatchedSparseCodec"
    ),
    "control.build_sync_rules:build_exchange_and_optimizer": (
        "trainer.build_exchange:build_exchange_and_optimizer"
    ),
    "exchange.build_context:ExchangeTable": "exchange.config:ExchangeTable",
    "exchange.compressed_base:Parts": "exchange.compressed_base:VectorSegmentPacker",
    "exchange.config:Quantise": "exchange.config:Quantize",
    "research.exchange.delayed_allreduce:Delayed": "exchange.config:Delayed",
    "research.exchange.powersgd:PowerSgd": "exchange.config:PowerSgd",
    "research.exchange.quantize:Quantise": "exchange.config:Quantize",
    "research.exchange.quantize:QuantiseExchange": "research.exchange.quantize:QuantizeExchange",
    "exchange.topk.gradient_shards:N_PHASE_COMMS": "exchange.senders:N_PHASE_COMMS",
    "exchange.topk.sparse_allgather:Gather": "exchange.topk.sparse_allgather:SparseAllgather",
    "exchange.topk.sparse_allgather:Sparse": "exchange.topk.sparse_collective:SparseCollective",
    "exchange.topk.sparse_collectives_batched:GpuSparseCollective": (
        "exchange.topk.sparse_collectives_batched:BatchedSparseCollective"
    ),
    "exchange.topk.sparse_collectives_batched:GpuSparseReduceScatter": (
        "exchange.topk.sparse_collectives_batched:BatchedSparseReduceScatter"
    ),
    "exchange:Exchange": "exchange.base:Exchange",
    "exchange:Quantise": "exchange:Quantize",
    "launch.install.command_runner:check_cxx17_compiler": (
        "launch.install.command_runner:check_cxx_compiler"
    ),
    "launch.install.horovod_build:replace_once": "launch.install.horovod_patches:replace_once",
    "launch.job_script:Parts": "compat.bash_snippets:SchedulerBashSnippets",
    "launch.job_script:SchedulerBashSnippets": "compat.bash_snippets:SchedulerBashSnippets",
    "launch.job_script:assemble_job_script": "compat.bash_snippets:assemble_job_script",
    "models.cnn:Cnn": "models.config:Cnn",
    "models.gpt:Gpt": "models.config:Gpt",
    "models.logistic:Logistic": "models.config:Logistic",
    "models.mlp:Mlp": "models.config:Mlp",
    "models.output_probe:preserve_generators": "models.module_snapshot:preserve_generators",
    "models.resnet20:Resnet20": "models.config:Resnet20",
    "optimizer.adamw:AdamW": "optimizer.config:AdamW",
    "optimizer.adamw:AdamWOptimiser": "optimizer.adamw:AdamWOptimizer",
    "optimizer.base:Optimiser": "optimizer.base:Optimizer",
    "optimizer.base:OptimiserTable": "optimizer.config:OptimizerTable",
    "optimizer.config:CustomOptimiser": "optimizer.config:CustomOptimizer",
    "optimizer.config:OptimiserConfig": "optimizer.config:OptimizerConfig",
    "optimizer.config:OptimiserTable": "optimizer.config:OptimizerTable",
    "optimizer.muon:MuonOptimiser": "optimizer.muon:MuonOptimizer",
    "optimizer.sgd:Sgd": "optimizer.config:Sgd",
    "optimizer.sgd:SgdOptimiser": "optimizer.sgd:SgdOptimizer",
    "optimizer:CustomOptimiser": "optimizer:CustomOptimizer",
    "optimizer:OptimiserConfig": "optimizer:OptimizerConfig",
    "regularize.config:RegulariserConfig": "regularize.config:RegularizerConfig",
    "regularize.config:RegulariserTable": "regularize.config:RegularizerTable",
    "research.regularize.gradient_noise:Noise": "regularize.config:Noise",
    "regularize.regularizers:Regulariser": "regularize.regularizers:Regularizer",
    "regularize:RegulariserConfig": "regularize:RegularizerConfig",
    "regularize:RegulariserTable": "regularize:RegularizerTable",
    "runs.checkpoint:CheckpointConfig": "runs.config:CheckpointConfig",
    "runs.metrics.metrics_file:RecordConfig": "runs.config:RecordConfig",
    "runs.metrics:RecordConfig": "runs.config:RecordConfig",
    "runs.schedulers.pbs:Pbs": "runs.schedulers.pbs:PbsScheduler",
    "runs.schedulers.slurm:Slurm": "runs.schedulers.slurm:SlurmScheduler",
    "research.sync.downpour:Downpour": "sync.config:Downpour",
    "research.sync.elastic_averaging:Elastic": "sync.config:Elastic",
    "research.sync.fedaware:FedAware": "sync.config:FedAware",
    "research.sync.gossip:Gossip": "sync.config:Gossip",
    "research.sync.qsparse:Qsparse": "sync.config:Qsparse",
    "sync.rule:Ground": "sync.rule:RuleContext",
    "trainer.startup_banner:find_changed_data_files": "trainer.run_start:find_changed_data_files",
    "trainer.startup_banner:log_run_start": "trainer.run_start:log_run_start",
    "trainer.startup_banner:open_progress_display": "trainer.run_start:open_progress_display",
    "transport.dense_reducer:make_gradient_reducer": "transport.dense_reducer:make_dense_reducer",
    "transport.mpi:MpiReducer": "transport.mpi_reducer:MpiReducer",
    "transport.mpi:facts": "transport.mpi:get_mpi_info",
    "transport.mpi:guard": "transport.mpi:get_abort_guard",
    "exchange.topk.density_schedule:DensityTuner": "research.exchange.density_tuner:DensityTuner",
    "exchange.topk.sparse_or_dense_choice:measure_network_cost_model": (
        "research.exchange.density_tuner:measure_network_cost_model"
    ),
}
"""The current location of each moved "module" or "module:name", relative to the package."""

_PREFIX = "hpctrain."
_MODULES_WITH_MOVED_NAMES = {old.partition(":")[0] for old in MOVED if ":" in old}


class MovedNameFinder(MetaPathFinder):
    """Import hook that resolves the paths in `MOVED`, and leaves all other imports alone."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a module that has moved or has lost a name, or else None."""
        if not name.startswith(_PREFIX) or target is not None:  # a reload has a target
            return None
        old = name.removeprefix(_PREFIX)
        parent, _, child = old.rpartition(".")
        if old in MOVED or parent in MOVED:
            new = MOVED.get(old) or f"{MOVED[parent]}.{child}"
            return spec_from_loader(name, _MovedModuleLoader(_PREFIX + new))
        if old in _MODULES_WITH_MOVED_NAMES and (spec := PathFinder.find_spec(name, path)):
            spec.loader = _MovedAttributeLoader(spec.loader)
            return spec
        return None


class _MovedModuleLoader(Loader):
    """Loads the module `new_name` in place of the requested one."""

    def __init__(self, new_name: str) -> None:
        self._new_name = new_name

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(self._new_name)
        self._own_spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Restore the module's own spec, which importlib has replaced with that of the old path."""
        module.__spec__ = self._own_spec


class _MovedAttributeLoader(Loader):
    """Gives a module a `__getattr__` for its moved names, and leaves the rest to its own loader."""

    def __init__(self, own_loader: Loader | None) -> None:
        self._own_loader = own_loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own_loader, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        # importlib reads `spec.loader` again, so the original loader executes the module's code.
        spec.loader = self._own_loader
        module = ModuleType(spec.name)
        vars(module)["__getattr__"] = partial(import_moved_name, spec.name)
        return module


def import_moved_name(module: str, name: str) -> Any:
    """Return the object that `module.name` named in an earlier release; else `AttributeError`."""
    location = MOVED.get(f"{module.removeprefix(_PREFIX)}:{name}")
    if location is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    new_module, _, new_name = location.partition(":")
    return getattr(importlib.import_module(_PREFIX + new_module), new_name)
