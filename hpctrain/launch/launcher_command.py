"""Parses the command lines of torchrun, Accelerate and DeepSpeed without importing them."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from hpctrain.errors import UsageError

_LAUNCHERS = {
    "torchrun": "torchrun",
    "torch.distributed.run": "torchrun",
    "torch.distributed.launch": "torch.distributed.launch",
    "accelerate-launch": "accelerate",
    "accelerate.commands.launch": "accelerate",
    "deepspeed": "deepspeed",
    "deepspeed.launcher.runner": "deepspeed",
}
_SHORT_OPTIONS = {"m": "module", "q": "quiet", "r": "redirects", "t": "tee"}
_ABBREVIATIONS = {"nproc": "nproc_per_node", "nnode": "nnodes"}
_OPTIONS_WITHOUT_VALUE = (
    r"module|no_python|run_path|standalone|virtual_local_rank|quiet|debug|[ct]pu|multi_gpu"
    r"|same_network|enable_cpu_affinity|(dynamo_)?use_\w+"
)


@dataclass
class LauncherCommand:
    """The parts of a command such as `env A=b torchrun --nnodes 2 train.py --lr 0.1`."""

    name: str
    env: list[str]
    """The NAME=VALUE words before the launcher."""
    options: dict[str, str]
    """The launcher's options, with underscores in their names. A flag has the value "true"."""
    program: list[str]
    """The command that each process runs."""
    sources: dict[str, Path] = field(default_factory=dict)
    """The configuration file of each option that was read from one."""

    def describe(self, option: str) -> str:
        """Return an option with its value and origin, for a message."""
        if option in self.sources:
            return f"`{option}: {self.options[option]}` in {self.sources[option]}"
        return f"--{option} {self.options[option]}".removesuffix(" true")


def parse_launcher_command(argv: Sequence[str], *, in_container: bool) -> LauncherCommand | None:
    """Split a command into its parts, or return None if it starts with no launcher."""
    words = list(argv)
    env = []
    python = []
    if words and Path(words[0]).name == "env":
        del words[0]
    while words and re.match(r"\w+=", words[0]):
        env.append(words.pop(0))
    if words and re.fullmatch(r"python[\d.]*", Path(words[0]).name):
        python.append(words.pop(0))
        while words and words[0].startswith("-"):  # launchers do not pass Python's options on
            flag = words.pop(0)
            if flag in ("-W", "-X"):
                del words[:1]  # the flag's value
            elif flag.startswith("-m") and flag != "-m":  # -mMODULE, without a space
                words.insert(0, flag.removeprefix("-m"))
    executable = words.pop(0) if words else ""
    name = Path(executable).name
    if name in ("accelerate", "accelerate.commands.accelerate_cli") and words[:1] == ["launch"]:
        name = "accelerate-launch"
        words = words[1:]
    if name not in _LAUNCHERS:
        return None
    options = _pop_options(words)
    if not words:
        raise UsageError(f"{executable}: give the training script after the launcher's options")
    if options.pop("module", None):
        words.insert(0, "-m")
    if not options.pop("no_python", None):
        if not python and "/" in executable:
            python = [_find_python(Path(executable), in_container)]
        if not python and not words[0].endswith(".py"):  # `hpctrain run` starts .py files itself
            python = ["python3"]
        words = python + words
    return LauncherCommand(_LAUNCHERS[name], env, options, words)


def _pop_options(words: list[str]) -> dict[str, str]:
    """Remove the options before the script from `words`, and return them."""
    options = {}
    while words and words[0].startswith("-"):
        word = words.pop(0)
        if word == "--":
            break
        if word.startswith("--"):
            name, equals, value = word.removeprefix("--").partition("=")
            has_value = bool(equals)
            name = _ABBREVIATIONS.get(name, name.replace("-", "_"))
        else:
            letter, value = word[1:2], word[2:]  # as in -r3
            name = _SHORT_OPTIONS.get(letter, letter)
            has_value = bool(value)
        if not has_value:
            value_follows = words and not re.fullmatch(r"-.*|.*\.py", words[0])
            is_flag = re.fullmatch(_OPTIONS_WITHOUT_VALUE, name) or not value_follows
            value = "true" if is_flag else words.pop(0)
        options[name] = value
    return options


def _find_python(launcher: Path, in_container: bool) -> str:
    """Return the interpreter of the environment in which a launcher is installed."""
    if not in_container:
        with suppress(OSError):
            if shebang := re.match(rb"#!(\S*/python[\d.]*)\s", launcher.read_bytes()):
                return os.fsdecode(shebang[1])
    # pip installs into /usr/local/bin and ~/.local/bin for an interpreter that is elsewhere.
    return "python3" if launcher.match("*local/bin/*") else str(launcher.with_name("python3"))


def add_accelerate_config(command: LauncherCommand, env: Mapping[str, str]) -> None:
    """Add the options from the file that `accelerate launch` would read, if any."""
    home = env.get("HF_HOME", env.get("XDG_CACHE_HOME", "~/.cache") + "/huggingface")
    path = Path(home, "accelerate/default_config.yaml").expanduser()
    if "config_file" in command.options:
        path = Path(command.options.pop("config_file"))
    elif "cpu" in command.options or not os.path.isfile(path):
        return
    try:
        text = path.read_text()
        config = json.loads(text) if text.lstrip().startswith("{") else _parse_flat_yaml(text)
    except (OSError, ValueError) as error:
        raise UsageError(
            f"cannot read Accelerate's configuration {path}: {error}. Correct the file, or give "
            "its settings as options"
        ) from None
    if "multi_gpu" in command.options:  # the flag overrides the file
        config.pop("distributed_type", None)
        config.pop("use_cpu", None)
    for name, value in config.items():
        is_unset = str(value).lower() in ("", "no", "false", "null", "none", "{}", "[]", "-1")
        if not is_unset and name not in command.options:
            command.options[name] = str(value)
            command.sources[name] = path


def _parse_flat_yaml(text: str) -> dict[str, str]:
    """Parse simple YAML into one flat dictionary, without PyYAML, which may not be installed."""
    config = {}
    without_comments = re.sub(r"(?m)(^| )#.*|^---", "", text)
    for line in without_comments.splitlines():
        name, colon, value = line.strip().partition(":")
        if colon:
            config[name] = value.strip(" '\"")
        elif name:
            raise ValueError(f"{name!r} is not of the form `key: value`")
    return config
