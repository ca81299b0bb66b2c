"""Fake launchers, SLURM commands and hpctrain, for running job scripts in tests.

`hpctrain` takes one word of a plan per start:

    75          exits with that number, having begun to train (the run folder is there)
    fresh:137   the same, before it began to train
    says:NAME:139  the same, and leaves the file $FAKE/NAME as its status.json
    saves:75    the same, after a checkpoint at a later step; may precede the words below
    stop:75     the same, and somebody asked with a STOP file
    lost:NODE   reports that NODE was lost, and exits 71
    kill        dies of SIGKILL in mid-training
    wait        trains until SIGUSR1 asks it to stop, then saves for a while and exits 75
    file        the same, asked by a STOP file; dies of SIGUSR1
    qdel        asks PBS to delete its own job, and trains on
    raises:KIND:NODE:CODE  reports a failure of that kind on NODE after step 5

`hpctrain job-script` is the real one, but the script neither waits for the pauses that it orders
nor probes this machine's networks.
It runs as a fork of a server that has imported it, unless the test is marked cold.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

from hpctrain.launch.job_script.restart_logic import read_functions
from tests.support.isolation import system_path
from tests.warm_start import warm_environment_without_torch

HPCTRAIN = r"""#!/bin/bash
[ "$1" != job-script ] || exec job-script "${@:2}"
n=$(($(cat "$FAKE/starts" 2>/dev/null || echo 0) + 1))
echo "$n" >"$FAKE/starts"
printf '%s\0' "$@" >"$FAKE/arguments-$n"
env -0 >"$FAKE/environment-$n"
for word in "$@"; do
    case "$word" in --out=*) out=${word#--out=} ;; esac
done
step=$(sed -n "${n}p" "$FAKE/plan")
case "$step" in fresh:*) exit "${step#fresh:}" ;; esac
mkdir -p "$out/checkpoints"
rm -f "$out/STOP"
checkpoint=$out/checkpoints/step-$(printf %08d "$n")
[[ $step != saves:* ]] || install -D /dev/null "$checkpoint/manifest.json"
step=${step#saves:}
case "$step" in
says:*) IFS=: read -r _ name code <<<"$step"; cp "$FAKE/$name" "$out/status.json"; exit "$code" ;;
later:*) # a script's second training stops, after its first has completed
    mkdir -p "$out/training-b"; printf 'training-a\ntraining-b\n' >"$out/trainings"
    cp "$FAKE/complete" "$out/status.json"
    cp "$FAKE/stopped" "$out/training-b/status.json"; exit 1 ;;
between:*) cp "$FAKE/complete" "$out/status.json"; touch "$out/script-unfinished"; exit 137 ;;
stop:*) touch "$out/STOP"; exit "${step#stop:}" ;;
lost:*) echo "${step#lost:}" >>"$HPCTRAIN_FAILED_NODES"; exit 71 ;;
raises:*) IFS=: read -r _ kind node code <<<"$step"
    mkdir -p "$HPCTRAIN_REPORTS"
    printf '{"kind": "%s", "exit_code": %s, "host": "%s", "step": 5, "origin": "SomeError"}' \
        "$kind" "$code" "$node" >"$HPCTRAIN_REPORTS/1.json"
    exit "$code" ;;
kill) kill -9 $$ ;;
all-nodes) install -D /dev/null "$HPCTRAIN_REPORTS/all-nodes"; kill -9 $$ ;;
wait) trap 'asked=yes' USR1 ;;
file) ;;
qdel) qdel "$PBS_JOBID" ;;
*) exit "${step:-0}" ;;
esac
echo $$ >"$FAKE/pid"
touch "$FAKE/training"
while [ -z "${asked-}" ] && [ ! -e "$out/STOP" ]; do sleep 0.02; done
sleep 0.3
# As every run does. Under many signals bash can lose a child's own code, and says -1.
job=${SLURM_JOB_ID:-${PBS_JOBID-}}
printf '{"exit_code": 75, "job_id": "%s"}\n' "$job" >"$out/status.json"
exit 75
"""

REAL_HPCTRAIN = f"""#!/bin/bash
[ "$1" != job-script ] || exec job-script "${{@:2}}"
exec {shlex.quote(sys.executable)} -m hpctrain "$@"
"""

SLEEP = '#!/bin/bash\necho "$1" >>"$FAKE/slept"\nexec /bin/sleep 0.02\n'
"""Records its duration, and returns at once."""

LAUNCHER = r"""#!/bin/bash
words=("$@")
echo "$*" >>"$FAKE/launches"
while [ $# -gt 0 ]; do
    case "$1" in
    --hostfile | -f) cp "$2" "$FAKE/hosts"; shift ;;
    hpctrain) printf '%s\0' "${words[@]}" >"$FAKE/launcher"; exec "$@" ;;
    esac
    shift
done
"""

COMMAND = r"""#!/bin/bash
printf '%s\0' "$@" >>"$FAKE/${0##*/}"
printf '%s\n' "${SLURM_RESTART_COUNT-unset} ${HPCTRAIN_ATTEMPT-unset}" >>"$FAKE/${0##*/}-saw"
cat "$FAKE/${0##*/}-says" 2>/dev/null
exit "$(cat "$FAKE/${0##*/}-code" 2>/dev/null || echo 0)"
"""

JOB_SCRIPT = f"""#!/bin/bash
set -o pipefail
set -a; source "${{0%/*}}/job-script.env"
{sys.executable} -c 'import sys
from hpctrain.launch.restart.command import answer_job_script
sys.exit(answer_job_script(sys.argv[1:]))' "$@" |
    sed -E '/^action=/ {{ s/pause_s=[0-9]*/pause_s=0/; s/ probes_network=.*// }}'
"""

PRELUDES = {
    "scontrol": """[ "$2" != hostnames ] || { tr , '\\n' <<<"$3"; exit; }
        [ "$2" != job ] || exec cat "$FAKE/job-record" 2>/dev/null""",
    "apptainer": """[[ " $* " != *" job-script "* ]] ||
        { while [ "$1" != job-script ]; do shift; done; exec "$@"; }""",
}
"""What every version of these programs answers first, without recording it."""


class FakePrograms:
    """A folder of fake executables that record the arguments they are called with."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.bin = folder / "bin"
        self.bin.mkdir(parents=True)
        programs = dict.fromkeys(("srun", "mpirun", "mpiexec"), LAUNCHER)
        programs |= {"hpctrain": HPCTRAIN, "apptainer": COMMAND, "squeue": COMMAND}
        programs |= {"job-script": JOB_SCRIPT, "scontrol": COMMAND, "scancel": COMMAND}
        for name, text in programs.items():
            self.add(name, text)
        variables = warm_environment_without_torch(
            "hpctrain.launch.restart.command", "hpctrain.runs.status_text"
        )
        assignments = [f"{name}={shlex.quote(value)}\n" for name, value in variables.items()]
        (self.bin / "job-script.env").write_text("".join(assignments))

    def add(self, name: str, text: str = COMMAND) -> None:
        """Add a fake program; by default one that only records its arguments."""
        if name in PRELUDES:
            text = text.replace("\n", f"\n{PRELUDES[name]}\n", 1)
        (self.bin / name).write_text(text)
        (self.bin / name).chmod(0o755)

    def plan(self, *steps: str | int) -> None:
        """Set the fake hpctrain's action for each of its launches, and reset the launch count."""
        (self.folder / "plan").write_text("".join(f"{step}\n" for step in steps))
        (self.folder / "starts").unlink(missing_ok=True)

    @property
    def n_launches(self) -> int:
        """Return how often the fake hpctrain was launched."""
        path = self.folder / "starts"
        return int(path.read_text()) if path.exists() else 0

    def recorded_argv(self, name: str) -> list[str]:
        """Return the arguments that a fake program received, concatenated over all calls."""
        path = self.folder / name
        data = path.read_bytes() if path.exists() else b""
        return [os.fsdecode(word) for word in data.split(b"\0")[:-1]]

    def arguments(self, start: int = 1) -> list[str]:
        """Return the arguments of one launch of the fake hpctrain."""
        return self.recorded_argv(f"arguments-{start}")

    def environment(self, start: int = 1) -> dict[str, str]:
        """Return the environment variables of one launch of the fake hpctrain."""
        pairs = (word.partition("=") for word in self.recorded_argv(f"environment-{start}"))
        return {name: value for name, _, value in pairs}

    def batch_environment(self, **extra: object) -> dict[str, str]:
        """Return the part of a SLURM batch script's environment that the job scripts read."""
        return {
            "PATH": f"{self.bin}:{system_path()}",
            "FAKE": str(self.folder),
            "TMPDIR": str(self.folder),
            "LC_ALL": "C.UTF-8",
            "SLURM_JOB_ID": "7",
            "SLURM_JOB_NUM_NODES": "2",
            "SLURM_JOB_NODELIST": "n1,n2",
            "SLURM_CPUS_PER_TASK": "3",
            "SLURMD_NODENAME": "n1",
            **{name: str(value) for name, value in extra.items()},
        }

    def start(self, script: str, cwd: Path, **extra: object) -> subprocess.Popen[str]:
        """Start a job script as SLURM's batch step does."""
        path = self.folder / "script"
        path.write_bytes(os.fsencode(script))
        return subprocess.Popen(
            ["bash", str(path)],
            cwd=cwd,
            env=self.batch_environment(**extra),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def call(self, scheduler: str, lines: str, cwd: Path, **extra: object) -> tuple[int, str]:
        """Run lines of bash that may call the functions of a scheduler's restart logic."""
        return self.run(f"{read_functions(scheduler)}\n{lines}", cwd, **extra)

    def run(self, script: str, cwd: Path, **extra: object) -> tuple[int, str]:
        """Run a job script to its end; return its exit code and output."""
        process = self.start(script, cwd, **extra)
        output, _ = process.communicate(timeout=300)
        return process.returncode, output
