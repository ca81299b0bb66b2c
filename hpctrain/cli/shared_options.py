"""Generates the typer options of `hpctrain submit`, and defines limits that commands share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from inspect import Parameter, signature
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.launch import submit_options
from hpctrain.launch.submit_options import JobResourceOptions, SubmitOptionSpec, SubmitRequest

MAX_LOCAL_RANKS = 1024
"""The limit for ranks that a command starts on this machine."""
MAX_PLANNED_RANKS = 65_536
MAX_INTERVAL_S = 86_400
SUBMIT_SECTIONS = {
    "What to run": "set out name ddp container env freeze",
    "Cluster": "scheduler site launcher queue account qos directive",
    "Resources": "nodes ranks_per_node gpus_per_node cpus_per_rank time mem constraint exclusive",
    "A program's own checkpoints": "checkpoints resume_args stop_signal",
    "Job arrays": "seeds grid at_once",
    "Requeueing and failures": (
        "after_stop signal_lead max_attempts max_failures retry_errors stall spare min_nodes"
    ),
}
"""The options of `hpctrain submit` under their headings, in the order of its help."""
_HEADINGS = {name: heading for heading, names in SUBMIT_SECTIONS.items() for name in names.split()}


def add_submit_options(command: Callable[..., None]) -> Callable[..., None]:
    """Decorator that adds the batch job options (--nodes, --time, ...) to a typer command.

    The command receives their values through its `**options`.
    """
    original = signature(command, eval_str=True)
    declared = [p for p in original.parameters.values() if p.kind is not p.VAR_KEYWORD]
    specs = submit_options.iter_option_specs(SubmitRequest, JobResourceOptions)
    added = {spec.name: _make_typer_parameter(spec) for spec in specs}
    # The options with a heading come first, in the order of `SUBMIT_SECTIONS`.
    ordered = [added[name] for name in {**_HEADINGS, **added}]
    command.__signature__ = original.replace(parameters=[*declared, *ordered])  # type: ignore[attr-defined]
    return command


def _make_typer_parameter(spec: SubmitOptionSpec) -> Parameter:
    """Convert the description of a command-line option into a function parameter for typer.

    An option that a site profile can set defaults to None, so that the profile's value applies.
    """
    option = spec.option
    repeatable = spec.value_type == Sequence[str]
    text = option.help
    has_site_default = hasattr(JobResourceOptions, spec.name)
    if option.scheduler:
        text = f"{option.scheduler.upper()}: {text[:1].lower()}{text[1:]}"
    if has_site_default and spec.default:
        text = f"{text} Default: {spec.default}.".strip()
    names = [spec.flag, *option.aliases.split()]
    if spec.value_type is bool:
        names = ["/".join(names)]  # typer's notation for a pair: --freeze/--no-freeze
    metavar = option.metavar or {int: "N", str: "NAME", Path: "DIR"}.get(spec.value_type)
    heading = _HEADINGS.get(spec.name)
    info = typer.Option(
        *names, help=text, metavar=metavar, min=option.minimum, rich_help_panel=heading
    )
    kind = list[str] if repeatable else spec.value_type
    default = None if has_site_default or repeatable else spec.default
    hint = Annotated[kind | None if default is None else kind, info]  # type: ignore[valid-type]
    return Parameter(spec.name, Parameter.KEYWORD_ONLY, default=default, annotation=hint)
