"""All that a checkpoint holds of a script's models and of the objects that it gave to `track`."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from hpctrain.custom_loop.grad_sync.reducer import AttachedModel
from hpctrain.custom_loop.loader.base import TrackedLoader
from hpctrain.custom_loop.loader.resumable import GivenLoader
from hpctrain.custom_loop.multi_optimizer import each
from hpctrain.custom_loop.resume import ddp_state
from hpctrain.custom_loop.resume.optimizer_state import KeptOptimizer
from hpctrain.custom_loop.resume.state_adapters import Attributes, Entries, Kept, KeptModule
from hpctrain.custom_loop.rng import LoopRandomState
from hpctrain.custom_loop.tracked_model import Model, unwrapped
from hpctrain.errors import ConfigError, HpctrainError, UsageError
from hpctrain.models import stateful_objects
from hpctrain.models.dtensor import is_spread, reshard, slot_of
from hpctrain.models.memory_format import lay_like_parameters
from hpctrain.models.module_state import UNSAVED, module_state
from hpctrain.runs.checkpoint.replica_consistency import Expectation
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.state import State, plain_name
from hpctrain.transport.communicator import Communicator

_RESERVED = frozenset({"random", "loop"})
"""Parts of every checkpoint, beside the objects of the script."""


class ScriptState:
    """Turns models and objects into parts of a checkpoint, and back. Collective to create.

    Args:
        comm: The ranks.
        models: The models of the script's doors.
        objects: What else the script gave, by name.
        random: The loop's random generators.
        warnings: Takes what cannot be saved or restored.

    Raises:
        UsageError: An object has no state that hpctrain could save, its name is reserved, or
            not all ranks give it.
    """

    def __init__(
        self,
        comm: Communicator,
        models: Sequence[Model | AttachedModel],
        objects: Mapping[str, Any],
        random: LoopRandomState,
        warnings: ResumeWarnings,
    ) -> None:
        if taken := sorted(_RESERVED & objects.keys()):
            raise UsageError(f"sync.track({taken[0]}=...): hpctrain's own; take another name")
        _require_same_names(comm, sorted(objects))
        self.models, self._size, self._warnings = models, comm.size, warnings
        self.replicas = next((model.replicas for model in models if model.replicas), None)
        self.optimizers = [one for model in models for one in each(model.optimizer)]
        self.wrappers = [m.ddp for m in models if isinstance(m, Model) and m.ddp is not None]
        self.modules = {f"model.{number}": model.given for number, model in enumerate(models)}
        known = {id(one) for one in (*self.optimizers, *map(unwrapped, self.modules.values()))}
        self.given = {n: one for n, one in objects.items() if id(unwrapped(one)) not in known}
        """The script's other objects, as it gave them."""
        self.modules |= {n: one for n, one in self.given.items() if isinstance(one, nn.Module)}
        for module in self.modules.values():
            reshard(module)
        parameters = self.named_parameters().values()
        spread: list[Any] = [p for p in parameters if is_spread(p)]
        self._party = _party_of(comm, spread[0]) if spread else None
        random.gpu = self.gpu = next((p.device for p in parameters if p.is_cuda), None)
        saved = {name: self._savable(name, one, comm, random) for name, one in self.given.items()}
        saved |= {f"optimizer.{number}": model.optimizer for number, model in enumerate(models)}
        self.loaders = {name: one for name, one in saved.items() if isinstance(one, TrackedLoader)}
        self.kept = {name: self._kept(name, one, spread) for name, one in saved.items()}

    def _savable(self, name: str, value: Any, comm: Communicator, random: LoopRandomState) -> Any:
        """Return the object, or an adapter that gives it a `state_dict()`."""
        if isinstance(value, dict):
            return Entries(value)
        if isinstance(value, DataLoader):
            return GivenLoader(name, value, comm, random)
        if hasattr(value, "load_state_dict"):
            return value
        is_mutable = (
            not isinstance(value, (tuple, type)) and stateful_objects.state_of(value) is not None
        )
        if is_mutable or any(value is state for state in self.hook_states()):
            return Attributes(value)
        raise UsageError(
            f"{name}: no state_dict() and load_state_dict(); put numbers, tensors and lists of "
            "your own into a dictionary, and a loader into a DataLoader of torch"
        )

    def _kept(self, name: str, value: Any, spread: Sequence[nn.Parameter]) -> Kept:
        if hasattr(value, "param_groups"):
            return KeptOptimizer(name, value, spread, self.gpu, self.named_parameters)
        return (KeptModule if isinstance(value, nn.Module) else Kept)(name, value, spread, self.gpu)

    def hook_states(self) -> list[Any]:
        """Return the states of the communication hooks of the script's DDP wrappers. Local."""
        return [state for wrapper in self.wrappers for state in ddp_state.hook_states(wrapper)]

    def named_parameters(self) -> dict[str, Tensor]:
        """Return the parameters of all saved modules by "PART/NAME". Local."""
        return {
            f"{part}/{plain_name(name)}": parameter
            for part, module in self.modules.items()
            for name, parameter in module.named_parameters()
        }

    @property
    def trained(self) -> list[str]:
        """The names of the parts with models and optimizers, which must stay finite."""
        optimizers = [name for name, kept in self.kept.items() if isinstance(kept, KeptOptimizer)]
        return [*(f"model.{number}" for number in range(len(self.models))), *optimizers]

    def parts(self) -> dict[str, State]:
        """Return the present state by part; the tensors alias live memory. Collective."""
        parts: dict[str, State] = {}
        for number, model in enumerate(self.models):  # first, since FSDP2 may have to reshard
            parts |= model.states(str(number))
        parts |= {name: kept.state() for name, kept in self.kept.items()}
        for name, part in parts.items():
            if reason := part.counters.get(UNSAVED):
                self._warnings.warn("state", f"{name} is not saved completely: {reason}")
        parts = self._placed(parts)
        if self.replicas is not None:
            parts["replicas"] = State(
                counters={"of_rank": " ".join(map(str, self.replicas.of_rank))}
            )
        return parts

    def large_parts(self) -> dict[str, State]:
        """Return the parts with modules and optimizers, to reserve memory for. Local."""
        parts = {name: module_state(module) for name, module in self.modules.items()}
        optimizers = {n: kept for n, kept in self.kept.items() if isinstance(kept, KeptOptimizer)}
        return self._placed(parts | {name: kept.state() for name, kept in optimizers.items()})

    def expectations(self, parts: Mapping[str, State]) -> dict[str, Expectation]:
        """Return which of the parts are compared between the ranks, and how. Local."""
        optimizers = [kept.kept for kept in self.kept.values() if isinstance(kept, KeptOptimizer)]
        trained = {id(p) for one in optimizers for g in one.param_groups for p in g["params"]}
        # Averaged weights may differ by each rank's initial values; rank 0's then serve all.
        sharded = set(self.trained) | {
            name
            for name, module in self.modules.items()
            if not trained.isdisjoint(map(id, module.parameters()))
        }
        found = {
            name: Expectation(sharded=name in sharded)
            for name, kept in self.kept.items()
            if name not in self.loaders or isinstance(kept.kept, GivenLoader)
        }
        for number, model in enumerate(self.models):
            equal: list[str] = []
            if isinstance(model, AttachedModel):
                equal = [n for n in parts[f"model.{number}"].tensors if n.startswith("param.")]
            elif model.ddp is not None:
                equal = ddp_state.equal_parameters(model.ddp, self._size)
            found[f"model.{number}"] = Expectation(equal, sharded=True)
        return found

    def wanted(
        self, checkpoint: Path, stored: Mapping[str, State], own: dict[str, State]
    ) -> dict[str, State]:
        """Return the parts to read from a checkpoint, with the shards that this rank takes. Local.

        Args:
            checkpoint: Its folder.
            stored: Its counters.
            own: The parts as they are before the restore.

        Raises:
            ConfigError: The checkpoint holds an object that the script no longer gives.
        """
        missing, surplus = own.keys() - stored.keys(), stored.keys() - own.keys()
        if surplus or not missing <= self.given.keys() - self.loaders.keys():
            raise ConfigError(
                f"{checkpoint}: lacks {sorted(missing) or 'nothing'}, and has besides "
                f"{sorted(surplus) or 'nothing'}. Give sync.track the objects that the run was "
                "started with, or another folder"
            )
        for name in sorted(missing):
            self._warnings.warn(
                "changed",
                f"{name} was not given to track when the checkpoint was saved. It starts from the "
                "state that the script has given it, and is saved from now on",
            )
        own = {name: part for name, part in own.items() if name in stored}
        if self._party:
            kept = {name: one for name, one in self.kept.items() if name in stored}
            own |= self._placed({name: one.expected(stored[name]) for name, one in kept.items()})
        return own

    def load(self, checkpoint: Path, parts: Mapping[str, State], *, at_batch: bool) -> None:
        """Restore the models and objects. Collective.

        Args:
            checkpoint: Its folder, for messages.
            parts: What was read from it.
            at_batch: False inside `track`. True before the first batch, when all but the loaders is
                restored again, since the script may have changed something on its way there.

        Raises:
            ConfigError: A part could not be restored; the message gives the cause.
        """
        optimizers = {n: kept for n, kept in self.kept.items() if isinstance(kept, KeptOptimizer)}
        for name, kept in self.kept.items():
            if name in parts.keys() - optimizers.keys() and not (at_batch and name in self.loaders):
                with _restoring(checkpoint, name):
                    kept.load_state(parts[name])
        for number, model in enumerate(self.models):
            with _restoring(checkpoint, "the model"):
                model.load_states(str(number), dict(parts))
        for name, optimizer in optimizers.items():
            # The script may still add the missing groups itself, at the start of the epoch.
            if name in parts and (at_batch or not optimizer.lacks_groups(parts[name])):
                with _restoring(checkpoint, "the optimizer" if "." in name else name):
                    optimizer.load_state(parts[name])
        for one in self.optimizers:
            lay_like_parameters(one)

    def bucket_orders(self) -> str:
        """Return, as JSON, the order of DDP's buckets where a saved hook's state follows it."""
        return json.dumps(
            [self._saves_hook(w) and ddp_state.bucket_order(w) for w in self.wrappers]
        )

    def restore_buckets(self, orders: str) -> None:
        """Lay out DDP's buckets as `bucket_orders` told, before anything is loaded. Collective."""
        for wrapper, order in zip(self.wrappers, json.loads(orders), strict=False):
            if order:
                ddp_state.restore_bucket_order(wrapper, order)

    def _saves_hook(self, wrapper: Any) -> bool:
        given = {id(one) for one in self.given.values()}
        return any(id(state) in given for state in ddp_state.hook_states(wrapper))

    def _placed(self, parts: dict[str, State]) -> dict[str, State]:
        """Mark which copy of a sharded model, and which replica, each tensor belongs to."""
        if self._party is not None:
            party, parties = self._party
            for part in parts.values():
                for name, placed in part.tensors.items():
                    if placed.pieces and placed.resize == "keep":
                        pieces = replace(placed.pieces, party=party, parties=parties)
                        part.tensors[name] = replace(placed, pieces=pieces)
        if self.replicas is not None:
            parts = {name: self.replicas.each_its_own(part) for name, part in parts.items()}
        return parts


def _require_same_names(comm: Communicator, names: list[str]) -> None:
    """Refuse objects that only some ranks give: no resume could restore them. Collective."""
    by_rank = comm.allgather_json(names)
    if rank := next((rank for rank, other in enumerate(by_rank) if other != by_rank[0]), None):
        raise UsageError(
            f"rank 0 gives track {by_rank[0]}, and rank {rank} gives {by_rank[rank]}. All ranks "
            "must give the same names. Put what only one rank has into a dictionary, which may "
            "be empty on the others"
        )


@contextmanager
def _restoring(checkpoint: Path, what: str) -> Iterator[None]:
    """Say which part failed to load, with the real cause."""
    remedy = "To begin another run, give a new folder: track(out=...) or hpctrain run --out"
    try:
        yield
    except ConfigError as error:  # hpctrain has compared names and shapes
        raise ConfigError(
            f"{checkpoint} does not fit this script: {what} has changed since: "
            f"{str(error).rstrip('.')}. {remedy}"
        ) from error
    except (HpctrainError, OSError, MemoryError, torch.cuda.OutOfMemoryError):
        raise
    except Exception as error:
        raise ConfigError(
            f"{checkpoint}: {what} could not be restored: {type(error).__name__}: "
            f"{str(error).rstrip('.')}. {remedy}"
        ) from error


def _party_of(comm: Communicator, part: Any) -> tuple[int, int]:
    """Return this rank's copy of a sharded model, and the number of copies. Collective."""
    told = comm.allgather_json(slot_of(part))
    return told[: comm.rank].count(told[comm.rank]), max(map(told.count, told))
