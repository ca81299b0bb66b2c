"""Builds a run from its configuration.

In order of dependency: folder, device, data, model, session, record.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch

from hpctrain.config.loader import Loaded, load
from hpctrain.config.resume_check import as_begun, config_of, require_same_settings
from hpctrain.config.run_config import Run
from hpctrain.data.node_staging import staged
from hpctrain.data.shared_memory import require_equal_counts
from hpctrain.data.spec import DataSets
from hpctrain.errors import say
from hpctrain.models import CustomModel
from hpctrain.models.compile_and_checkpoint import compile_layers, recompute_layers
from hpctrain.models.flat import FlatModel
from hpctrain.models.loss import require_classes
from hpctrain.models.warm_start import start_from
from hpctrain.runs.io_timeout import doing, told
from hpctrain.runs.lock.open_run import claimed
from hpctrain.trainer.cpu_affinity import find_cores
from hpctrain.trainer.device_setup import choose_device, choose_threads, numerics
from hpctrain.trainer.rng_state import RandomState
from hpctrain.trainer.run_manager import Keeper
from hpctrain.trainer.session import Session
from hpctrain.trainer.startup_banner import begin
from hpctrain.transport.abort import exit_code_of
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.watchdog import Watchdog

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Options:
    """What one start of a run is told beside its configuration."""

    out: Path | None = None
    """The run folder; None: the next free runs/NAME-NNN."""
    resume: str = "never"
    """"auto", "never", or the folder of the run to continue."""
    walltime_s: float | None = None
    """Save and stop before so many seconds have passed since the start."""
    dry_run: bool = False
    """Build everything, take one batch, write no file."""


@dataclass(frozen=True)
class World:
    """The ranks, and what only their transport can tell or do."""

    comm: Communicator
    facts: Callable[[], dict[str, str]] = dict
    """For env.json."""
    abort: Callable[[int], object] = os._exit
    """Ends all ranks with an exit code."""
    before_abort: Callable[[Callable[[int], None]], object] = lambda call: None
    """Takes what is called with the exit code before that."""


@contextmanager
def open_session(loaded: Loaded, world: World, options: Options) -> Iterator[Session]:
    """Collective. Everything a run needs, ready for its first or next step.

    Only local things are undone when an exception passes through: other ranks may not be coming.

    Raises:
        HpctrainError: what was asked for does not fit this place; nothing was overwritten.
    """
    comm = world.comm
    with ExitStack() as local:
        limits = loaded.run.watchdog
        watchdog = Watchdog(
            comm,
            (),
            limits.warn_s,
            limits.abort_s or None,
            say,
            world.abort,
            heartbeat_s=limits.heartbeat_s,
            start=doing,
        )
        local.callback(watchdog.silence)
        loaded, keeper = keep(loaded, comm, options, local, watchdog)
        run = loaded.run
        watchdog.judge_by(run.watchdog.warn_s, run.watchdog.abort_s or None)
        device = choose_device(run.train.device, comm, share=run.train.share_gpus)
        local.enter_context(numerics(run.train, device, fixed_shapes=_fixed_shapes(run)))
        choose_threads(run.train.threads, comm)
        cores = find_cores(comm)
        table = run.data.read_by(cores.readers) if device.type == "cuda" else run.data
        data = load_data(run.model_copy(update={"data": table}), comm)
        random = RandomState(run.seed, comm.rank)
        flat = build_model(run, data, device, random, comm, starts=keeper.found is None)
        session = Session(run, comm, data, random, flat, watchdog, keeper)
        exchange = session.exchange
        watchdog.expect_steps(
            exchange.bucket_names, lambda: exchange.current, own_pace=run.own_pace
        )
        resume(session)
        if comm.rank == 0:
            begin(session, loaded, world.facts(), cores)
        if keeper.claimed_run:
            # Kept as long as the process, so it may hold no tensors.
            world.before_abort(partial(session.journal.cut_short, session.clock))
            keeper.saves.reserve(session.parts())
        flat.train()
        try:
            yield session
        except BaseException as error:
            session.journal.end(session.clock, exit_code_of(error))
            raise
        watchdog.close()
        exchange.close()
        session.loader.close()
        data.close()


def keep(
    loaded: Loaded, comm: Communicator, options: Options, local: ExitStack, watchdog: Watchdog
) -> tuple[Loaded, Keeper]:
    """Collective. Claim the run folder; the configuration as the run in it has it.

    Raises:
        HpctrainError: the folder is taken or cannot be written, or holds a run that does not fit.
    """
    claimed_run = None
    if not options.dry_run:
        claimed_run = local.enter_context(
            claimed(loaded.run.name, options.out, options.resume, comm)
        )
        if claimed_run.checkpoint and loaded.source.startswith("embedded"):
            # Nobody named a configuration: the run keeps its own.
            loaded = load(config_of(claimed_run.folder.path), loaded.overrides)
        if comm.rank == 0:  # before minutes of loading
            require_same_settings(claimed_run.folder.path, loaded)
        if claimed_run.checkpoint:
            loaded = replace(loaded, run=as_begun(loaded.run, claimed_run.folder.path))
    keeper = Keeper(comm, claimed_run, loaded.run.checkpoint, options.walltime_s, local, watchdog)
    return loaded, keeper


def resume(session: Session) -> None:
    """Collective. Go on where the run folder's checkpoint was taken, if it has one."""
    keeper, random = session.keeper, session.random
    random.seed_rank(0)
    if keeper.claimed_run:
        checked = ("model", "average", "optimiser")
        keeper.require_finite(session.parts(), checked, may_recover=session.rules.mends)
    if found := keeper.found:
        session.load(keeper.restored(session.parts(), lazy=("model", "optimiser", "average")))
        if found.size != session.comm.size:
            random.seed_rank(session.clock.samples)
    metrics = keeper.claimed_run.folder.metrics if keeper.claimed_run else None
    session.best.remember(metrics, session.clock.step, session.comm)


def load_data(run: Run, comm: Communicator) -> DataSets:
    """Collective. One copy for each node, from its own disk where `data.stage` asks for that.

    Raises:
        ConfigError: a key of [data] does not fit.
        DataError: data are missing or damaged, or nodes hold different ones.
    """
    with told(f"reading the data: {run.data.described()}"):
        node = comm.node()
        source = run.data if isinstance(run.model, CustomModel) else run.data.in_pairs()
        source = staged(source, node, say if comm.rank == 0 else _log.info)
        data: DataSets = source.load(node, run.seed)
        require_equal_counts(data, comm)
    return data


def build_model(
    run: Run,
    data: DataSets,
    device: torch.device,
    random: RandomState,
    comm: Communicator,
    *,
    starts: bool = True,
) -> FlatModel:
    """Collective. The model with equal parameters on all ranks.

    `starts`: whether `model.start` is read; a checkpoint will follow where it is not.

    Raises:
        ConfigError: the model does not fit the data, or `model.start` not the model.
        DataError: `model.start` cannot be read, or there is one class only.
    """
    random.seed_model()
    dtype = torch.float64 if run.train.dtype == "float64" else torch.float32
    module = run.model.build(data.spec)
    require_classes(module, data)
    flat = FlatModel(module.to(device=device, dtype=dtype), run.exchange.comes_last)
    if starts and run.model.start and comm.rank == 0:
        say(start_from(flat.module, Path(run.model.start).expanduser()))
    flat.broadcast(comm)
    if run.train.recompute:
        recompute_layers(flat.module)
    if run.train.compile:
        compile_layers(flat.module, fixed_shapes=device.type == "cuda" and _fixed_shapes(run))
    return flat


def _fixed_shapes(run: Run) -> bool:
    """Whether the batches of a run have few shapes. Local."""
    return not (run.batch.adaptive or getattr(run.data, "collate", None))
