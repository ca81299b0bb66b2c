"""Replaces torchrun or `accelerate launch` in a submitted command with hpctrain's own launch.

A job starts its command once per rank, so a launcher in that command would multiply the processes.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from hpctrain.errors import UsageError, warn_user
from hpctrain.launch.job_spec import parse_env_assignments, parse_gpu_type_and_count
from hpctrain.launch.launcher_command import (
    LauncherCommand,
    add_accelerate_config,
    parse_launcher_command,
)
from hpctrain.launch.mpi_launcher_check import (
    MPI_LAUNCHERS,
    find_mpi_launcher,
    make_mpi_launcher_error,
)
from hpctrain.launch.site_profile import Site
from hpctrain.launch.submit_options import SubmitRequest

# These patterns match an option as NAME=VALUE.
_REPLACED_BY_JOB = (
    r"(nnodes|nproc_per_node|num_machines|num_processes|standalone|rdzv_(backend|endpoint|id|conf)"
    r"|(node|machine)_rank|master_(addr|port)|main_process_(ip|port)|local_addr|same_network"
    r"|monitor_interval|start_method|run_path|use_env|multi_gpu|quiet|main_training_function)=.*"
    r"|max_restarts=\d+|gpu_ids=all|compute_environment=LOCAL_MACHINE"
    r"|distributed_type=MULTI_[CGX]PU"
)
_LOGGING = r"(role|tee|redirects|log_dir|local_ranks_filter|duplicate_std(out|err)_filters)=.*"
_ACCELERATE_SETTINGS = r"mixed_precision=(no|bf16|fp16)|(use_cpu|dynamo_(mode|use_\w+))=.*"
_RENAMED_VARIABLES = {
    "cpu": "ACCELERATE_USE_CPU",
    "debug": "ACCELERATE_DEBUG_MODE",
    "enable_cpu_affinity": "ACCELERATE_CPU_AFFINITY",
    "num_cpu_threads_per_process": "OMP_NUM_THREADS",
}
_WRAPPERS = r"\w+=.*|env|uv|conda|poetry|pixi|nohup|time|timeout|nsys|numactl|(ba)?sh"
_LAUNCHER_CALL = (
    r"\b(torchrun|torch\.distributed\.(run|launch)|accelerate launch)\s|deepspeed --num"
)
_ANY_LAUNCHER_CALL = rf"{_LAUNCHER_CALL}|\b({MPI_LAUNCHERS})\s"
_KEEP_NOTE = (
    "{} stays in the command because of --ranks-per-node 1. It starts once on each node, and must "
    "connect the nodes itself. `track` does not work on its processes"
)


def translate_launcher(request: SubmitRequest, site: Site) -> SubmitRequest:
    """Return the request with --ddp in place of its launcher, and print the result.

    Raises:
        UsageError: The launcher's counts conflict with the job's, or an option has no equivalent.
    """
    _, gpus = parse_gpu_type_and_count(request.gpus_per_node)
    command = parse_launcher_command(request.program, in_container=bool(request.container))
    if command is None:
        ranks = request.ranks_per_node or max(gpus, 1)
        _check_mpi_launcher(request, request.job_options.get("nodes", site.nodes), ranks)
        if request.program and ranks > 1:
            _check_wrapped_launcher(request.program)
        return request
    try:
        if command.name == "accelerate":
            variables = parse_env_assignments([*request.env, *command.env])
            add_accelerate_config(command, {**os.environ, **site.environment, **variables})
        return _translate(command, request, site, gpus)
    except UsageError:
        # A single rank per node may run a launcher that starts the other processes.
        if request.ranks_per_node != 1 or _starts_one_process(command):
            raise
    warn_user(_KEEP_NOTE.format(command.name))
    return request


def _starts_one_process(command: LauncherCommand) -> bool:
    """Return True if the launcher is known to start a single process per node."""
    options = command.options
    if command.name.startswith("torch"):
        return options.get("nproc_per_node", "1") == "1"
    # Accelerate counts the processes of all nodes together.
    return options.get("num_processes") == options.get("num_machines", "1")


def _translate(
    command: LauncherCommand, request: SubmitRequest, site: Site, gpus: int
) -> SubmitRequest:
    """Carry the launcher's options over, or refuse them with the command to use instead."""
    env, logging, unsupported = _sort_options(command, gpus)
    launch = shlex.join(["--ddp", *(f"--env={text}" for text in env), "--", *command.program])
    instead = f"hpctrain submit ... {launch}"
    if unsupported:
        original = shlex.join(request.program)
        raise UsageError(
            f"{command.name}: hpctrain has no equivalent of {', '.join(unsupported)}. If the "
            f"script can do without, use: {instead}\nOr let the launcher start several processes "
            f"on one node: hpctrain submit ... --nodes 1 --ranks-per-node 1 -- {original}"
        )
    try:
        options = _resolve_nodes(command, request, site)
        ranks = _resolve_ranks(command, request, options["nodes"], gpus)
    except UsageError as error:
        raise UsageError(f"{command.name}: {error}. Correct the count, or use: {instead}") from None
    if restarts := int(command.options.get("max_restarts", 0)):
        options["max_failures"] = request.job_options.get("max_failures", restarts)
    flags = " ".join(f"--{name.replace('_', '-')} {value}" for name, value in options.items())
    warn_user(f"{command.name} is translated to: {flags} --ranks-per-node {ranks} {launch}")
    if logging:
        warn_user(f"all ranks write to the job's log, so these are left out: {', '.join(logging)}")
    return replace(
        request,
        program=tuple(command.program),
        ddp=True,
        ranks_per_node=ranks,
        env=(*request.env, *env),
        job_options={**request.job_options, **options},
    )


def _sort_options(command: LauncherCommand, gpus: int) -> tuple[list[str], list[str], list[str]]:
    """Split a launcher's options into environment variables, logging and unsupported options."""
    env = list(command.env)
    logging = []
    unsupported = []
    if command.name not in ("torchrun", "accelerate") and "use_env" not in command.options:
        return env, [], ["this launcher, which passes --local_rank to the script"]
    all_gpus = "gpu_ids=" + ",".join(map(str, range(gpus)))
    for name, value in command.options.items():
        option = f"{name}={value}"
        if name in _RENAMED_VARIABLES:
            env.append(f"{_RENAMED_VARIABLES[name]}={value}")
        elif name == "dynamo_backend":
            env.append(f"ACCELERATE_{option.upper()}")
        elif re.fullmatch(_ACCELERATE_SETTINGS, option):
            env.append(f"ACCELERATE_{name.upper()}={value}")
        elif re.fullmatch(_LOGGING, option):
            logging.append(command.describe(name))
        elif option != all_gpus and not re.fullmatch(_REPLACED_BY_JOB, option):
            unsupported.append(command.describe(name))
    return env, logging, unsupported


def _resolve_nodes(command: LauncherCommand, request: SubmitRequest, site: Site) -> dict[str, int]:
    """Return the job's option `nodes`, and `min_nodes` for a range such as --nnodes 3:4."""
    name = "num_machines" if command.name == "accelerate" else "nnodes"
    given = request.job_options
    if name not in command.options:
        return {"nodes": given.get("nodes", site.nodes)}
    limits = [_parse_count(command, name, text) for text in command.options[name].split(":", 1)]
    fewest, most = limits[0], limits[-1]
    nodes = given.get("nodes", most)
    if not fewest <= nodes <= most:
        raise UsageError(f"{command.describe(name)} conflicts with --nodes {nodes}")
    if fewest < nodes:
        return {"nodes": nodes, "min_nodes": given.get("min_nodes", fewest)}
    return {"nodes": nodes}


def _resolve_ranks(command: LauncherCommand, request: SubmitRequest, nodes: int, gpus: int) -> int:
    """Return the number of ranks per node, on which the launcher and the job must agree."""
    is_accelerate = command.name == "accelerate"
    name = "num_processes" if is_accelerate else "nproc_per_node"
    text = command.options.get(name)
    requested = request.ranks_per_node or gpus  # 0 if the job leaves it open
    if text is None and is_accelerate and requested == 1 and gpus > 1:
        raise UsageError("its default of one process per GPU conflicts with --ranks-per-node 1")
    if text is None:
        return requested or 1
    if text in ("gpu", "xpu", "auto") and gpus:
        ranks = gpus
    elif text in ("gpu", "xpu", "auto", "cpu"):  # only a compute node knows the number
        if (request.ranks_per_node or 0) < 2:
            raise UsageError(f"{command.describe(name)} needs --gpus-per-node or --ranks-per-node")
        ranks = requested
    else:
        divisor = max(nodes, 1) if is_accelerate else 1  # Accelerate counts all nodes together
        ranks, rest = divmod(_parse_count(command, name, text), divisor)
        if rest:
            raise UsageError(f"{command.describe(name)} is not a multiple of --nodes {nodes}")
    if requested not in (0, ranks):
        flag = "--ranks-per-node" if request.ranks_per_node else "--gpus-per-node"
        raise UsageError(
            f"{command.describe(name)} means {ranks} per node and conflicts with {flag} {requested}"
        )
    return ranks


def _parse_count(command: LauncherCommand, name: str, text: str) -> int:
    if not re.fullmatch(r"[1-9][0-9]{0,8}", text):
        raise UsageError(f"{command.describe(name)} must be a positive whole number")
    return int(text)


def _check_mpi_launcher(request: SubmitRequest, nodes: int, ranks_per_node: int) -> None:
    """Refuse mpirun and its like, unless the job has a single rank that runs it."""
    index = find_mpi_launcher(request.program)
    if index is None:
        return
    if index > 0 and not re.fullmatch(_WRAPPERS, Path(request.program[0]).name):
        return  # the launcher's name is only an argument of the program
    if nodes * ranks_per_node != 1:
        raise make_mpi_launcher_error(request, index, nodes)
    warn_user(_KEEP_NOTE.format(Path(request.program[index]).name))


def _check_wrapped_launcher(program: Sequence[str]) -> None:
    """Refuse a launcher behind a command such as conda, and warn of one in a shell script."""
    problem = (
        "so every rank would start all processes again. Put the launcher first, as in `hpctrain "
        "submit ... -- torchrun train.py`, or keep this command with --ranks-per-node 1"
    )
    before_script = re.split(r"\.(?:py|sh)\b", " ".join(program))[0]
    commands = [text.split() for text in re.split(r"[;&|()\n]", before_script)]
    calls_mpi = any(find_mpi_launcher(words) is not None for words in commands)
    calls_launcher = calls_mpi or re.search(_LAUNCHER_CALL, before_script)
    if calls_launcher and re.fullmatch(_WRAPPERS, Path(program[0]).name):
        raise UsageError(f"{program[0]} calls a launcher, {problem}")
    for script in (word for word in program if word.endswith(".sh") and os.path.isfile(word)):
        with suppress(OSError, ValueError):
            if re.search(_ANY_LAUNCHER_CALL, re.sub("#.*", "", Path(script).read_text())):
                warn_user(f"warning: {script} seems to call a launcher, {problem}")
