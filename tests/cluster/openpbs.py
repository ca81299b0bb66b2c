"""A real OpenPBS on a virtual cluster: server and scheduler on the head, pbs_mom on every node."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.cluster import launchers
from tests.cluster.cluster import ROOT, Cluster, ClusterError
from tests.cluster.plan import HEAD

PREFIX = os.environ.get("PBS_EXEC", "")
"""Installation prefix of OpenPBS."""
USER, UID = "trainee", 54320
"""Submits the jobs, and exists only in the cluster. pbs_mom does not see the processes of root: it
would end a job of root at once, without the time between SIGTERM and SIGKILL."""
CPUS = 4
"""CPUs per node that PBS is configured with; they need not exist."""
_HOME = "/var/spool/pbs"
"""On a file system in memory that each node mounts for itself."""
_CONF = "/var/spool/pbs.conf"
_USER_HOME = "/var/spool/home"
_AGENT = f"""#!/bin/sh
# Like ssh, hands a command line to a shell on another node.
node=$1; shift
exec {PREFIX}/bin/pbs_tmrsh "$node" /bin/bash -c "$*"
"""
Job = dict[str, Any]


class OpenPbs:
    """The daemons of one cluster, with the queues `workq` and `urgent`; they end with the cluster.

    A job in `urgent` preempts those in `workq`, which go back into the queue. The cluster gets
    another user and other mounts, so do not share it with other tests.

    Args:
        cluster: where to start it.
    """

    def __init__(self, cluster: Cluster) -> None:
        if reason := OpenPbs.missing():
            raise ClusterError(reason)
        self.cluster = cluster
        programs = str(Path(sys.executable).parent)
        if mpi_folder := cluster.plan.mpi_folder:
            programs = f"{mpi_folder}/mpi/bin:{mpi_folder}/venv/bin"
        path = f"{PREFIX}/bin:{programs}:/usr/bin:/bin"
        self._environment = {"PBS_CONF_FILE": _CONF, "PATH": path}
        self._agent = cluster.plan.path("pbs-agent")
        self._agent.write_text(_AGENT)
        self._agent.chmod(0o755)
        for node in (HEAD, *cluster.plan.names):
            self._install(node)
            self._add_user(node)
        self._start_server()
        for node in cluster.plan.names:
            self._start(node, f"{PREFIX}/sbin/pbs_mom")
            self.manage("qmgr", "-c", f"create node {node} resources_available.ncpus={CPUS}")
        self.until(self._nodes_are_free, "free nodes")

    @staticmethod
    def missing() -> str | None:
        """Return why no OpenPBS can be started here, or None if it can."""
        if not PREFIX or not Path(PREFIX, "sbin/pbs_server").exists():
            return "PBS_EXEC names no OpenPBS installation: see tests/cluster/README.md"
        if not shutil.which("psql"):
            return "OpenPBS needs the package postgresql: apt-get install it"
        return None

    def call(self, *argv: str, cwd: Path | None = None) -> str:
        """Run a command on the head as the user; return its output."""
        become = ["setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups"]
        login = {**self._environment, "HOME": _USER_HOME, "USER": USER, "LOGNAME": USER}
        return self.cluster.on(HEAD, [*become, *argv], cwd=cwd, extra=login)

    def manage(self, *argv: str) -> str:
        """Run a command on the head as the manager of PBS; return its output."""
        return self.cluster.on(HEAD, argv, extra=self._environment)

    def jobs(self) -> dict[str, Job]:
        """Return all jobs by id, with finished ones and the subjobs of arrays."""
        return json.loads(self.call("qstat", "-x", "-t", "-f", "-F", "json")).get("Jobs", {})

    def drain(self, timeout_s: float = 400) -> None:
        """Wait until the queue is empty."""
        self.until(lambda: not self.call("qselect").strip(), "an empty queue", timeout_s)

    def until(self, reached: Callable[[], object], awaited: str, timeout_s: float = 180) -> None:
        """Wait until a condition holds.

        Raises:
            ClusterError: it did not hold in time.
        """
        deadline = time.monotonic() + timeout_s
        while not reached():
            if time.monotonic() > deadline:
                state = self.call("qstat", "-x", "-t", "-s") + self.call("pbsnodes", "-aS")
                raise ClusterError(f"waited {timeout_s:g} s for {awaited}:\n{state}")
            time.sleep(0.5)

    def _nodes_are_free(self) -> bool:
        nodes = json.loads(self.call("pbsnodes", "-a", "-F", "json"))["nodes"]
        return all(node["state"] == "free" for node in nodes.values())

    def _install(self, node: str) -> None:
        """Create the node's own PBS_HOME and configuration."""
        server = int(node == HEAD)
        conf = {"PBS_EXEC": PREFIX, "PBS_HOME": _HOME, "PBS_SERVER": HEAD, "PBS_START_MOM": 0}
        conf |= {f"PBS_START_{daemon}": server for daemon in ("SERVER", "SCHED", "COMM")}
        of_jobs = {**launchers.environment(self.cluster.plan, self._agent), "PBS_CONF_FILE": _CONF}
        # SLURM's jobs inherit this choice of kernels, and tests compare the bits of both.
        if core_type := os.environ.get("OPENBLAS_CORETYPE"):
            of_jobs["OPENBLAS_CORETYPE"] = core_type
        self._start(
            node,
            f"""
            mount -t tmpfs -o mode=755 tmpfs /var/spool
            mount -t tmpfs -o mode=755 tmpfs /etc/profile.d
            echo 'PATH=$PATH:{PREFIX}/bin' >/etc/profile.d/pbs.sh
            printf '%s\\n' {_assignments(conf)} >{_CONF}
            {PREFIX}/libexec/pbs_postinstall server '' {PREFIX} {_HOME} postgres sameconf
            printf '%s\\n' {_assignments(of_jobs)} >>{_HOME}/pbs_environment
            printf '%s\\n' '$usecp *:/ /' '$tmpdir /tmp' >>{_HOME}/mom_priv/config
            """,
        )

    def _add_user(self, node: str) -> None:
        """Create the user, and let the user reach Python and the checkout, also below /root."""
        lines = [
            f"install -d -o {UID} -g {UID} {_USER_HOME}",
            "cp /etc/passwd /etc/group /var/spool",
            f"echo {USER}:x:{UID}:{UID}::{_USER_HOME}:/bin/bash >>/var/spool/passwd",
            f"echo {USER}:x:{UID}: >>/var/spool/group",
            "mount --bind /var/spool/passwd /etc/passwd",
            "mount --bind /var/spool/group /etc/group",
        ]
        needed = {Path(path).resolve() for path in (ROOT, sys.prefix, sys.base_prefix)}
        closed = {up for path in needed for up in path.parents if not up.stat().st_mode & 0o001}
        for folder in sorted(closed):
            # An open folder that holds only what is needed takes the place of the closed one.
            lines.append("open=$(mktemp -dp /var/spool); chmod 755 $open")
            for path in sorted(path for path in needed if folder in path.parents):
                target = f"$open/{shlex.quote(str(path.relative_to(folder)))}"
                lines.append(f"mkdir -p {target}; mount --bind {shlex.quote(str(path))} {target}")
            lines.append(f"mount --rbind $open {shlex.quote(str(folder))}")
        self._start(node, "\n".join(lines))

    def _start_server(self) -> None:
        # PostgreSQL's shared memory would outlive the cluster without an IPC namespace.
        daemons = f"""
            mount -t tmpfs -o mode=1777 tmpfs /run/postgresql
            {PREFIX}/sbin/pbs_comm
            {PREFIX}/libexec/pbs_habitat
            {PREFIX}/sbin/pbs_sched
            {PREFIX}/sbin/pbs_server
            """
        self._start(HEAD, f"unshare --ipc bash -ec {shlex.quote(daemons)}")
        for setting in (
            "set server flatuid=true, job_history_enable=true",
            "set server scheduler_iteration=5, scheduling=true",
            "create queue urgent queue_type=execution, priority=200, enabled=true, started=true",
            "set sched preempt_order=R",
            # OpenPBS 23.06 does not cancel the timer of a finished requeue. By default it fires
            # after 45 s, and fails a later qrerun of the same job that is then in progress.
            "set server job_requeue_timeout=3600",
        ):
            self.manage("qmgr", "-c", setting)

    def _start(self, node: str, script: str) -> None:
        """Run lines of bash that may leave daemons behind, which would hold a pipe open."""
        log = self.cluster.plan.path(f"openpbs-{node}.log")
        environment = {**self._environment, "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
        try:
            with log.open("a") as stream:
                streams = {"stdin": subprocess.DEVNULL, "stdout": stream, "cwd": Path("/")}
                self.cluster.on(node, ["bash", "-ec", script], extra=environment, **streams)
        except ClusterError as error:
            raise ClusterError(f"{error}\n{log.read_text()[-3000:]}") from None


def _assignments(variables: dict[str, Any]) -> str:
    return shlex.join(f"{name}={value}" for name, value in variables.items())
