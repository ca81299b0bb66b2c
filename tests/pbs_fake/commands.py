"""The fake PBS's commands: `python -m pbs_fake.commands qsub ...`, started by programs on PATH."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from pathlib import Path

from pbs_fake.request import UNKNOWN_JOB, USAGE, Refused, parse
from pbs_fake.server import ROUTES, Pbs

UNAUTHORIZED = 159  # PBSE_PERM, 15007; measured
FINISHED = 35


def qsub(pbs: Pbs, argv: list[str]) -> None:
    """qsub [options] [SCRIPT]; without one it reads its input."""
    path = argv[-1] if argv and not argv[-1].startswith("-") and _is_file(argv) else None
    script = Path(path).read_text() if path else sys.stdin.read()
    environment = {name: value for name, value in os.environ.items() if name != "PBS_FAKE"}
    environment["PWD"] = os.getcwd()
    request = parse(script, argv[:-1] if path else argv, environment)
    request.arguments = argv
    if path and request.name == "STDIN":
        request.name = Path(path).name
    print(pbs.submit(request, script, environment))


def qstat(pbs: Pbs, argv: list[str]) -> None:
    """qstat [-x] [-t] [-f [-F json]] ID."""
    job_id = pbs.full(argv[-1])
    job = _job(pbs, job_id, "qstat")
    if _state(pbs, job) == "F" and "-x" not in argv:
        raise Refused(
            f"qstat: {job_id} Job has finished, use -x or -H to obtain historical job information",
            FINISHED,
        )
    jobs = [other for other in pbs.jobs() if other["number"] == job["number"]]
    shown = {subjob["id"]: _attributes(pbs, subjob) for subjob in (jobs if "-t" in argv else [job])}
    if "json" in argv:
        print(json.dumps({"pbs_server": "pbslab", "Jobs": shown}))
    elif "-f" in argv:
        for name, attributes in shown.items():
            print(f"Job Id: {name}")
            resources = attributes.pop("Resource_List")
            attributes |= {f"Resource_List.{key}": value for key, value in resources.items()}
            attributes["Variable_List"] = ",".join(
                re.sub(r"""[,'"\\]""", r"\\\g<0>", f"{key}={value}")
                for key, value in attributes["Variable_List"].items()
            )
            for key, value in attributes.items():
                print(*re.findall(r"(?s).{1,79}", f"    {key} = {value}"), sep="\n\t")
    else:
        print("Job id  Name  User  Time Use S Queue\n------  ----  ----  -------- - -----")
        for name, row in shown.items():
            print(name, row["Job_Name"], "user", 0, row["job_state"], row["queue"])


def qselect(pbs: Pbs, argv: list[str]) -> None:
    """qselect [-u USER] [-N NAME] [-s STATES]; it lists an array, but not its subjobs."""
    filters = dict(zip(argv[::2], argv[1::2], strict=True))
    for job in pbs.jobs():
        name, state = job["request"]["name"], _state(pbs, job)
        fits = filters.get("-N", name) == name and state in filters.get("-s", "BHQR")
        if fits and _array_id(job) is None:
            print(job["id"])


def qdel(pbs: Pbs, argv: list[str]) -> None:
    """qdel ID."""
    _job(pbs, argv[-1], "qdel")
    pbs.delete(argv[-1])


def qsig(pbs: Pbs, argv: list[str]) -> None:
    """qsig -s SIGNAL ID."""
    if len(argv) != 3 or argv[0] != "-s":
        raise Refused("usage: qsig [-s signal] job_identifier...", USAGE)
    _job(pbs, argv[2], "qsig")
    pbs.send_signal(argv[2], signal.Signals[f"SIG{argv[1].removeprefix('SIG')}"])


def qrerun(pbs: Pbs, argv: list[str]) -> None:
    """qrerun ID: for operators only."""
    _job(pbs, argv[-1], "qrerun")
    raise Refused(f"qrerun: Unauthorized Request  {argv[-1]}", UNAUTHORIZED)


def _array_id(job: dict) -> str | None:
    """Return the id of the array to which a subjob belongs, or None for another job."""
    array, replaced = re.subn(r"\[\d+\]", "[]", job["id"])
    return array if replaced else None


def _state(pbs: Pbs, job: dict) -> str:
    """Return the state that qstat shows: X for a finished subjob until its array ends."""
    array = _array_id(job)
    return "X" if job["state"] == "F" and array and pbs.job(array)["state"] == "B" else job["state"]


def _attributes(pbs: Pbs, job: dict) -> dict:
    request = job["request"]
    shown = {"Job_Name": request["name"], "job_state": _state(pbs, job)}
    shown["queue"] = ROUTES.get(request["queue"], request["queue"])
    if request["account"]:
        shown["Account_Name"] = request["account"]
    shown["Variable_List"] = {"PBS_O_WORKDIR": job["directory"], **request["variables"]}
    shown["Submit_arguments"] = " ".join(request["arguments"])
    shown |= {name: job[name] for name in ("comment", "run_count") if job[name]}
    if job["Exit_status"] is not None:
        shown["Exit_status"] = job["Exit_status"]
    limit_s = request["walltime_s"]
    clock = limit_s and f"{limit_s // 3600:02}:{limit_s // 60 % 60:02}:{limit_s % 60:02}"
    resources = {"nodect": sum(count for count, _ in request["chunks"]), **request["resources"]}
    return shown | {"Resource_List": resources | ({"walltime": clock} if clock else {})}


def _is_file(argv: list[str]) -> bool:
    # The last word belongs to an option where the one before it is an option that takes a value.
    return len(argv) < 2 or not (argv[-2].startswith("-") and len(argv[-2]) == 2)


def _job(pbs: Pbs, job_id: str, command: str) -> dict:
    try:
        return pbs.job(job_id)
    except KeyError:
        raise Refused(f"{command}: Unknown Job Id {job_id}", UNKNOWN_JOB) from None


if __name__ == "__main__":
    command = {handler.__name__: handler for handler in (qsub, qstat, qselect, qdel, qsig, qrerun)}
    try:
        command[sys.argv[1]](Pbs(Path(os.environ["PBS_FAKE"])), sys.argv[2:])
    except Refused as refused:
        print(refused, file=sys.stderr)
        sys.exit(refused.code)
