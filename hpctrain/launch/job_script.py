"""The parts that the scripts of both schedulers share. Text only; nothing is started or written.

A script reads from top to bottom: where it comes from, directives, numbers a person may change,
set-up, the launch, and what follows from its exit code. There is no `set -e`: every code matters.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from hpctrain.errors import (
    EXIT_BACKEND,
    EXIT_CANNOT_WRITE,
    EXIT_CONFIG,
    EXIT_DATA,
    EXIT_INTERNAL,
    EXIT_PROCESS_LOST,
    EXIT_STOPPED,
    EXIT_USAGE,
)
from hpctrain.launch.container_script import container_lines
from hpctrain.launch.job_spec import Job, path_word, quoted
from hpctrain.launch.launcher_args import by_open_mpi, exported, setup, words
from hpctrain.launch.site_profile import Site
from hpctrain.runs.node_hours import ALLOCATION
from hpctrain.transport.compile_caches import PLACE

_FINAL = (EXIT_USAGE, EXIT_DATA, EXIT_BACKEND, EXIT_INTERNAL, EXIT_CANNOT_WRITE, EXIT_CONFIG)
_NO_COMMAND = (126, 127)


@dataclass(frozen=True)
class Parts:
    """What one scheduler puts into the common script; every entry is a line."""

    submit: str
    """Words that submit a script."""
    directives: Sequence[str]
    index: str
    """Variable that holds a task's number in an array."""
    numbers: Sequence[str]
    """More variables that a person may change."""
    start: Sequence[str]
    """Traps, which set `told` when the job is to end, and whatever must come before the set-up."""
    begin: Sequence[str]
    """Sets `job` and `attempt`."""
    job_id: str
    """Shell word: the job's id, as hpctrain writes it into status.json."""
    nodes: str
    """Text of bash: how many nodes the job has, spare ones included."""
    threads: str
    """Shell word: threads of a rank."""
    launch: Sequence[str]
    """Sets the array `launch`."""
    walltime: Sequence[str]
    """Adds the deadline to the array `train`."""
    look: str
    """Words that show a job in the queue; its id follows."""
    at_limit: Sequence[str]
    """Empties `told` where it was the time limit that ended the job; or nothing."""
    again: Sequence[str]
    """Starts the script again at once, after ranks or a node were lost; or nothing."""
    unless_asked: str
    """Condition of bash, with && in front: it was not this script that wrote the STOP file."""
    requeue: Sequence[str]
    """Puts the same job back into the queue."""
    chain: Sequence[str]
    """Submits a job that continues this run."""
    find_preemptible: Sequence[str] = ()
    """Sets `preemptible`, which is not empty where the scheduler may preempt this job."""


def assemble(job: Job, site: Site, parts: Parts) -> str:
    """The whole script. Local, pure."""
    blocks: list[Iterable[str]] = [
        ["#!/bin/bash", *_header(job, site, parts), *parts.directives],
        _numbers(job, parts),
        [
            "told=  # not empty: somebody ended the job",
            "launcher=",
            "SECONDS=0  # a shell that exports it would hand its own on",
            *parts.start,
        ],
        _setup(job, site),
        _environment(job, site, parts),
        _launch(job, site, parts),
        _wait(site),
        _ending(site, parts),
        _after(job, parts),
    ]
    return "\n\n".join("\n".join(block) for block in blocks) + "\n"


def _header(job: Job, site: Site, parts: Parts) -> list[str]:
    what = f"`{words(job.words)}`" if job.words else quoted(job.config or job.out)
    seeds = f", one task for each of {len(job.seeds)} seeds" if len(job.seeds) > 1 else ""
    seeds = f", one task for each of {len(job.grid)} settings" if job.grid else seeds
    profile = f" ({site.title})" if site.title else ""
    lines = [
        f"Trains {what} on {job.nodes} x {job.ranks_per_node} ranks{seeds}. Written by",
        f"    {words(job.command)}",
        f"for the site {quoted(job.site)}{profile}.",
        "It is yours to keep and to change. Submit it in the folder where it was written:",
        f"    {parts.submit} {quoted(job.script)}",
    ]
    first = f"-seed-{job.seeds[0]}" if job.seeds else f"-{job.grid[0].name}" if job.grid else ""
    folder = quoted(job.out + first)
    lines.append(f"See how it stands: hpctrain status {folder}")
    lines.append(f"Save and end it for good: hpctrain stop {folder}")
    return [f"# {line}" for line in lines]


def _numbers(job: Job, parts: Parts) -> list[str]:
    lines = [
        f"limit_s={job.limit_s}  # the time limit above, in seconds",
        f"ranks_per_node={job.ranks_per_node}",
        *parts.numbers,
    ]
    if job.after_stop != "exit":
        lines += [
            f"max_attempts={job.max_attempts}  # starts of this run, the first included",
            f"max_failures={job.max_failures}  # starts after a failure, with no new checkpoint",
        ]
    if job.after_stop == "chain":
        lines.append(f"script={quoted(job.script)}  # submitted again: correct it if you move it")
    out, failures = quoted(path_word(job.out)), quoted(f"{job.script.removesuffix('.sh')}.failures")
    if job.seeds:
        if job.array:
            lines.append(f"seeds=({' '.join(map(str, job.seeds))})")
            lines.append(f"seed=${{seeds[${parts.index}]}}")
        else:
            lines.append(f"seed={job.seeds[0]}")
        out, failures = f'{out}-seed-"$seed"', f'{failures}-seed-"$seed"'
    if job.grid:
        lines += _variants(job, parts)
        out, failures = f'{out}-"$variant"', f'{failures}-"$variant"'
    lines.append(f"out={out}  # the run folder")
    if job.after_stop != "exit":
        lines.append(f"failures={failures}  # a file with a number")
    return lines


def _variants(job: Job, parts: Parts) -> list[str]:
    """Sets `variant` and `settings`."""
    found = [f"variant={quoted(one.name)} settings=({words(one.settings)})" for one in job.grid]
    if len(found) == 1:
        return found
    cases = [f"{number}) {line} ;;" for number, line in enumerate(found)]
    return [f'case "${parts.index}" in', *cases, "esac"]


def _setup(job: Job, site: Site) -> list[str]:
    lines = ["# Set-up. No `set -u` here: activation scripts often use variables that are not set."]
    lines += setup(job, site)
    if not job.container and job.program.path:
        lines.append(
            f'export PATH={quoted(job.program.path)}:"$PATH"  # of the hpctrain that wrote this'
        )
    if not job.container and job.program.python_path:
        lines.append(
            f"export PYTHONPATH={quoted(job.program.python_path)}"
            '"${PYTHONPATH:+:$PYTHONPATH}"  # it runs from its source folder'
        )
    lines += [f"export {name}={quoted(value)}" for name, value in exported(job, site).items()]
    return [*lines, "set -u"]


def _environment(job: Job, site: Site, parts: Parts) -> list[str]:
    base = "/tmp" if job.container else "${TMPDIR:-/tmp}"
    lines = {
        PLACE: f'export {PLACE}="{base}"  # where libraries cache, off $HOME',
        "OMP_NUM_THREADS": f"export OMP_NUM_THREADS={parts.threads}",
        "PYTHONUNBUFFERED": "export PYTHONUNBUFFERED=1",
    }
    if job.container:
        lines["PYTHONNOUSERSITE"] = (
            "export PYTHONNOUSERSITE=1  # ~/.local does not belong to the image"
        )
    chosen = exported(job, site)
    allocation = f"{parts.job_id[1:-1]} {parts.nodes} $(($(date +%s) - SECONDS))"
    return [
        *parts.begin,
        f'export {ALLOCATION}="{allocation}"  # to count node-hours',
        *(line for name, line in lines.items() if name not in chosen),
    ]


def _launch(job: Job, site: Site, parts: Parts) -> list[str]:
    program_words = ("hpctrain",) if job.container else job.program.words
    program = site.container if job.container else program_words[0]
    lines = [
        f"for program in {words([site.launcher, program])}; do",
        '    if ! command -v "$program" >/dev/null; then',
        '        echo "job $job: no $program on PATH after the set-up" >&2',
        f"        exit {EXIT_BACKEND}",
        "    fi",
        "done",
        *parts.launch,
        *(container_lines(job, site, parts.find_preemptible) if job.container else ()),
        f"train=({words(program_words)} {'run' if job.words else 'train'})",
        *(["train+=(--ddp)  # sets RANK, MASTER_ADDR and their like"] if job.ddp else ()),
    ]
    if job.words:
        return [*lines, 'train+=(--out="$out")', *parts.walltime, f"train+=(-- {words(job.words)})"]
    if job.config:
        lines.append(f"train+=({quoted(path_word(job.config))})")
    lines += [f"train+=(--set={quoted(text)})" for text in job.settings]
    if job.seeds:
        lines.append('train+=(--set=seed="$seed")')
    if job.grid:
        lines.append('train+=("${settings[@]/#/--set=}")')
    lines += ['train+=(--out="$out" --resume=auto)', *parts.walltime]
    return lines


def _wait(site: Site) -> list[str]:
    return [
        "wrote() { # a value in status.json, if this attempt wrote it",
        '    [ "$(cat "$out/status.json" 2>/dev/null)" = "$status_before" ] ||',
        """        sed -nE 's/.*"'"$1"'": *"?([^",}]*).*/\\1/p' "$out/status.json" 2>/dev/null""",
        "}",
        'echo "job $job: attempt $attempt, $(date)"',
        'status_before=$(cat "$out/status.json" 2>/dev/null)',
        '"${launch[@]}" "${train[@]}" &',
        "launcher=$!",
        "( # A launcher may wait minutes for a lost node, which the run notices soon, and now and",
        "  # then stays when all ranks have left. These get 90 s, or 3 s near the time limit,",
        "  # so that the next job is asked for in time.",
        "    late=0",
        '    until [ "$late" -ge 30 ]; do',
        "        sleep 3",
        '        case "$(wrote exit_code)" in',
        f"            {EXIT_PROCESS_LOST}) late=$((late + 10)) ;;",
        f"            {EXIT_STOPPED}) late=$((late + (SECONDS < limit_s - 12 ? 1 : 15))) ;;",
        "        esac",
        "    done",
        '    kill -KILL "$launcher"',
        ") &>/dev/null &",
        "watch=$!",
        "while :; do",
        '    wait "$launcher"  # a trapped signal ends it early',
        '    kill -0 "$launcher" 2>/dev/null || break',
        "done",
        'wait "$launcher"  # its own exit code, also if a signal came in the last moment',
        "rc=$?",
        'kill "$watch" 2>/dev/null',
        *(['rm -rf "$session" "$daemon"'] if by_open_mpi(site) else ()),
    ]


def _ending(site: Site, parts: Parts) -> list[str]:
    # After a rank's abort, Open MPI's mpirun and srun with PMIx return that rank's code. Others
    # return the 137 or 143 of the ranks that they kill, which does not prove that one died first.
    killed = '[ "$rc" -gt 128 ]'
    if not (by_open_mpi(site) or (site.launcher == "srun" and site.srun_mpi.startswith("pmix"))):
        killed += ' && [ "$rc" -ne 137 ] && [ "$rc" -ne 143 ]'
    return [
        "# The run's own word on how it ended counts. Launchers hide exit codes (PALS, srun with",
        "# pmi2) or crash when all ranks have left (mpirun); without that word theirs has to do.",
        f'if [ "$(wrote job_id)" = {parts.job_id} ]; then',
        "    code=$(wrote exit_code)",
        '    if [ "$code" = null ]; then  # killed before it could say more',
        '        [ "$rc" -ne 0 ] || rc=1',
        f'    elif [ "$code" = {EXIT_INTERNAL} ] && {killed}; then',
        '        echo "job $job: a rank was killed ($rc), and another one then failed with $code"',
        '    elif [ "$code" != "$rc" ]; then',
        '        echo "job $job: the launcher ended with $rc, the run with $code"',
        "        rc=$code",
        "    fi",
        "fi",
        'echo "job $job: attempt $attempt ended with $rc, $(date)"',
    ]


def _after(job: Job, parts: Parts) -> list[str]:
    if job.after_stop == "exit":
        return [
            '[ -z "$told" ] || echo "job $job: told to end"',
            f'exit "$rc"  # {EXIT_STOPPED}: stopped early; submit this script again to go on',
        ]
    final = " | ".join(map(str, (*_FINAL, *_NO_COMMAND)))
    return [
        *parts.at_limit,
        'if [ -n "$told" ]; then',
        f'    echo "job $job: told to end. Unless it is back in the queue ({parts.look} $job),"',
        '    echo "job $job: submit the script again to go on"',
        '    exit "$rc"',
        "fi",
        '[ "$attempt" -gt 1 ] || rm -f "$failures"',
        "give_way() { # to a living job that has the run, as after hpctrain stop and a new submit",
        '    local claims=("$out"/claims/????????) beat',
        '    local last="${claims[-1]}"',
        f"""    grep -qsF '"job_id": "'{parts.job_id}'"' "$last/owner.json" && return""",
        '    beat=$(cat "$last/heartbeat" 2>/dev/null) || return',
        "    sleep 12",
        '    [ "$(cat "$last/heartbeat" 2>/dev/null)" != "$beat" ] || return',
        '    echo "job $job: another job trains $out, so this one ends for good"',
        '    exit "$rc"',
        "}",
        'case "$rc" in',
        "    0)",
        '        rm -f "$failures"',
        "        exit 0",
        "        ;;",
        f"    {EXIT_STOPPED}) # stopped early with a good checkpoint",
        '        rm -f "$failures"',
        f'        if [ -e "$out/STOP" ]{parts.unless_asked}; then',
        '            echo "job $job: ended by hpctrain stop; submit the script again to go on"',
        '            exit "$rc"',
        "        fi",
        "        give_way  # its start removed the STOP file",
        "        ;;",
        f"    {final})",
        "        # hpctrain or the shell has said why; the same again would end the same way",
        '        exit "$rc"',
        "        ;;",
        "    *) # a rank, a node or the launcher was lost",
        "        give_way",
        '        saved=("$out"/checkpoints/step-????????)',
        '        if [ "${saved[-1]}" -nt "$failures" ]; then',
        '            rm -f "$failures"  # the run went on since the last failure',
        "        fi",
        '        failed=$(($(cat "$failures" 2>/dev/null || echo 0) + 1))',
        '        if [ ! -d "$out/checkpoints" ] || [ "$failed" -gt "$max_failures" ]; then',
        '            echo "job $job: not started again after failure $failed ($rc)"',
        '            exit "$rc"',
        "        fi",
        '        echo "$failed" >"$failures"',
        *(["        again=yes"] if parts.again else ()),
        "        ;;",
        "esac",
        'if [ "$attempt" -ge "$max_attempts" ]; then',
        '    echo "job $job: $max_attempts attempts are over; submit the script again to go on"',
        '    exit "$rc"',
        "fi",
        *(
            ['if [ -n "${again-}" ]; then', *(f"    {x}" for x in parts.again), "fi"]
            if parts.again
            else ()
        ),
        *_go_on(parts.requeue if job.after_stop == "requeue" else parts.chain),
        'exit "$rc"',
    ]


def _go_on(commands: Sequence[str]) -> list[str]:
    return [
        'echo "job $job: asks for its continuation"',
        "insist() { # for 5 minutes, or until the job ends: a busy scheduler may not answer",
        "    for _ in {1..30}; do",
        '        "$@" && return',
        "        sleep 10",
        '        [ -z "$told" ] || break',
        "    done",
        '    echo "job $job: no continuation, $1 failed: submit the script again to go on"',
        "}",
        *commands,
    ]
