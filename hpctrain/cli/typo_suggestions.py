"""Suggests corrections for a mistyped command line. Imported only after a parse error."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hpctrain.config.error_messages import suggest_config_key
from hpctrain.config.key_synonyms import LAUNCHER_KEYS
from hpctrain.config.run_config import Run

_PER_NODE_HINT = "--ranks-per-node, and --nodes: ranks are counted on each node"
_SCHEDULER_OPTION_HINTS = {
    "-n": _PER_NODE_HINT,
    "--ntasks": _PER_NODE_HINT,
    "--ntasks-per-node": "--ranks-per-node",
    "--cpus-per-task": "--cpus-per-rank",
    "--job-name": "--name",
    "--gres": "--gpus-per-node, such as --gpus-per-node 4",
    "--gpus": "--gpus-per-node",
    "-G": "--gpus-per-node",
    "-C": "--constraint",
    "-q": "--queue, or --qos (SLURM)",
    "-l": "--nodes, --ranks-per-node and --time, which make the resource list",
    "-o": "--out for the run's folder; the job's own output lies in runs/NAME.job",
    "--output": "--out for the run's folder; the job's own output lies in runs/NAME.job",
}
"""Options of sbatch and qsub, and their equivalents in `hpctrain submit`."""
_COMMON_OPTION_HINTS = {
    "-o": "--out",
    "--output": "--out",
    "--output-dir": "--out",
    "-c": "the file alone: hpctrain train my.toml",
    "--config": "the file alone: hpctrain train my.toml",
}


def explain_usage_error(error: Any, argv: Sequence[str]) -> str:
    """Turn a command-line parse error into a one-line message with a suggested fix.

    Args:
        error: The exception that typer's parser raised.
        argv: The arguments, starting with the command's name.
    """
    message = str(error.format_message()).removesuffix(".")
    not_an_integer = "Input should be a valid integer, unable to parse string as an integer"
    message = message.replace(not_an_integer, "must be a whole number")
    message = message.replace("Input should be less than or equal to", "must be at most")
    context = getattr(error, "ctx", None)
    command_path = context.command_path if context else "hpctrain"
    option = getattr(error, "option_name", "")
    if message.startswith("No such option"):
        suggestion = _suggest_option(option, argv, getattr(error, "possibilities", None) or ())
        message = f"No such option: {option}" + (f". Write {suggestion}" if suggestion else "")
    elif option == "--resume":
        message += ": auto, never or a run folder"
    elif message.startswith("Missing argument") and (help_text := getattr(error.param, "help", "")):
        message += f". {help_text.removesuffix('.')}"
    elif "extra argument" in message:
        message += _suggest_for_extra_arguments(argv)
    elif message.startswith("No such command") and "." in argv[0]:
        message = f"{argv[0]}: neither a command nor a configuration, whose name ends in .toml"
        if argv[0].endswith(".py"):
            message += ". Start a training script with mpirun -n 4 python " + argv[0]
    return f"{message} (see {command_path} --help)"


def _suggest_option(option: str, argv: Sequence[str], close_matches: Sequence[str]) -> str:
    """Suggest what to type instead of an unknown option; "" if there is no good guess."""
    is_submit = argv[0] == "submit"
    name = option.lstrip("-").replace("-", "_")
    hints = _COMMON_OPTION_HINTS | (_SCHEDULER_OPTION_HINTS if is_submit else {})
    if hint := hints.get(option):
        return hint
    has_value = option in argv[:-1]
    value = argv[argv.index(option) + 1] if has_value else "..."
    if name in LAUNCHER_KEYS or option in ("-n", "-np"):
        return f"the number of ranks before the program: mpirun -n 4 hpctrain {argv[0]}"
    if len(name) > 1 and (key := suggest_config_key((name,), Run, {})):
        key_path, _ = key
        return f"--set {'.'.join(map(str, key_path))}={value}"
    if close_matches := [match for match in close_matches if match != "--help"]:
        return " or ".join(sorted(close_matches))
    if is_submit:
        return f"--directive={option}... to pass it on to the scheduler"
    return ""


def _suggest_for_extra_arguments(argv: Sequence[str]) -> str:
    """Guess what unexpected positional arguments were meant to be, and return a hint."""
    if argv[0] == "submit":
        return ". A training script goes after --: hpctrain submit ... -- python train.py"
    # Maps each argument to the one before it.
    previous = dict(zip(argv[1:], argv, strict=False))
    for argument in argv[1:]:
        if "=" in argument and not argument.startswith("-") and previous[argument] != "--set":
            return f". Write --set {argument}"
        if previous[argument] == "--set" and "=" not in argument:
            return f". Write --set {argument}=..., without blanks"
    return ""
