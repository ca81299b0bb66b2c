"""Where Open MPI's mpirun keeps its files, which its ranks read: in folders of this user's own.

Left to itself it makes a folder in /tmp whose name anybody can foretell, and takes one that is
there already, whoever made it (tried with 4.1.4 and 5.0.11). So does its daemon on each other node.
The same lines of a job script keep mpirun and its daemons alive while the ranks save after SIGTERM.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpctrain.launch.job_spec import Job, quoted
from hpctrain.transport.openmpi_tuning import configuration_files
from hpctrain.transport.private_tmpdir import private_folder

_MPIRUN = ("mpirun", "mpiexec", "orterun", "prterun")
_PLACES = ("OMPI_MCA_orte_tmpdir_base", "PRTE_MCA_prte_tmpdir_base")
"""How Open MPI 4 and 5 are told."""
_IN_A_SCRIPT = r"""
# A preemption sends SIGTERM to every process of the job, and mpirun and its daemons would kill the
# ranks before these have saved. So they run with SIGTERM blocked; the ranks still receive it.
block=(env --block-signal=TERM)
agent="${block[*]} "
if ! "${block[@]}" true 2>/dev/null; then  # coreutils before 8.31
    block=(perl -MPOSIX -e 'sigprocmask(SIG_BLOCK, POSIX::SigSet->new(SIGTERM)); exec @ARGV')
    agent=
fi
if ! "${block[@]}" true 2>/dev/null; then
    echo "job $job: neither env --block-signal nor perl is here: a preemption will not save first"
    block=(env)
fi
# Anybody can take a name in /tmp before Open MPI does. So on every node its own files lie in a
# folder that is made for this start and removed with it. A site that chose a place keeps it.
session=
daemon=
chosen=("${launch[0]%/*/*}"/etc/{,openmpi/}*mca-params*.conf /etc/openmpi/*mca-params*.conf)
chosen+=(~/.openmpi/mca-params.conf ~/.prte/mca-params.conf)
site_sets() {
    { env && echo "${launch[@]}" && cat "${chosen[@]}"; } 2>/dev/null | grep -qE "^[^#]*($1)"
}
start=(env)
if ! site_sets 'tmpdir_base|launch.agent|--tmpdir'; then
    mkdir -p "${TMPDIR:-/tmp}"
    session=$(mktemp -dt mpi-own.XXXXXX) || exit 73
    daemon=$(mktemp "$PWD"/FOLDER/daemon.XXXXXX) || exit 73
    { declare -p block && cat; } >"$daemon" <<'END'
{ # Starts Open MPI's daemon on another node. In braces bash reads all of it at once.
[[ $* != *--daemonize* ]] || exec "${block[@]}" "$@"  # it would outlive this shell
mkdir -p "${TMPDIR:-/tmp}"
own=$(mktemp -dt mpi-own.XXXXXX) || exit 73
export {OMPI_MCA_orte,PRTE_MCA_prte}_tmpdir_base="$own"  # srun hands on the first node's
trap : HUP INT QUIT TERM USR1 USR2  # this shell stays, to tidy up
"${block[@]}" "${@/*\/mpi-own.??????*/$own}"
code=$?
rm -rf "$own"
exit "$code"
}
END
    [[ $daemon == *[^[:alnum:]/._+@-]* ]] || agent="bash $daemon "  # a path that mpirun can parse
    start+=({OMPI_MCA_orte,PRTE_MCA_prte}_tmpdir_base="$session")
fi
site_sets launch.agent ||
    start+=(OMPI_MCA_orte_launch_agent="${agent}orted" PRTE_MCA_prte_launch_agent="${agent}prted")
launch=("${start[@]}" "${block[@]}" "${launch[@]}")
"""
_KEEP_REMOTE_SHELL = r"""
# The ssh through which mpirun reaches a node gets SIGTERM too, and mpirun would abort with it.
if env --block-signal=TERM true 2>/dev/null; then
    remote_shell=$({ cat "${chosen[@]}"; env; } 2>/dev/null |
        sed -nE 's/^[A-Za-z_ ]*_(rsh|ssh)_agent *= *"?([^"]*).*/\2/p' | tail -n 1)
    remote_shell="env --block-signal=TERM ${remote_shell:-ssh}"
    export OMPI_MCA_plm_rsh_agent="$remote_shell" PRTE_MCA_plm_ssh_agent="$remote_shell"
else
    echo "job $job: env lacks --block-signal: over ssh, a preemption will not save first"
fi
"""


def script_lines(job: Job, *, remote_shell: bool) -> list[str]:
    """Return the lines of a job script that change `launch`, once it has mpirun's flags. Local.

    Args:
        job: Its folder takes a helper script.
        remote_shell: Whether mpirun may reach other nodes by ssh, and not through SLURM.
    """
    text = _IN_A_SCRIPT.rstrip() + (_KEEP_REMOTE_SHELL if remote_shell else "")
    return text.strip().replace("FOLDER", quoted(job.folder)).splitlines()


def settings(launcher: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Variables for a launcher that hpctrain starts itself; none where the site chose. Local.

    The folder stays for the next start. On other nodes Open MPI's daemon makes that of this name.
    """
    found = next((shutil.which(word) for word in launcher if Path(word).name in _MPIRUN), None)
    if found is None:
        return {}
    files = configuration_files(environ, Path(found))
    try:
        texts = [*environ, *launcher, *(file.read_text(errors="replace") for file in files)]
        if any(re.search(r"^[^#\n]*(tmpdir_base|--tmpdir)", text, re.MULTILINE) for text in texts):
            return {}
        place = private_folder(Path(tempfile.gettempdir()), f"hpctrain-mpi-{os.geteuid()}")
    except OSError:  # no room: mpirun says so itself
        return {}
    return dict.fromkeys(_PLACES, str(place))
