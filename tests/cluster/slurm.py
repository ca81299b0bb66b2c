"""A real SLURM on a virtual cluster: slurmctld on the head, slurmd on every node."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType

from tests.cluster.cluster import Cluster, ClusterError
from tests.cluster.plan import CORE, HEAD, Plan

_TOOLS = {"slurmctld": "slurm-wlm", "slurmd": "slurm-wlm", "munged": "munge"}
_PMIX = Path("/usr/lib", f"{os.uname().machine}-linux-gnu", "pmix2/lib/libpmix.so")
"""The library that Debian's SLURM loads for --mpi=pmix."""
CPUS = 4
"""CPUs per node that SLURM is configured with; they need not exist."""
HANGS_S = 300.0
"""Seconds after which a job counts as hung."""
ENDED = {"COMPLETED", "FAILED", "TIMEOUT", "CANCELLED", "NODE_FAIL", "OUT_OF_MEMORY", "PREEMPTED"}


class Slurm:
    """Controller, authentication and node daemons of one cluster; ends with the cluster.

    Args:
        cluster: where to start it.
        binds_tasks: give each node this machine's real CPUs, and bind tasks to their cores.
    """

    def __init__(self, cluster: Cluster, *, binds_tasks: bool = False) -> None:
        if reason := Slurm.missing():
            raise ClusterError(reason)
        self.cluster = cluster
        self._binds_tasks = binds_tasks
        self._conf = cluster.plan.slurm_conf
        self._folder = self._conf.parent
        for part in ("state", *(f"spool-{n}" for n in cluster.plan.names)):
            (self._folder / part).mkdir(parents=True, exist_ok=True)
        self._conf.write_text(self._configuration())
        (self._folder / "topology.conf").write_text(_switches(cluster.plan))

    @staticmethod
    def missing() -> str | None:
        """Return the reason why SLURM cannot be started here, or None if it can."""
        lacking = {package for tool, package in _TOOLS.items() if not shutil.which(tool)}
        if not _PMIX.exists():
            lacking.add("libpmix-dev")
        if lacking:
            return f"SLURM needs the packages {', '.join(sorted(lacking))}: apt-get install them"
        return None

    def __enter__(self) -> Slurm:
        try:
            self._start()
        except ClusterError:
            self._show_logs()
            raise
        return self

    def _start(self) -> None:
        folder = self._folder
        key, socket = folder / "munge.key", folder / "munge.socket"
        self._head(["mungekey", "--create", "--keyfile", str(key)])
        self._head(
            [
                "munged", "--force", f"--key-file={key}", f"--socket={socket}",
                f"--pid-file={folder}/munged.pid", f"--log-file={folder}/munged.log",
                f"--seed-file={folder}/munged.seed",
            ]
        )  # fmt: skip
        self.start_controller()
        for name in self.cluster.plan.names:
            self.start_slurmd(name)
        self.until_idle()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """The daemons end with the cluster; on an error what they said is shown."""
        if error:
            self._show_logs()

    def _show_logs(self) -> None:
        for log in sorted(self._folder.glob("*.log")):
            print(f"== {log.name}\n{log.read_text(errors='replace')[-1500:]}", file=sys.stderr)

    def start_controller(self) -> None:
        self._head(["slurmctld", "-f", str(self._conf)])

    def start_slurmd(self, name: str) -> None:
        self.cluster.on(name, ["slurmd", "-f", str(self._conf), "-N", name])

    def sbatch(self, *argv: str, cwd: Path | None = None, node: str = HEAD) -> str:
        """Submit; the job's id."""
        return self.call("sbatch", "--parsable", *argv, cwd=cwd, node=node).strip().splitlines()[-1]

    def call(self, *argv: str, cwd: Path | None = None, node: str = HEAD) -> str:
        """Run one of SLURM's commands, or any other that calls them; its output."""
        return self.cluster.on(node, list(argv), cwd=cwd)

    def job(self, number: str) -> dict[str, str]:
        """`scontrol show job` as a table."""
        text = self.call("scontrol", "--oneliner", "show", "job", number)
        return dict(word.split("=", 1) for word in text.split() if "=" in word)

    def wait(
        self, number: str, states: Sequence[str] = tuple(sorted(ENDED)), timeout_s: float = HANGS_S
    ) -> dict[str, str]:
        """Wait for a job to be in one of the states; its table.

        Not for a state that may be over between two looks.

        Raises:
            ClusterError: it did not get there in time.
        """
        return self.until(
            number, lambda table: table["JobState"] in states, ", ".join(states), timeout_s
        )

    def until(
        self,
        number: str,
        reached: Callable[[dict[str, str]], bool],
        awaited: str,
        timeout_s: float = HANGS_S,
    ) -> dict[str, str]:
        """Wait until a job's table is as it should be; the table.

        Args:
            number: the job's id.
            reached: whether it is so.
            awaited: what is waited for, in words.
            timeout_s: for how long.

        Raises:
            ClusterError: it did not get there in time, or the job ended before.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            table = self.job(number)
            if reached(table):
                return table
            if time.monotonic() > deadline or table["JobState"] in ENDED:
                queue = self.call("squeue", "--long")
                raise ClusterError(
                    f"job {number} is {table['JobState']} ({table.get('Reason')}), awaited: "
                    f"{awaited}\n{queue}"
                )
            time.sleep(0.3)

    def approach_time_limit(self, number: str) -> None:
        """Leave a running job of an hour about five minutes, so that SLURM warns it soon.

        The job has asked for its signal five minutes before the limit. SLURM looks at time limits
        every 30 s, and signals up to a minute early.
        """
        _, minutes, seconds = map(int, self.job(number)["RunTime"].split(":"))
        limit = minutes + round(seconds / 60) + 5
        self.call("scontrol", "update", f"JobId={number}", f"TimeLimit={limit}")

    def cancel_all_jobs(self) -> None:
        """Cancel all jobs, also those that they submit meanwhile, and bring killed nodes back."""
        for name in self.cluster.plan.names:
            if not self.cluster.plan.path("pids", name).exists():
                self.cluster.start_node(name)
                self.start_slurmd(name)
        deadline = time.monotonic() + HANGS_S
        while left := self.call("squeue", "--noheader", "--format=%F").split():
            if time.monotonic() > deadline:
                raise ClusterError(f"the canceled jobs {', '.join(left)} do not end")
            self.call("scancel", "--quiet", *left)
            time.sleep(0.3)

    def until_idle(self, timeout_s: float = 60) -> None:
        """Wait until no node has anything to do."""
        nodes = len(self.cluster.plan.names)
        deadline = time.monotonic() + timeout_s
        while True:
            text = self.call("sinfo", "-h", "-o", "%T %D")
            ready = sum(int(line.split()[1]) for line in text.splitlines() if line[:4] == "idle")
            if ready == nodes:
                return
            if time.monotonic() > deadline:
                raise ClusterError(f"SLURM's nodes are not idle after {timeout_s:g} s:\n{text}")
            time.sleep(0.2)

    def _head(self, argv: Sequence[str]) -> None:
        self.cluster.on(
            HEAD,
            argv,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def _configuration(self) -> str:
        plan, folder = self.cluster.plan, self._folder
        rows = {
            "ClusterName": "virtual",
            "SlurmctldHost": f"{HEAD}({plan.address(HEAD)})",
            "SlurmUser": "root",
            "AuthType": "auth/munge",
            "AuthInfo": f"socket={folder}/munge.socket",
            "CredType": "cred/munge",
            "StateSaveLocation": f"{folder}/state",
            "SlurmdSpoolDir": f"{folder}/spool-%n",
            "TmpFS": "/tmp",
            "SlurmctldPidFile": f"{folder}/slurmctld.pid",
            "SlurmdPidFile": f"{folder}/slurmd-%n.pid",
            "SlurmctldLogFile": f"{folder}/slurmctld.log",
            "SlurmdLogFile": f"{folder}/slurmd-%n.log",
            "ProctrackType": "proctrack/linuxproc",
            "TaskPlugin": "task/none",
            "JobAcctGatherType": "jobacct_gather/none",
            "SelectType": "select/cons_tres",
            "SelectTypeParameters": "CR_Core",
            "SlurmdParameters": "config_overrides",
            "MpiDefault": "pmix",
            "ReturnToService": "2",
            "SlurmdTimeout": "300",  # SLURM's default: hpctrain must notice a lost node itself
            "KillWait": "10",
            "InactiveLimit": "0",
            "PreemptType": "preempt/partition_prio",
            "PreemptMode": "REQUEUE",
            "SchedulerParameters": "sched_interval=2,bf_interval=2",
            **({"TopologyPlugin": "topology/tree"} if plan.switches > 1 else {}),
        }
        cpus = f"CPUs={CPUS}"
        if self._binds_tasks:
            rows |= {"TaskPlugin": "task/affinity", "TaskPluginParam": "Cores"}
            hardware = subprocess.check_output(["slurmd", "-C"], text=True)
            cpus = hardware[hardware.index("CPUs=") : hardware.index(" RealMemory=")]
        lines = [f"{name}={value}" for name, value in rows.items()]
        for name in plan.names:
            lines.append(f"NodeName={name} NodeAddr={plan.address(name)} {cpus} RealMemory=4000")
        common = "Nodes=ALL MaxTime=INFINITE State=UP OverSubscribe=NO"
        lines.append(f"PartitionName=all {common} Default=YES PriorityTier=1 GraceTime=20")
        lines.append(f"PartitionName=abrupt {common} PriorityTier=1")  # no grace time: the default
        lines.append(f"PartitionName=urgent {common} PriorityTier=9 PreemptMode=OFF")
        return "\n".join(lines) + "\n"


def _switches(plan: Plan) -> str:
    """topology.conf: which nodes hang on which switch."""
    if plan.switches == 1:
        return ""
    nodes: dict[str, list[str]] = {}
    for name in plan.names:
        nodes.setdefault(plan.switch(name), []).append(name)
    rows = [f"SwitchName={switch} Nodes={','.join(names)}" for switch, names in nodes.items()]
    return "\n".join([*rows, f"SwitchName={CORE} Switches={','.join(nodes)}"]) + "\n"
