"""Options of a command from tables of `launch/submit_options.py`, and limits that commands share."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from typing import Annotated

import typer

from hpctrain.launch.submit_options import JobOptions, Row, rows

MAX_LOCAL_RANKS = 1024
"""The limit for ranks that a command starts on this machine."""
MAX_PLANNED_RANKS = 65_536
MAX_INTERVAL_S = 86_400


def takes(*tables: type) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """For a command with `**options`: the command line has every option of these tables."""

    def with_options(command: Callable[..., None]) -> Callable[..., None]:
        signature = inspect.signature(command, eval_str=True)
        own = [one for one in signature.parameters.values() if one.kind is not one.VAR_KEYWORD]
        of_job = {row.name for row in rows(JobOptions)}
        more = [_parameter(row, row.name in of_job) for row in rows(*tables)]
        command.__signature__ = signature.replace(parameters=[*own, *more])  # type: ignore[attr-defined]
        return command

    return with_options


def _parameter(row: Row, of_job: bool) -> inspect.Parameter:
    """As typer reads it; None where it is not given and the site's profile may say more."""
    option, several = row.option, row.kind == Sequence[str]
    text = option.help
    if option.only:
        text = f"{option.only.upper()}: {text[:1].lower()}{text[1:]}"
    if of_job and row.default:
        text = f"{text} Default: {row.default}.".strip()
    names = [row.flag, *option.also.split()]
    if row.kind is bool:
        names = ["/".join(names)]
    found = typer.Option(*names, help=text, metavar=option.metavar, min=option.least)
    kind = list[str] if several else row.kind
    default = None if of_job or several else row.default
    return inspect.Parameter(
        row.name,
        inspect.Parameter.KEYWORD_ONLY,
        default=default,
        annotation=Annotated[kind | None if default is None else kind, found],
    )
