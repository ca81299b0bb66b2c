"""What somebody meant who typed a command that there is not. Loaded only then."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hpctrain.config.error_messages import key_meant
from hpctrain.config.key_synonyms import TOLD_TO_THE_LAUNCHER
from hpctrain.config.run_config import Run

_ON_EACH_NODE = "--ranks-per-node, and --nodes: ranks are counted on each node"
_SUBMIT = {
    "-n": _ON_EACH_NODE,
    "--ntasks": _ON_EACH_NODE,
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
"""sbatch's and qsub's options that have a name here."""
_ALL = {
    "-o": "--out",
    "--output": "--out",
    "--output-dir": "--out",
    "-c": "the file alone: hpctrain train my.toml",
    "--config": "the file alone: hpctrain train my.toml",
}


def answer(error: Any, words: Sequence[str]) -> str:
    """The message for the person who typed `words`. Local.

    Args:
        error: The command line parser's.
        words: From the command on.
    """
    said = str(error.format_message()).removesuffix(".")
    said = said.replace(
        "Input should be a valid integer, unable to parse string as an integer",
        "must be a whole number",
    ).replace("Input should be less than or equal to", "must be at most")
    context = getattr(error, "ctx", None)
    where = context.command_path if context else "hpctrain"
    option = getattr(error, "option_name", "")
    if said.startswith("No such option"):
        meant = _option(option, words, getattr(error, "possibilities", None) or ())
        said = f"No such option: {option}" + (f". Write {meant}" if meant else "")
    elif option == "--resume":
        said += ": auto, never or a run folder"
    elif said.startswith("Missing argument") and (needs := getattr(error.param, "help", "")):
        said += f". {needs.removesuffix('.')}"
    elif "extra argument" in said:
        said += _left_over(words)
    elif said.startswith("No such command") and "." in words[0]:
        said = f"{words[0]}: neither a command nor a configuration, whose name ends in .toml"
        if words[0].endswith(".py"):
            said += ". A program of your own starts with mpirun -n 4 python " + words[0]
    return f"{said} (see {where} --help)"


def _option(option: str, words: Sequence[str], near: Sequence[str]) -> str:
    """What to write for an option that there is not; "" where nobody knows."""
    submits = words[0] == "submit"
    word = option.lstrip("-").replace("-", "_")
    if meant := (_SUBMIT if submits else {}).get(option) or _ALL.get(option):
        return meant
    value = next(iter(words[words.index(option) + 1 :]), "...") if option in words else "..."
    if word in TOLD_TO_THE_LAUNCHER or option in ("-n", "-np"):
        return f"the number of ranks before the program: mpirun -n 4 hpctrain {words[0]}"
    if len(word) > 1 and (key := key_meant((word,), Run, {})):
        return f"--set {'.'.join(map(str, key[0]))}={value}"
    if near := [one for one in near if one != "--help"]:
        return " or ".join(sorted(near))
    if submits:
        return f"--directive={option}... for what goes to the scheduler as it is"
    return ""


def _left_over(words: Sequence[str]) -> str:
    """What words that nothing takes were meant to be."""
    if words[0] == "submit":
        return ". A program of your own stands after --: hpctrain submit ... -- python train.py"
    before = dict(zip(words[1:], words, strict=False))
    for word in words[1:]:
        if "=" in word and not word.startswith("-") and before[word] != "--set":
            return f". Write --set {word}"
        if before[word] == "--set" and "=" not in word:
            return f". Write --set {word}=..., without blanks"
    return ""
