"""Contract checks for a user-defined method: those of the built-in ones, and whole trainings."""

from __future__ import annotations

import importlib
import inspect
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from contract import entry_points, exchanges, policies, regularizers, rules
from contract.rig import ExchangeCase, ExchangeRig
from hpctrain.batch import AdaptiveTable, BatchTable
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.exchange import ExchangeTable
from hpctrain.regularize import RegularizerTable
from hpctrain.sync import RuleTable
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads
from tests.support.trained import trained

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

Check = Callable[[], object]
SECTIONS = {
    ExchangeTable: "exchange",
    RuleTable: "sync",
    BatchTable: "batch",
    RegularizerTable: "regulariser",
}
RUN: dict[str, Any] = {
    "data": {"kind": "digits"},
    "model": {"kind": "mlp", "widths": [12]},
    "lr": {"base": 0.01},
    "batch": {"batch_global": 32},
    "train": {"steps": 12, "device": "cpu"},
    "checkpoint": {"every_steps": 7},
    "evaluate": {"every_epochs": 0},
    "record": {"progress": "none"},
}


def load_method(kind: str, keys: str) -> tuple[str, Any, dict[str, Any]]:
    """Return a user-defined method's section, its settings, and a configuration that uses it.

    Args:
        kind: The configuration class, as "module:Class".
        keys: Its keys, as the contents of a TOML inline table.

    Raises:
        ConfigError: the class does not exist or rejects the keys.
    """
    table = {"kind": kind} | tomllib.loads(f"keys = {{{keys}}}")["keys"]
    module, _, name = kind.partition(":")
    sys.path.append(str(Path.cwd()))
    cls = None
    with suppress(ModuleNotFoundError):  # loading the configuration gives a better error
        cls = getattr(importlib.import_module(module), name, None)
    bases = [base for base in SECTIONS if inspect.isclass(cls) and issubclass(cls, base)]
    section = SECTIONS[bases[0]] if bases else "exchange"  # its error explains the problem
    if bases and issubclass(cls, AdaptiveTable):
        table = {"batch_global": 32, "batch_max": 256} | table
    is_list = section in ("sync", "regulariser")
    tree = RUN | {section: [table] if is_list else table}
    if section == "sync":
        tree |= {"exchange": {"kind": "none"}}
    run = load_config_from_dict(tree).run
    config = getattr(run, section)[0] if is_list else getattr(run, section)
    return section, config, tree


def collect_checks(kind: str, keys: str) -> dict[str, Check]:
    """Return the checks on threads that apply to the method of `load_method`, by name."""
    section, config, tree = load_method(kind, keys)
    checks = {"resumed": partial(resumed_run_matches_uninterrupted, tree)}
    if section in ("exchange", "sync"):
        checks["configured_run_on_gpu"] = partial(entry_points.check_configured_run, tree, config)
    if entry_points.fits_scripts(config):
        checks["attach_or_reconcile"] = partial(entry_points.check_loop_without_ddp, config)
    if section == "exchange":
        row = make_exchange_case(config)
        for number, check in enumerate(exchanges.CHECKS):
            node_of = [0, 1] if number % 2 == 0 else [0, 1, 1]
            checks[check.__name__] = partial(run_check_on_threads, partial(check, row=row), node_of)
    elif section == "sync":
        checks["state_continues_bitwise"] = partial(
            run_check_on_threads, partial(rules.state_continues_bitwise, config=config), [0, 1, 1]
        )
        if not config.counts_from_start:
            checks["one_rank_is_a_no_op"] = partial(
                run_check_on_threads, partial(rules.one_rank_is_a_no_op, config=config), [0, 1]
            )
    else:
        for check in (policies if section == "batch" else regularizers).CHECKS:
            checks[check.__name__] = partial(check, config)
    return checks


def run_check_on_threads(check: Callable[[Communicator], object], node_of: list[int]) -> None:
    """Run a check with one thread per rank; `node_of` gives each rank's node."""
    try:
        run_threads(len(node_of), check, node_of=node_of)
    except RankError as error:
        raise (error.__cause__ or error) from None  # hide the thread harness


def make_exchange_case(config: ExchangeTable) -> ExchangeCase:
    """Wrap an exchange configuration, and detect whether it must conserve the gradient sum."""

    def has_residual(comm: Communicator) -> bool:
        rig = ExchangeRig(comm, ExchangeCase("own", config))
        result = "residual" in rig.exchange.state().tensors
        rig.exchange.close()
        return result

    return ExchangeCase("own", config, sums=config.exact or run_threads(2, has_residual)[0])


def resumed_run_matches_uninterrupted(tree: dict[str, Any]) -> None:
    """Two ranks that resume from step 7 of 12 reach the same results as without a stop."""
    uninterrupted = trained(tree, [0, 0])
    with tempfile.TemporaryDirectory() as work_dir:
        run_dir = uninterrupted.left_at(7, Path(work_dir) / "run")
        loaded = load_config(run_dir / "config.toml")
        resumed = run_threads(
            2,
            lambda comm: run_training(
                ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=run_dir, resume="auto")
            ),
        )
    assert resumed[0].results == uninterrupted.outcomes[0].results
