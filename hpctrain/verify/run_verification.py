"""Run a script on several ranks and in a single process, and report the differences."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from subprocess import DEVNULL
from typing import Any

import hpctrain
from hpctrain.custom_loop.core.env_vars import NO_PROCESS_GROUP_TEXT, RUN_DIR_VAR, WALLTIME_VAR
from hpctrain.doctor.check_result import Finding, max_severity
from hpctrain.errors import EXIT_BACKEND, EXIT_COMPLETE, EXIT_DATA, BackendError, UsageError
from hpctrain.launch.local_launch import local_mpirun_command
from hpctrain.runs.experiment.matching import CONTINUE_VAR
from hpctrain.verify.scratch_folder import open_scratch_folder
from hpctrain.verify.shared_names import (
    CANNOT_COMPARE,
    FINDINGS_FILE,
    FIRST_LAUNCH_DIR,
    OUTPUT_KEY,
    RECORDED_LAYER_DIR,
    RESUMED_LAUNCH_DIR,
    SAVED_FILES_DIR,
)
from hpctrain.verify.trial_files.protection import prepare_protection

_EXIT_TIMEOUT_S = 60.0
_START_ARGUMENTS = ("-m", "hpctrain.verify.start_process")
_OUTPUT_TAIL_LINES = 30
_OPEN_MPI_SESSION_VARIABLES = ("OMPI_MCA_orte_tmpdir_base", "PRTE_MCA_prte_tmpdir_base")
_SECOND_EPOCH_UPDATES = 2
"""The first epoch is cut short, so that this many recorded updates fall into a second one."""
_RESUMED_UPDATES = 2
"""The updates that are recorded after the script has resumed from its own checkpoint."""


@dataclass(frozen=True)
class VerificationReport:
    """The results of checking that a script trains the same on N ranks as in one process.

    `hpctrain verify` lists the checks up to the first difference.
    """

    command: str
    ranks: int
    findings: tuple[Finding, ...]

    @property
    def exit_code(self) -> int:
        """The exit code of `hpctrain verify`: 0 if the compared training runs agree.

        It is 65 if they differ, and 69 if they cannot be compared.
        """
        codes = {"fault": EXIT_DATA, "warning": EXIT_BACKEND}
        return codes.get(max_severity(self.findings), EXIT_COMPLETE)

    def to_json(self) -> str:
        """Return the report as JSON with stable keys, for use in CI."""
        head = {"format": 1, "hpctrain": hpctrain.__version__, "exit_code": self.exit_code}
        return json.dumps(head | asdict(self), indent=1)


def verify_script(
    argv: Sequence[str], ranks: int, steps: int, limit_s: float, again: Sequence[str] = ()
) -> VerificationReport:
    """Check that a training script behaves the same on several ranks as in one process.

    It also tests that the script resumes correctly from a checkpoint.

    Args:
        argv: The command that starts the script, without a launcher.
        ranks: The number of ranks. With 1, only the resume is tested.
        steps: The number of updates to compare.
        limit_s: Seconds without progress after which the script counts as hung.
        again: Extra arguments that make the script resume from its own checkpoint.

    Raises:
        UsageError: The command is not a Python script.
        BackendError: MPI cannot start here, or the user's files cannot be protected.
    """
    python, script = _split_python_command(argv)
    environment = os.environ | {"TORCHDYNAMO_DISABLE": "1", "WANDB_MODE": "disabled"}
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1
    environment.setdefault("OMP_NUM_THREADS", str(max(cores // ranks, 1)))
    # Only verify decides when a job stops, and which run it continues.
    for name in (WALLTIME_VAR, "SLURM_JOB_END_TIME", CONTINUE_VAR):
        environment.pop(name, None)
    with open_scratch_folder() as folder:
        environment[RUN_DIR_VAR] = str(folder / "run")
        launch, launcher_env = local_mpirun_command(ranks)
        # Open MPI's launcher shares files with its ranks, so these must not be copied on write.
        launcher_env |= dict.fromkeys(_OPEN_MPI_SESSION_VARIABLES, str(folder))
        prepare_protection(folder)

        def run_on_ranks(module: str, where: Path, args: Any, variables: dict[str, str]) -> str:
            command = [*launch, *python, *_START_ARGUMENTS, module, str(where)]
            command += map(str, args)
            traces = [where / f"rank-{rank}" for rank in range(ranks)]
            # The user's environment overrides `variables`, such as the hash seed. Only the run
            # directory is always ours.
            run_folder = variables.get(RUN_DIR_VAR, environment[RUN_DIR_VAR])
            overrides = environment | launcher_env | {RUN_DIR_VAR: run_folder}
            return _run_and_capture_output(command, variables | overrides, folder, traces)

        def record(where: str, *args: str, updates: int, per_epoch: int) -> str:
            arguments = [updates, per_epoch, limit_s, *script, *args]
            # The arguments of --again must not make the launch another experiment.
            variables = {CONTINUE_VAR: str(folder)} if args else {}
            return run_on_ranks("rank_entrypoint", folder / where, arguments, variables)

        first_epoch_updates = max(steps - _SECOND_EPOCH_UPDATES, 1)
        output = record(FIRST_LAUNCH_DIR, updates=steps, per_epoch=first_epoch_updates)
        # If the script ended too early, record it again without shortening its first epoch.
        if _read_script_profile(folder).get("is_short"):
            for subfolder in (FIRST_LAUNCH_DIR, "run", RECORDED_LAYER_DIR, SAVED_FILES_DIR):
                shutil.rmtree(folder / subfolder, ignore_errors=True)
            output = record(FIRST_LAUNCH_DIR, updates=steps, per_epoch=steps)
        profile = _read_script_profile(folder)
        findings = [] if profile.get("is_tracked") else [_report_missing_track_call(output)]
        if ranks > 1:
            has_saved_files = any((folder / SAVED_FILES_DIR).glob("*"))
            if has_saved_files and (again or not profile.get("is_tracked")):
                record(
                    RESUMED_LAUNCH_DIR, *again, updates=_RESUMED_UPDATES, per_epoch=_RESUMED_UPDATES
                )
            replay = [*python, *_START_ARGUMENTS, "single_process_baseline", str(folder)]
            replay += [str(ranks), str(limit_s), *script]
            written = [folder / FINDINGS_FILE]
            replay_output = _run_and_capture_output(replay, environment, folder, written)
            findings = _read_findings(folder, output, replay_output, again=bool(again))
            if NO_PROCESS_GROUP_TEXT in findings[-1].values.get(OUTPUT_KEY, ""):
                text = f"the script has no process group, so it cannot run on {ranks} ranks"
                fix = "for a script of one process, use --ranks 1; its resume is rehearsed that way"
                findings = [Finding(CANNOT_COMPARE, "warning", text, fix)]
                findings += verify_script(argv, 1, steps, limit_s).findings
        if profile.get("is_tracked"):
            from hpctrain.verify.resume_test_runner import run_resume_test

            def launch_job(where: Path, variables: dict[str, str]) -> str:
                return run_on_ranks("resume_test_job", where, [limit_s, *script], variables)

            update_s = profile["update_s"]
            passes = profile["passes"]
            findings += run_resume_test(launch_job, folder, ranks, update_s, passes)
    return VerificationReport(" ".join(argv), ranks, tuple(findings))


def _read_findings(folder: Path, output: str, replay_output: str, *, again: bool) -> list[Finding]:
    """Read the check results from the subprocess that compared N ranks with a single process."""
    if not (folder / FINDINGS_FILE).exists():
        raise BackendError(
            "the process that compares the runs ended without a result. "
            f"The last output was:\n{output}{replay_output}"
        )
    findings = [Finding(**fields) for fields in json.loads((folder / FINDINGS_FILE).read_text())]
    if findings[-1].check == CANNOT_COMPARE:
        findings[-1].values.setdefault(OUTPUT_KEY, output)
    elif again and max_severity(findings) != "fault" and findings[-1].check != "resume":
        reason = "with --again the script loads no file that it has saved with torch.save"
        findings.append(Finding("resume", "note", f"not compared: {reason}"))
    return findings


def _report_missing_track_call(output: str) -> Finding:
    """Return the warning that nothing can be verified on one rank without `hpctrain.track`.

    On one rank only resuming from a checkpoint is tested, and that needs this call.
    """
    text = "one rank can only rehearse a resume, and the script has not reached hpctrain.track"
    return Finding(CANNOT_COMPARE, "warning", text, values={OUTPUT_KEY: output})


def _read_script_profile(folder: Path) -> dict[str, Any]:
    """Read rank 0's observations of the script, such as step time and micro-batches per step.

    Returns an empty dictionary if rank 0 was killed before it wrote them.
    """
    file = folder / FIRST_LAUNCH_DIR / "facts.json"
    return dict(json.loads(file.read_text())) if file.exists() else {}


def _split_python_command(argv: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split a command into the Python interpreter's part and the script with its arguments."""
    program, *rest = argv or [""]
    if program.endswith(".py"):
        python = [sys.executable]
        rest = [*argv]
    else:
        # Use the interpreter that has hpctrain, regardless of PATH.
        python = [sys.executable if program in ("python", "python3") else program]
        # Options before the script, such as -u, belong to the interpreter.
        while rest and rest[0].startswith("-") and rest[0] != "-m":
            python.append(rest.pop(0))
    if not rest or not Path(python[0]).name.startswith("python"):
        raise UsageError(
            f"cannot verify {' '.join(argv) or 'nothing'}: give the script itself, without a "
            "launcher: hpctrain verify -- python train.py --lr 0.1"
        )
    if rest[0] != "-m" and not Path(rest[0]).is_file():
        raise UsageError(f"{rest[0]}: there is no such script")
    return python, rest


def _run_and_capture_output(
    command: Sequence[str], environment: dict[str, str], folder: Path, written: Sequence[Path]
) -> str:
    """Run a command and return its last lines of output.

    It is killed if it does not exit soon after it has written the given files.
    """
    with open(folder / "output.log", "w+") as log:
        process = subprocess.Popen(command, env=environment, stdin=DEVNULL, stdout=log, stderr=log)
        while process.poll() is None and not all(file.exists() for file in written):
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.2)
        try:
            process.wait(_EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:  # mpirun may hang after its ranks have exited
            process.kill()
            process.wait(_EXIT_TIMEOUT_S)
        log.seek(0)
        return "".join(log.readlines()[-_OUTPUT_TAIL_LINES:])
