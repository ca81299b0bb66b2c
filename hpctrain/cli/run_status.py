"""Puts together the output of `hpctrain status`. Imports no torch or MPI."""

from __future__ import annotations

import json
from dataclasses import asdict
from functools import partial
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.launch.job_monitor import describe_run_or_pending_job
from hpctrain.runs.account.account_text import format_account
from hpctrain.runs.account.run_account import read_account
from hpctrain.runs.frozen.changes import read_code_status
from hpctrain.runs.nested_runs import find_current_training
from hpctrain.runs.run_listing import format_run_table
from hpctrain.runs.status_text import format_status, read_status_or_raise


def describe_runs(path: Path, *, as_json: bool) -> str:
    """Return the state and the node-hours of a run, or the table of a folder of runs.

    Raises:
        UsageError: There is no run, or JSON is asked for a folder of runs.
    """
    if table := format_run_table(path):
        if as_json:
            raise UsageError(
                f"{path}: holds several runs, and --json takes one. For the accounts of all, run "
                f"`hpctrain report {path} --json --each run`"
            )
        return table
    run = find_current_training(path)
    if as_json:
        return _format_json(run)
    return describe_run_or_pending_job(run, partial(_format_text, run))


def _format_text(run: Path) -> str:
    lines = [format_status(run)]
    if account := format_account(read_account(run)):
        lines += ["", *account]
    return "\n".join(lines)


def _format_json(run: Path) -> str:
    content = {
        "run": str(run),
        "status": asdict(read_status_or_raise(run)),
        "code": read_code_status(run),
        "account": asdict(read_account(run)),
    }
    return json.dumps(content, indent=1)
