"""Starts a script on several ranks, then in one process, and reports what differs."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import hpctrain
from hpctrain.custom_loop.env_vars import OUT, TRAINS_ALONE, WALLTIME
from hpctrain.doctor.finding import Finding, worst
from hpctrain.errors import EXIT_BACKEND, EXIT_COMPLETE, EXIT_DATA, BackendError, UsageError
from hpctrain.launch.local_launch import launcher

_LEAVES_S = 60.0


@dataclass(frozen=True)
class Report:
    """What was found, up to the first difference."""

    command: str
    ranks: int
    findings: tuple[Finding, ...]

    @property
    def exit_code(self) -> int:
        """0 the same, 65 something differs, 69 it could not be followed."""
        codes = {"fault": EXIT_DATA, "warning": EXIT_BACKEND}
        return codes.get(worst(self.findings), EXIT_COMPLETE)

    def to_json(self) -> str:
        """With stable keys, for CI."""
        head = {"format": 1, "hpctrain": hpctrain.__version__, "exit_code": self.exit_code}
        return json.dumps(head | asdict(self), indent=1)


def verify(
    words: Sequence[str], ranks: int, steps: int, limit_s: float, again: Sequence[str] = ()
) -> Report:
    """Compare a script on several ranks with one process, and rehearse its resume. Local.

    Args:
        words: As it is started without a launcher.
        ranks: Their number. With 1, only the resume is rehearsed.
        steps: Updates.
        limit_s: How long it may stand still.
        again: More words with which it goes on from what it has saved.

    Raises:
        UsageError: it is no Python script.
        BackendError: no MPI starts here.
    """
    python, script = _divided(words)
    environment = os.environ | {"TORCHDYNAMO_DISABLE": "1", "WANDB_MODE": "disabled"}
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1
    environment.setdefault("OMP_NUM_THREADS", str(max(cores // ranks, 1)))
    for name in (WALLTIME, "SLURM_JOB_END_TIME"):  # a rehearsal stops where verify says
        environment.pop(name, None)
    with tempfile.TemporaryDirectory(prefix="hpctrain-verify-") as name:
        folder = Path(name)
        launch, by_launcher = launcher(ranks)

        def on_ranks(module: str, where: Path, more: Sequence[object], **variables: str) -> str:
            command = [
                *launch,
                *python,
                "-m",
                f"hpctrain.verify.{module}",
                *map(str, (where, *more)),
            ]
            traces = [where / f"rank-{rank}" for rank in range(ranks)]
            own = environment | by_launcher | {OUT: variables[OUT]}  # the user's hash seed stays
            return _run(command, variables | own, folder, traces)

        def record(where: str, updates: int, epoch: int, *more: str) -> str:
            arguments = [updates, epoch, limit_s, *script, *more]
            return on_ranks("rank_main", folder / where, arguments, **{OUT: str(folder / "run")})

        said = record("once", steps, max(steps - 2, 1))
        if _facts(folder).get("is_short"):  # it has a single epoch, which must give all updates
            for made in ("once", "run", "saved"):
                shutil.rmtree(folder / made, ignore_errors=True)
            said = record("once", steps, steps)
        facts = _facts(folder)
        findings = [] if facts.get("is_tracked") else [_nothing_to_do(said)]
        if ranks > 1:
            if any((folder / "saved").glob("*")) and (again or not facts.get("is_tracked")):
                record("again", 2, 2, *again)
            alone = [
                *python,
                "-m",
                "hpctrain.verify.single_process",
                name,
                str(ranks),
                str(limit_s),
            ]
            more = _run([*alone, *script], environment, folder, [folder / "found.json"])
            findings = _compared(folder, said, more, again=bool(again))
            if TRAINS_ALONE in findings[-1].values.get("said", ""):
                text = f"the script has no process group, so it cannot run on {ranks} ranks"
                fix = "for a script of one process, use --ranks 1; its resume is rehearsed that way"
                findings = [Finding("followed", "warning", text, fix)]
                findings += verify(words, 1, steps, limit_s).findings
        if facts.get("is_tracked"):
            from hpctrain.verify.resume_runner import rehearse

            def job(where: Path, variables: dict[str, str]) -> str:
                return on_ranks("resume_job", where, [limit_s, *script], **variables)

            findings += rehearse(job, folder, ranks, facts["update_s"], facts["passes"])
    return Report(" ".join(words), ranks, tuple(findings))


def _compared(folder: Path, said: str, said_alone: str, *, again: bool) -> list[Finding]:
    """Read the findings of the comparison with one process."""
    if not (folder / "found.json").exists():
        raise BackendError(f"the comparison has failed:\n{said}{said_alone}")
    findings = [Finding(**one) for one in json.loads((folder / "found.json").read_text())]
    if findings[-1].check == "followed":
        findings[-1].values.setdefault("said", said)
    elif again and worst(findings) != "fault" and findings[-1].check != "resume":
        why = "with --again the script loads no file that it has saved with torch.save"
        findings.append(Finding("resume", "note", f"not compared: {why}"))
    return findings


def _nothing_to_do(said: str) -> Finding:
    text = "one rank can only rehearse a resume, and the script has not reached hpctrain.track"
    return Finding("followed", "warning", text, values={"said": said})


def _facts(folder: Path) -> dict[str, Any]:
    """What rank 0 has learnt about the script; nothing if it was killed."""
    file = folder / "once" / "facts.json"
    return dict(json.loads(file.read_text())) if file.exists() else {}


def _divided(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """What starts Python, and the script with its arguments."""
    program, *rest = words or [""]
    if program.endswith(".py"):
        python, rest = [sys.executable], [*words]
    else:
        # The one that has hpctrain, whatever PATH says.
        python = [sys.executable if program in ("python", "python3") else program]
        while rest and rest[0].startswith("-") and rest[0] != "-m":
            python.append(rest.pop(0))
    if not rest or not Path(python[0]).name.startswith("python"):
        raise UsageError(
            f"cannot look into {' '.join(words) or 'nothing'}: give the script itself, without a "
            "launcher: hpctrain verify -- python train.py --lr 0.1"
        )
    if rest[0] != "-m" and not Path(rest[0]).is_file():
        raise UsageError(f"{rest[0]}: there is no such script")
    return python, rest


def _run(
    command: Sequence[str], environment: dict[str, str], folder: Path, written: Sequence[Path]
) -> str:
    """The last lines that it has said. It ends soon after it has written these files."""
    with open(folder / "said", "w+") as said:
        nothing = subprocess.DEVNULL
        process = subprocess.Popen(
            command, env=environment, stdin=nothing, stdout=said, stderr=said
        )
        while process.poll() is None and not all(file.exists() for file in written):
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.2)
        try:
            process.wait(_LEAVES_S)
        except subprocess.TimeoutExpired:  # an mpirun may stay when its ranks have left
            process.kill()
            process.wait(_LEAVES_S)
        said.seek(0)
        return "".join(said.readlines()[-30:])
