"""Collect and restore the checkpoint state of a script's models and tracked objects."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.utils.data import DataLoader

from hpctrain.custom_loop.core.multi_optimizer import unwrap_optimizers
from hpctrain.custom_loop.loader import wrappers
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.loader.resumable import ResumableLoader
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel, unwrap_model
from hpctrain.custom_loop.model.rng import LoopRngState
from hpctrain.custom_loop.resume import ddp_state, state_adapters, state_by_position
from hpctrain.custom_loop.resume.found_state import FOUND, FoundState
from hpctrain.custom_loop.resume.generators import find_generators
from hpctrain.custom_loop.resume.optimizer_state import OptimizerCheckpointer
from hpctrain.custom_loop.resume.schedule_rescaling import ScheduleRescaler
from hpctrain.custom_loop.resume.script_variables import VARIABLES, ScriptVariables
from hpctrain.custom_loop.resume.state_adapters import ModuleCheckpointer, StateDictCheckpointer
from hpctrain.custom_loop.resume.state_fingerprint import fingerprint_states
from hpctrain.data.generators import RNG_TYPES, is_rng
from hpctrain.errors import ConfigError, HpctrainError, UsageError
from hpctrain.params import stateful_objects
from hpctrain.params.dtensor import is_dtensor, reshard_fsdp2_parameters, shard_mesh_coordinates
from hpctrain.params.memory_format import match_optimizer_state_strides
from hpctrain.params.module_state import UNSAVED_KEY, describe_reordering, get_module_state
from hpctrain.runs.checkpoint.rank_consistency_check import RankConsistencySpec
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.state import FROM_RANK_0, State, strip_wrapper_prefixes
from hpctrain.transport.communicator import Communicator

_RESERVED_NAMES = frozenset({"random", "loop"})
"""Names of the components that every checkpoint has in addition to the script's objects."""
_LOADER_TYPES = (DataLoader, PositionTrackingLoader)
_MEMBER_TYPES = (*_LOADER_TYPES, *RNG_TYPES)
"""The types to search a wrapper for. A loader's own generators are saved with that loader."""


class ScriptCheckpointState:
    """Collects and restores the state of everything that a training script checkpoints.

    These are its models, its optimizers and the other objects that it passed to `track`. Each
    becomes a named part of the checkpoint, called a component. Collective to create.

    Args:
        comm: The communicator of the training ranks.
        models: The models of the script's loop handles.
        objects: The other objects given to `track`, by name.
        rng: The loop's RNG state.
        warnings: Receives warnings about state that cannot be saved or restored.

    Raises:
        UsageError: An object has no state that hpctrain could save, its name is reserved, or
            not all ranks give it.
    """

    def __init__(
        self,
        comm: Communicator,
        models: Sequence[CheckpointedModel],
        objects: Mapping[str, Any],
        rng: LoopRngState,
        warnings: ResumeWarnings,
    ) -> None:
        if reserved := sorted(_RESERVED_NAMES & objects.keys()):
            raise UsageError(f"track({reserved[0]}=...): this name is reserved; use another")
        _check_ranks_save_same_objects(comm, sorted(objects))
        self.models = models
        self._comm = comm
        self.world_size = comm.size
        self._warnings = warnings
        self._restored_fingerprint: object = None
        """The fingerprint of the modules and optimizers as `track` has restored them."""
        self.replicas = next((model.replicas for model in models if model.replicas), None)
        self.optimizers = [opt for model in models for opt in unwrap_optimizers(model.optimizer)]
        self.ddp_wrappers = [model.ddp for model in models if model.ddp is not None]
        self.bucket_orders = [ddp_state.BucketOrder(wrapper) for wrapper in self.ddp_wrappers]
        self._reordering = ""
        """Which layers have changed places since the checkpoint that is being restored, if any."""
        self._has_ddp_replicas = self.replicas is not None and bool(self.ddp_wrappers)
        self.modules = {f"model.{number}": model.user_model for number, model in enumerate(models)}
        known = {id(obj) for obj in (*self.optimizers, *map(unwrap_model, self.modules.values()))}
        self.objects = {n: obj for n, obj in objects.items() if id(unwrap_model(obj)) not in known}
        """The objects given to `track`, other than the handles' models and optimizers."""
        self.modules |= {n: obj for n, obj in self.objects.items() if isinstance(obj, nn.Module)}
        for module in self.modules.values():
            reshard_fsdp2_parameters(module)
        parameters = self.named_parameters().values()
        sharded: list[Any] = [p for p in parameters if is_dtensor(p)]
        self._shard_replica = _sharded_replica_index(comm, sharded[0]) if sharded else None
        rng.gpu = self.gpu = next((p.device for p in parameters if p.is_cuda), None)
        self.loader_wrappers: dict[str, Any] = {}
        """The objects that were given in place of the loader that they hold, by its name."""
        self._unwrap_loaders()
        saved = {n: self._as_stateful(n, obj, comm, rng) for n, obj in self.objects.items()}
        saved |= {f"optimizer.{number}": model.optimizer for number, model in enumerate(models)}
        self.loaders = {n: o for n, o in saved.items() if isinstance(o, PositionTrackingLoader)}
        generators = {n: o for n, o in self.objects.items() if is_rng(o)}
        for loader in self.loaders.values():
            loader.lookahead.rng = rng
            loader.lookahead.generators = generators
            loader.collate_state.tracked = list(find_generators(self.objects, None).values())
        self.adapters = {n: self._build_adapter(n, obj, sharded) for n, obj in saved.items()}
        self._optimizer_adapters = {
            name: a for name, a in self.adapters.items() if isinstance(a, OptimizerCheckpointer)
        }
        self.rescaler = ScheduleRescaler(comm, self.objects, self.loaders, warnings)
        self.found = FoundState(self)
        """Saves the schedulers, scalers and similar objects that the script has not given."""
        self.variables = ScriptVariables(self, self.found.untracked, warnings.warn)
        for wrapper, order in zip(self.ddp_wrappers, self.bucket_orders, strict=True):
            states = ddp_state.comm_hook_states(wrapper)
            # A hook keeps its state by bucket, so it is of use only with the same buckets.
            if states and order.can_be_restored(states):
                self.found.adopt_hook_states(states)

    def _unwrap_loaders(self) -> None:
        """Replace each wrapper among the objects with its loader and its random generators."""
        for name, value in list(self.objects.items()):
            if isinstance(value, dict) or hasattr(value, "load_state_dict"):  # saved as it is
                continue
            loaders = wrappers.find_members(value, lambda m: isinstance(m, _LOADER_TYPES))
            if len(loaders) > 1:
                paths = ", ".join(name + path for path in loaders)
                raise UsageError(f"{name} holds several loaders. Give track each of them: {paths}")
            if loaders:
                self.loader_wrappers[name] = value
                (self.objects[name],) = loaders.values()
                rngs = wrappers.find_members(value, lambda m: isinstance(m, _MEMBER_TYPES))
                for path, member in rngs.items():
                    if not isinstance(member, _LOADER_TYPES):
                        self.objects[name + path] = member

    def _as_stateful(self, name: str, value: Any, comm: Communicator, rng: LoopRngState) -> Any:
        """Return the object itself if it has `state_dict()`, or else a wrapper that adds one."""
        if isinstance(value, dict):
            return state_adapters.DictAsStateful(value)
        if isinstance(value, DataLoader):
            return ResumableLoader(name, value, comm, rng)
        if hasattr(value, "load_state_dict"):
            return value
        is_immutable = isinstance(value, (tuple, type))
        is_mutable = not is_immutable and stateful_objects.get_object_state(value) is not None
        if is_mutable or any(value is state for state in self.comm_hook_states()):
            return state_adapters.AttributesAsStateful(value)
        raise UsageError(
            f"track cannot save {name}: no state_dict() and load_state_dict(); put numbers, "
            "tensors and lists of your own into a dictionary. In place of a prefetcher that holds "
            "only an iterator, give track the DataLoader, and create the prefetcher afterwards"
        )

    def _build_adapter(self, name: str, value: Any, sharded: list[Any]) -> StateDictCheckpointer:
        """Return the helper that saves and restores an optimizer, a module or another object."""
        if hasattr(value, "param_groups"):
            return OptimizerCheckpointer(name, value, sharded, self.gpu, self.named_parameters)
        kind = ModuleCheckpointer if isinstance(value, nn.Module) else StateDictCheckpointer
        adapter = kind(name, value, sharded, self.gpu)
        if isinstance(value, (state_adapters.DictAsStateful, state_adapters.AttributesAsStateful)):
            adapter.models = [*self.modules.values(), *self.ddp_wrappers]
        return adapter

    def comm_hook_states(self) -> list[Any]:
        """Return the states of the communication hooks of the script's DDP wrappers. Local."""
        return [state for ddp in self.ddp_wrappers for state in ddp_state.comm_hook_states(ddp)]

    def named_parameters(self) -> dict[str, Tensor]:
        """Return the parameters of all checkpointed modules, keyed by "MODULE/PARAMETER". Local.

        MODULE is the module's name in the checkpoint, such as "model.0".
        """
        return {
            f"{part}/{strip_wrapper_prefixes(name)}": parameter
            for part, module in self.modules.items()
            for name, parameter in module.named_parameters()
        }

    @property
    def model_and_optim_names(self) -> list[str]:
        """The names under which models and optimizers are stored in a checkpoint.

        Their values must not be inf or NaN.
        """
        return [*(f"model.{n}" for n in range(len(self.models))), *self._optimizer_adapters]

    def collect_state(self) -> dict[str, State]:
        """Return the state of all models and registered objects by name, for a checkpoint.

        Tensors are not copied. Collective.
        """
        parts: dict[str, State] = {}
        for number, model in enumerate(self.models):  # first, since FSDP2 may have to reshard
            parts |= model.checkpoint_states(str(number))
        parts |= {name: adapter.state() for name, adapter in self.adapters.items()}
        for name in self._untrained_names():
            parts[name].counters[FROM_RANK_0] = True
        for name, part in parts.items():
            if reason := part.counters.get(UNSAVED_KEY):
                self._warnings.warn("state", f"{name} is not saved completely: {reason}")
        found = self.found.state()  # first, since the variables leave out what it has found
        return self._with_replicas(parts) | {FOUND: found, VARIABLES: self.variables.state()}

    def _trained_names(self) -> set[str]:
        """Return the names of the models, the optimizers, and other modules that these train."""
        optimizers = [adapter.obj for adapter in self._optimizer_adapters.values()]
        trained = {id(p) for opt in optimizers for g in opt.param_groups for p in g["params"]}
        modules = {n for n, m in self.modules.items() if trained & set(map(id, m.parameters()))}
        return {*self.model_and_optim_names, *modules}

    def _untrained_names(self) -> set[str]:
        """Return the names of the objects that the script updates itself, such as an EMA."""
        return self.adapters.keys() - self._trained_names() - self.loaders.keys()

    def _with_replicas(self, parts: dict[str, State]) -> dict[str, State]:
        """Label the tensors with their replica, and add the assignment of ranks to replicas."""
        parts = self._tag_tensors_with_replica(parts)
        if self.replicas is not None:
            replica_of_rank = " ".join(map(str, self.replicas.replica_of_rank))
            parts["replicas"] = State(counters={"of_rank": replica_of_rank})
        return parts

    def module_and_optimizer_states(self) -> dict[str, State]:
        """Return the states of the modules and optimizers, the large parts of a checkpoint. Local.

        They determine how much staging memory is reserved for writing checkpoints.
        """
        parts = {name: get_module_state(module) for name, module in self.modules.items()}
        parts |= {name: adapter.state() for name, adapter in self._optimizer_adapters.items()}
        return self._with_replicas(parts)

    def cross_rank_equality_specs(
        self, parts: Mapping[str, State]
    ) -> dict[str, RankConsistencySpec]:
        """Return, for each part of a checkpoint, which values all ranks must share. Collective."""
        # Only trained objects count as sharded. Others, such as an EMA, may differ because of each
        # rank's initial values, and rank 0's copy is then used for all ranks.
        sharded = self._trained_names()
        # A loader from `share` has the same state on all ranks, unless it holds the random states
        # of prefetched batches or of its collate function. All other objects may differ by rank.
        expectations = {
            name: RankConsistencySpec(sharded=name in sharded)
            for name, adapter in self.adapters.items()
            if name not in self.loaders
            or isinstance(adapter.obj, ResumableLoader)
            or any(self._comm.allgather_json(adapter.obj.has_random_states))
        }
        expectations[FOUND] = expectations[VARIABLES] = RankConsistencySpec()
        for number, model in enumerate(self.models):
            equal: list[str] = []
            if model.is_attached:
                equal = [n for n in parts[f"model.{number}"].tensors if n.startswith("param.")]
            elif model.ddp is not None:
                equal = ddp_state.replicated_parameter_names(model.ddp, self._comm.size)
            if self._has_ddp_replicas and f"exchange.{number}" in parts:
                # Each replica's residual has its own loss scale.
                expectations[f"exchange.{number}"] = RankConsistencySpec()
            expectations[f"model.{number}"] = RankConsistencySpec(equal, sharded=True)
        return expectations

    def checkpoint_parts_to_load(
        self, checkpoint: Path, stored: Mapping[str, State], current: dict[str, State]
    ) -> dict[str, State]:
        """Return which parts of a checkpoint, and which tensor shards, this rank must read. Local.

        Args:
            checkpoint: The checkpoint's directory.
            stored: The checkpoint's components, without their tensors.
            current: The script's components before the restore.

        Raises:
            ConfigError: The checkpoint holds an object that the script no longer gives.
        """
        missing = current.keys() - stored.keys() - {FOUND, VARIABLES}
        surplus = stored.keys() - current.keys()
        may_be_added = self.objects.keys() - self.loaders.keys()
        if surplus or missing - may_be_added:
            differences = []
            if missing:
                differences.append(f"lacks {sorted(missing)}, which the script gives")
            if surplus:
                differences.append(f"holds {sorted(surplus)}, which the script does not give")
            raise ConfigError(
                f"{checkpoint}: {', and '.join(differences)}. Give track the objects, the exchange "
                "and the rules that the run was started with, or another folder"
            )
        for name in sorted(missing):
            self._warnings.warn(
                "changed",
                f"{name} was not given to track when the checkpoint was saved. Unless hpctrain had "
                "found it by itself, it starts from the state that the script has given it",
            )
        self.found.begin_resume(missing)
        current = {name: part for name, part in current.items() if name in stored}
        modules = [name for name in self.modules if name in current]
        reorderings = (describe_reordering(stored[name], current[name]) for name in modules)
        self._reordering = next(filter(None, reorderings), "")
        if self._shard_replica:
            adapters = ((name, a) for name, a in self.adapters.items() if name in stored)
            shards = {name: a.local_shards_to_load(stored[name]) for name, a in adapters}
            current |= self._tag_tensors_with_replica(shards)
        return current

    def restore_objects(self, checkpoint: Path, parts: dict[str, State], *, at_batch: bool) -> None:
        """Restore the script's models, optimizers and other objects from a checkpoint.

        Collective.

        Args:
            checkpoint: The checkpoint's directory, for messages.
            parts: The components that were read from it.
            at_batch: False inside `track`. True before the first batch, when everything but the
                loaders is restored again, since the script may have changed state in between.
                The models and optimizers are skipped then if none of them has changed.

        Raises:
            ConfigError: A component could not be restored; the message gives the cause.
        """
        if self._reordering and not at_batch:
            with _wrap_restore_errors(checkpoint, "the order of the parameters"):
                parameters = self.named_parameters()
                state_by_position.refuse(parts, self.modules, parameters, self._reordering)
        optimizers = self._optimizer_adapters
        for name, adapter in self.adapters.items():
            is_restored_loader = at_batch and name in self.loaders
            if name in parts and name not in optimizers and not is_restored_loader:
                with _wrap_restore_errors(checkpoint, name):
                    adapter.load_state(parts[name])
                if at_batch and adapter.unrestored:
                    self._warnings.warn(
                        "state",
                        f"{name} held a {adapter.unrestored[0]}, which a resume cannot create. "
                        "Create it before track is called",
                    )
        if at_batch:
            for loader in self.loaders.values():
                loader.collate_state.restore()
        # The models are restored after the other objects, whose load hooks may change a model.
        # Reading is collective, so it is skipped only if the state is unchanged on all ranks.
        is_as_restored = at_batch and all(
            self._comm.allgather_json(self._fingerprint() == self._restored_fingerprint)
        )
        for number, model in enumerate(self.models):
            with _wrap_restore_errors(checkpoint, "the model"):
                model.load_checkpoint_states(str(number), dict(parts), weights=not is_as_restored)
        if not is_as_restored:
            self._restore_optimizers(checkpoint, parts, at_batch=at_batch)
        self.found.restore(parts.get(FOUND, State()), at_batch=at_batch)
        if not at_batch:
            self.variables.load_state(parts.get(VARIABLES, State()))
        if not at_batch and not self._lacks_param_groups(parts):
            self._restored_fingerprint = self._fingerprint()

    def _restore_optimizers(
        self, checkpoint: Path, parts: Mapping[str, State], *, at_batch: bool
    ) -> None:
        for name, optimizer in self._optimizer_adapters.items():
            # The script may still add the missing groups itself, at the start of the epoch.
            if name in parts and (at_batch or not optimizer.lacks_param_groups(parts[name])):
                is_internal_name = "." in name  # such as "optimizer.0"
                label = "the optimizer" if is_internal_name else name
                with _wrap_restore_errors(checkpoint, label):
                    optimizer.load_state(parts[name])
        for opt in self.optimizers:
            match_optimizer_state_strides(opt)

    def _fingerprint(self) -> object:
        return fingerprint_states(self.module_and_optimizer_states().values())

    def _lacks_param_groups(self, parts: Mapping[str, State]) -> bool:
        """Return True if an optimizer lacks saved parameter groups, which delays its restore."""
        optimizers = self._optimizer_adapters.items()
        return any(name in parts and o.lacks_param_groups(parts[name]) for name, o in optimizers)

    def rescale_schedules(self, parts: Mapping[str, State]) -> None:
        """Adapt the schedulers that `restore_objects` has loaded to their new length. Local."""
        if not self._lacks_param_groups(parts):
            self.rescaler.move_schedules()

    def ddp_bucket_orders(self) -> str:
        """Return the order of the parameters in each DDP wrapper's buckets, as JSON. Collective."""
        saved = [*self.objects.values(), *(found.obj for found in self.found.hooks)]
        return json.dumps([order.save(saved) for order in self.bucket_orders])

    def restore_ddp_buckets(self, orders: str) -> None:
        """Rebuild DDP's buckets in their saved order, before any state is loaded. Collective."""
        for order, saved in zip(self.bucket_orders, json.loads(orders), strict=False):
            if saved and dist.is_initialized():  # a complete run may have destroyed its group
                order.restore(saved)

    def _tag_tensors_with_replica(self, parts: dict[str, State]) -> dict[str, State]:
        """Label checkpoint tensors with the index of the model replica that they belong to.

        This applies to independently trained replicas, and to the copies of a sharded model.
        """
        if self._shard_replica is not None:
            index, count = self._shard_replica
            are_equal = count > 1 and (self.replicas is None or self.replicas.n_replicas == 1)
            for part in parts.values():
                for name, placed in part.tensors.items():
                    if placed.pieces and placed.resize == "keep":
                        pieces = replace(placed.pieces, party=index, parties=count)
                        part.tensors[name] = replace(placed, pieces=pieces, is_common=are_equal)
        if self.replicas is not None:
            mark = self.replicas.mark_state_per_replica
            parts = {
                name: part if self._differs_by_rank(name) else mark(part)
                for name, part in parts.items()
            }
        return parts

    def _differs_by_rank(self, name: str) -> bool:
        """Return True if a component may differ between the ranks of one DDP replica."""
        is_trained = name in self.modules or name in self._optimizer_adapters
        return bool(self._has_ddp_replicas and name in self.adapters and not is_trained)


def _check_ranks_save_same_objects(comm: Communicator, names: list[str]) -> None:
    """Raise unless all ranks register the same object names for checkpointing. Collective.

    Otherwise the checkpoint could not be resumed.
    """
    by_rank = comm.allgather_json(names)
    differing = [rank for rank, other in enumerate(by_rank) if other != by_rank[0]]
    if differing:
        rank = differing[0]
        raise UsageError(
            f"rank 0 gives track {by_rank[0]}, and rank {rank} gives {by_rank[rank]}. All ranks "
            "must give the same names. Put what only one rank has into a dictionary, which may "
            "be empty on the others"
        )


@contextmanager
def _wrap_restore_errors(checkpoint: Path, component: str) -> Iterator[None]:
    """Turn an error during a restore into a `ConfigError` that names component and cause."""
    remedy = "To begin another run, give a new folder: track(out=...) or hpctrain run --out"
    try:
        yield
    except ConfigError as error:  # hpctrain has compared names and shapes
        raise ConfigError(
            f"{checkpoint} does not fit this script: {component} has changed since: "
            f"{str(error).rstrip('.')}. {remedy}"
        ) from error
    except (HpctrainError, OSError, MemoryError, torch.cuda.OutOfMemoryError):
        raise
    except Exception as error:
        raise ConfigError(
            f"{checkpoint}: {component} could not be restored: {type(error).__name__}: "
            f"{str(error).rstrip('.')}. {remedy}"
        ) from error


def _sharded_replica_index(comm: Communicator, parameter: Any) -> tuple[int, int]:
    """Return which copy of a sharded model this rank belongs to, and how many copies exist.

    Collective.
    """
    shard_of_rank = comm.allgather_json(shard_mesh_coordinates(parameter))
    own_shard = shard_of_rank[comm.rank]
    n_earlier_copies = shard_of_rank[: comm.rank].count(own_shard)
    n_copies = max(shard_of_rank.count(shard) for shard in shard_of_rank)
    return n_earlier_copies, n_copies
