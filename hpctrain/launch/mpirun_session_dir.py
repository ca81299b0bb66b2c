"""Gives Open MPI's mpirun a private session directory, and shields it from SIGTERM in batch jobs.

By default mpirun creates a directory with a predictable name in /tmp, and reuses an existing one
whoever owns it (tested with 4.1.4 and 5.0.11). So does its daemon on every other node. The same
script lines keep mpirun and its daemons alive while the ranks write a checkpoint after SIGTERM.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpctrain.host.private_tmpdir import make_private_dir
from hpctrain.launch.job_spec import BatchJob, shell_quote
from hpctrain.transport.openmpi_tuning import find_mca_param_files

_MPIRUN_NAMES = ("mpirun", "mpiexec", "orterun", "prterun")
_TMPDIR_BASE_VARS = ("OMPI_MCA_orte_tmpdir_base", "PRTE_MCA_prte_tmpdir_base")
"""Environment variables that set the parent of the session directory in Open MPI 4 and 5."""
_SESSION_DIR_SCRIPT = r"""
# Preemption sends SIGTERM to every process of the job. mpirun and its daemons would then kill the
# ranks before they checkpoint, so they run with SIGTERM blocked. The ranks still receive it.
block_term=(env --block-signal=TERM)
agent="${block_term[*]} "
if ! "${block_term[@]}" true 2>/dev/null; then  # coreutils before 8.31
    block_term=(perl -MPOSIX -e 'sigprocmask(SIG_BLOCK, POSIX::SigSet->new(SIGTERM)); exec @ARGV')
    agent=
fi
if ! "${block_term[@]}" true 2>/dev/null; then
    echo "job $job: neither env --block-signal nor perl is available: no checkpoint on preemption"
    block_term=(env)
fi
# Open MPI's session directory in /tmp has a predictable name that another user could take. So
# each node gets a private one for this job, unless the site has configured a location.
mpirun=$(command -v mpirun)
mca_files=("${mpirun%/*/*}"/etc/{,openmpi/}*mca-params*.conf /etc/openmpi/*mca-params*.conf)
mca_files+=(~/.openmpi/mca-params.conf ~/.prte/mca-params.conf)
is_configured() { # true if the environment, a flag or an MCA file sets this parameter
    { env && echo FLAGS && cat "${mca_files[@]}"; } 2>/dev/null | grep -qE "^[^#]*($1)"
}
mpi_env=(env)
if ! is_configured 'tmpdir_base|launch.agent|--tmpdir'; then
    mkdir -p "${TMPDIR:-/tmp}"
    session_dir=$(mktemp -dt mpi-own.XXXXXX) || exit 73
    daemon_wrapper=$(mktemp "$PWD"/FOLDER/daemon.XXXXXX) || exit 73
    temporary+=("$session_dir" "$daemon_wrapper")
    { declare -p block_term && cat; } >"$daemon_wrapper" <<'END'
{ # Wrapper of Open MPI's daemon on other nodes. The braces make bash read the whole file first.
[[ $* != *--daemonize* ]] || exec "${block_term[@]}" "$@"  # it would outlive this shell
mkdir -p "${TMPDIR:-/tmp}"
session_dir=$(mktemp -dt mpi-own.XXXXXX) || exit 73
export {OMPI_MCA_orte,PRTE_MCA_prte}_tmpdir_base="$session_dir"  # override the first node's
trap : HUP INT QUIT TERM USR1 USR2  # survive signals, to clean up afterwards
"${block_term[@]}" "${@/*\/mpi-own.??????*/$session_dir}"
code=$?
rm -rf "$session_dir"
exit "$code"
}
END
    [[ $daemon_wrapper == *[^[:alnum:]/._+@-]* ]] || agent="bash $daemon_wrapper "  # if parsable
    mpi_env+=({OMPI_MCA_orte,PRTE_MCA_prte}_tmpdir_base="$session_dir")
fi
is_configured launch.agent ||
    mpi_env+=(OMPI_MCA_orte_launch_agent="${agent}orted" PRTE_MCA_prte_launch_agent="${agent}prted")
"""
_PROTECT_SSH_SCRIPT = r"""
# The ssh through which mpirun reaches a node gets SIGTERM too, and mpirun would abort with it.
if env --block-signal=TERM true 2>/dev/null; then
    remote_shell=$({ cat "${mca_files[@]}"; env; } 2>/dev/null |
        sed -nE 's/^[A-Za-z_ ]*_(rsh|ssh)_agent *= *"?([^"]*).*/\2/p' | tail -n 1)
    remote_shell="env --block-signal=TERM ${remote_shell:-ssh}"
    export OMPI_MCA_plm_rsh_agent="$remote_shell" PRTE_MCA_plm_ssh_agent="$remote_shell"
else
    echo "job $job: env lacks --block-signal: over ssh, no checkpoint on preemption"
fi
"""


def render_mpirun_sigterm_guard(job: BatchJob, flags: str, *, remote_shell: bool) -> list[str]:
    """Return script lines that block SIGTERM for mpirun and give it a private session folder.

    They fill the bash arrays `mpi_env` and `block_term`, which go before mpirun.

    Args:
        job: A helper script is written into its folder.
        flags: The site's own flags for mpirun, quoted for bash.
        remote_shell: True if mpirun may reach other nodes by ssh instead of through SLURM.
    """
    text = _SESSION_DIR_SCRIPT.rstrip() + (_PROTECT_SSH_SCRIPT if remote_shell else "")
    values = {"FOLDER": shell_quote(job.folder), "FLAGS": flags or "''"}
    return re.sub("FOLDER|FLAGS", lambda match: values[match[0]], text.strip()).splitlines()


def mpirun_session_dir_env(launcher: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return environment variables that give a local mpirun a private session directory.

    The result is empty for other launchers, and if the site has configured a location. The
    directory is reused by later launches. On other nodes Open MPI's daemon creates one of the same
    name.
    """
    mpirun = next((shutil.which(arg) for arg in launcher if Path(arg).name in _MPIRUN_NAMES), None)
    if mpirun is None:
        return {}
    files = find_mca_param_files(environ, Path(mpirun))
    try:
        texts = [*environ, *launcher, *(file.read_text(errors="replace") for file in files)]
        if any(re.search(r"^[^#\n]*(tmpdir_base|--tmpdir)", text, re.MULTILINE) for text in texts):
            return {}
        session_dir = make_private_dir(Path(tempfile.gettempdir()), f"hpctrain-mpi-{os.geteuid()}")
    except OSError:  # the folder cannot be created: mpirun reports that itself
        return {}
    return dict.fromkeys(_TMPDIR_BASE_VARS, str(session_dir))
