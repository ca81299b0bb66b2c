"""What your own method must do: the checks of the built-in ones, and a run that is resumed."""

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

from contract import exchanges, policies, regularisers, rules
from contract.rig import Rig, Row
from hpctrain.batch import AdaptiveTable, BatchTable
from hpctrain.config.loader import from_mapping, load
from hpctrain.exchange import ExchangeTable
from hpctrain.regularise import RegulariserTable
from hpctrain.sync import RuleTable
from hpctrain.trainer.builder import Options, World
from hpctrain.trainer.entrypoint import run_on
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads
from tests.trained import trained

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

Check = Callable[[], object]
TABLES = {
    ExchangeTable: "exchange",
    RuleTable: "sync",
    BatchTable: "batch",
    RegulariserTable: "regulariser",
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


def checks_of(kind: str, keys: str) -> dict[str, Check]:
    """Every check of a method, by name.

    Args:
        kind: "module:Class".
        keys: Of its table, as TOML writes them in one line.

    Raises:
        ConfigError: as for a run: there is no such class, or it does not take the keys.
    """
    table = {"kind": kind} | tomllib.loads(f"keys = {{{keys}}}")["keys"]
    module, _, name = kind.partition(":")
    sys.path.append(str(Path.cwd()))
    found = None
    with suppress(ModuleNotFoundError):  # the configuration says it better
        found = getattr(importlib.import_module(module), name, None)
    bases = [base for base in TABLES if inspect.isclass(found) and issubclass(found, base)]
    where = TABLES[bases[0]] if bases else "exchange"  # whose error says what is wrong
    if bases and issubclass(found, AdaptiveTable):
        table = {"batch_global": 32, "batch_max": 256} | table
    lists = where in ("sync", "regulariser")
    tree = RUN | {where: [table] if lists else table}
    if where == "sync":
        tree |= {"exchange": {"kind": "none"}}
    run = from_mapping(tree).run
    config = getattr(run, where)[0] if lists else getattr(run, where)
    checks = {"resumed": partial(a_run_goes_on_where_it_was_stopped, tree)}
    if where == "exchange":
        row = row_of(config)
        for number, check in enumerate(exchanges.CHECKS):
            node_of = [[0, 1], [0, 1, 1]][number % 2]
            checks[check.__name__] = partial(on_threads, partial(check, row=row), node_of)
    elif where == "sync":
        checks["state_continues_bitwise"] = partial(
            on_threads, partial(rules.state_continues_bitwise, config=config), [0, 1, 1]
        )
        if not config.counts_from_start:
            checks["one_rank_is_a_no_op"] = partial(
                on_threads, partial(rules.one_rank_is_a_no_op, config=config), [0, 1]
            )
    else:
        for check in (policies if where == "batch" else regularisers).CHECKS:
            checks[check.__name__] = partial(check, config)
    return checks


def on_threads(check: Callable[[Communicator], object], node_of: list[int]) -> None:
    """On as many ranks as there are entries, which say on what node each is."""
    try:
        run_threads(len(node_of), check, node_of=node_of)
    except RankError as error:
        raise (error.__cause__ or error) from None  # without the threads around it


def row_of(config: ExchangeTable) -> Row:
    """The table, and what it promises: an exact sum, one whose rest waits, or an estimate."""

    def waits(comm: Communicator) -> bool:
        rig = Rig(comm, Row("own", config))
        found = "residual" in rig.exchange.state().tensors
        rig.exchange.close()
        return found

    return Row("own", config, sums=config.exact or run_threads(2, waits)[0])


def a_run_goes_on_where_it_was_stopped(tree: dict[str, Any]) -> None:
    """Two ranks, stopped after step 7 of 12, go on by what the run folder says, to the same end."""
    whole = trained(tree, [0, 0])
    with tempfile.TemporaryDirectory() as room:
        parts = whole.left_at(7, Path(room) / "run")
        loaded = load(parts / "config.toml")
        again = run_threads(
            2, lambda comm: run_on(World(comm), loaded, Options(out=parts, resume="auto"))
        )
    assert again[0].results == whole.outcomes[0].results
