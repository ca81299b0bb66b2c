"""What a launch was asked to train, as the entry "launch" of a run's env.json keeps it."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError

from hpctrain.redaction import redact_arguments
from hpctrain.runs.experiment.arguments import find_own_arguments, find_script_arguments
from hpctrain.runs.experiment.job_identity import JobIdentity, identify_job
from hpctrain.runs.experiment.source_files import SourceFile
from hpctrain.runs.run_folder import RunFolder
from hpctrain.runs.size_limited_read import read_json_object
from hpctrain.runs.status import read_status


class Launch(BaseModel, frozen=True):
    """The facts that tell one launch's experiment from another's. The names are keys in files."""

    arguments: list[str] | None = None
    """The script's own arguments with their secrets masked; None if unknown or not a script."""
    config_file: str = ""
    """The real path of the configuration file that the user has named, if any."""
    settings: str = ""
    """A checksum of the configuration's sections that affect the result, if there is one."""
    subject: str = ""
    """A checksum of its seed, its model, and the kind and arguments of its data."""
    files: dict[str, SourceFile] | None = None
    """A tracked script and its settings files, as a person has last launched or continued them.

    A record without this entry may also have masked a word that is no secret.
    """
    job: JobIdentity = JobIdentity()

    def complete_with(self, earlier: Launch) -> Launch:
        """Return this launch with what only the earlier one tells about their experiment."""
        kept: dict[str, Any] = {}
        if self.arguments is None:
            kept["arguments"] = earlier.arguments
        if earlier.config_file and not self.config_file:
            kept |= earlier.model_dump(include={"config_file", "settings", "subject"})
        return self.model_copy(update=kept)

    def describe(self) -> str:
        """Say what this launch was given, as in: the arguments `--fold 0`."""
        parts = []
        if self.arguments is not None:
            words = shlex.join(self.arguments)
            parts.append(f"the arguments `{words}`" if words else "no arguments")
        if self.config_file:
            parts.append(f"the configuration {self.config_file}")
        text = " and ".join(parts) or "a configuration of its own"
        return f"{text} (array task {self.job.task})" if self.job.task else text


def describe_launch(
    arguments: Sequence[str] | None, files: dict[str, SourceFile] | None = None
) -> Launch:
    """Describe the present launch of a script with these arguments and source files."""
    masked = None if arguments is None else redact_arguments(arguments)
    return Launch(arguments=masked, files=files or {}, job=identify_job())


def read_launch(run: Path) -> Launch:
    """Return the launch that last opened a run. What cannot be read is left unknown."""
    environment = read_json_object(RunFolder(run).env_json_path)
    try:
        if "launch" in environment:
            return Launch.model_validate(environment["launch"])
        return _infer_launch(run, environment)
    except (ValidationError, KeyError, TypeError, AttributeError, IndexError):
        return Launch()


def _infer_launch(run: Path, environment: dict[str, Any]) -> Launch:
    """Derive a launch from the command line, in an env.json that has no entry for it."""
    command = environment["command"]
    # A relaunch of a complete run that trained nothing has kept the command that did.
    completion = environment.get("completed_by", {})
    status = read_status(run)
    if status and completion.get("step") == status.step:
        command = completion["command"]
    program = Path(command[0])
    arguments = command[1:]
    if "hpctrain" in (program.name, program.parent.name) and program.stem in (
        "hpctrain",
        "__main__",
    ):
        arguments = _find_program_arguments(command[2:]) if command[1] == "run" else None
    if arguments is None or "ipykernel" in program.name or not command[0]:
        return Launch()
    if find_own_arguments() not in (None, sys.argv[1:]):
        return Launch()  # the script edits `sys.argv`, so its command was recorded with those edits
    job = JobIdentity(id=environment.get("job_id") or (status and status.job_id) or "")
    return Launch(arguments=redact_arguments(arguments), job=job)


def _find_program_arguments(words: Sequence[str]) -> list[str] | None:
    """Return a program's arguments from the words after `hpctrain run`; None if unclear. Pure."""
    if "--" in words:
        return list_program_arguments(words[words.index("--") + 1 :])
    return find_script_arguments(words)


def list_program_arguments(command: Sequence[str]) -> list[str]:
    """Return the arguments of a command's Python script, or else those of the command. Pure."""
    arguments = find_script_arguments(command)
    return list(command[1:]) if arguments is None else arguments
