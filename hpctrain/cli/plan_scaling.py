"""The `hpctrain plan` command, which forecasts how a training run scales to more nodes."""

from __future__ import annotations

import math
import re
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpctrain.cli.arguments import Json, SetOption
from hpctrain.cli.console_output import print_escaped, print_to_stderr, unmute_stderr_on_all_ranks
from hpctrain.cli.shared_options import MAX_PLANNED_RANKS
from hpctrain.errors import UsageError
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.units import parse_duration_option

if TYPE_CHECKING:
    from hpctrain.analysis.plan.inputs import Inputs
    from hpctrain.analysis.plan.network import Network, NetworkLink

_run = partial(typer.Option, rich_help_panel="Training run")
_cluster = partial(typer.Option, rich_help_panel="Target cluster")
_count = partial(_cluster, min=1, max=MAX_PLANNED_RANKS, metavar="N")
_COUNT = re.compile(r"(\d{1,15}(?:\.\d{1,9})?(?:e\+?\d{1,2})?)([kmbt]?)")
_SUFFIXES = {"": 1, "k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12}

_Source = Annotated[
    Path | None,
    typer.Argument(
        metavar="CONFIG.toml|RUN", help="A configuration or a run, for what the options leave open."
    ),
]
_Parameters = Annotated[str, _run(metavar="1.3e9", help="The model's number of parameters.")]
_StepTime = Annotated[str, _run(metavar="0.5s", help="The time of one step on one node.")]
_Steps = Annotated[int | None, _run(min=1, max=10**12, metavar="N", help="Steps on one node.")]
_Optimizer = Annotated[str, _run(metavar="adamw|sgd|muon", help="The optimizer. Default: adamw.")]
_Batch = Annotated[
    str,
    _run(
        metavar="256,1024",
        help="Global batch sizes to compare. The step time is that of the run's batch, or else of "
        "the smallest one. If no batch size is known, the batch grows with the nodes.",
    ),
]
_Noise = Annotated[float | None, _run(min=1.0, help="Gradient diversity, from `hpctrain status`.")]
_Overlap = Annotated[
    float | None,
    _run(min=0.0, max=1.0, help="The share of a step in which gradients are sent. Default: 0.5."),
]
_Nodes = Annotated[str, _cluster(metavar="1,2,4,8", help="Node counts to compare.")]
_Gpus = Annotated[int | None, _count(help="GPUs per node, each with one rank.")]
_GpuMemory = Annotated[str, _cluster(metavar="40GB", help="The memory of one GPU. Default: 80GB.")]
_Ranks = Annotated[int | None, _count(help="Ranks per node. Default: those running on this node.")]
_Link = Annotated[
    str,
    _cluster(
        metavar="25gbit,2us",
        help="A node's bandwidth, optionally followed by the latency, by default that of TCP.",
    ),
]
_Report = Annotated[
    Path | None, _cluster(metavar="FILE", help="Output of `doctor --json` on two nodes.")
]
_Uplink = Annotated[
    str, _cluster(metavar="32:100gbit", help="Nodes per group, and the bandwidth out of a group.")
]
_Site = Annotated[str, _cluster(metavar="NAME", help="A site profile with `link` and `uplink`.")]


def plan(
    config: _Source = None,
    parameters: _Parameters = "",
    step_time: _StepTime = "",
    steps: _Steps = None,
    optimizer: _Optimizer = "",
    batch: _Batch = "",
    noise: _Noise = None,
    overlap: _Overlap = None,
    nodes: _Nodes = "1,2,4,8",
    gpus_per_node: _Gpus = None,
    ranks_per_node: _Ranks = None,
    link: _Link = "",
    network: _Report = None,
    uplink: _Uplink = "",
    site: _Site = "",
    set_: SetOption = None,
    json_: Json = False,
    gpu_memory: _GpuMemory = "",
) -> None:
    """Estimate the costs on more nodes, and choose a method.

    The forecast comes from formulas, so the command runs on a login node. If you launch it with
    mpirun on two nodes, it measures the network between them.

    Example: hpctrain plan --parameters 1.3e9 --step-time 0.5s --gpus-per-node 4 --link 25gbit
    """
    from hpctrain.analysis.plan import forecast_table as table
    from hpctrain.analysis.plan.forecast import iter_forecasts
    from hpctrain.analysis.plan.inputs import Inputs
    from hpctrain.analysis.plan.memory import parse_gpu_memory
    from hpctrain.analysis.plan.methods import OPTIMIZERS
    from hpctrain.analysis.plan.workload import complete_workload

    counts = _parse_positive_ints("--nodes", nodes)
    batches = _parse_positive_ints("--batch", batch)
    if optimizer.lower() not in ("", *OPTIMIZERS):
        known = ", ".join(OPTIMIZERS)
        raise UsageError(f"--optimizer {optimizer}: unknown optimizer; choose one of {known}")
    if gpus_per_node and ranks_per_node not in (None, gpus_per_node):
        raise UsageError("each GPU has one rank: give --gpus-per-node without --ranks-per-node")
    if not math.isfinite(noise or 0) or not math.isfinite(overlap or 0):
        raise UsageError("--noise and --overlap must be finite numbers")
    _check_job_size(counts[-1], gpus_per_node or ranks_per_node or 1)
    inputs = Inputs()
    inputs.offer("given", parameters=_parse_count(parameters), step_s=_parse_step_time(step_time))
    inputs.offer("given", steps=steps, optimizer=optimizer.lower() or None, overlap=overlap)
    inputs.offer("given", noise=noise, has_gpus=True if gpus_per_node else None)
    inputs.offer("given", ranks_per_node=gpus_per_node or ranks_per_node)
    inputs.offer("given", gpu_bytes=parse_gpu_memory(gpu_memory))
    links = _find_network(inputs, link, network, uplink, site)
    if detect_launcher_from_env().rank > 0:
        return
    if counts[-1] > 1 and links is None:
        raise UsageError(
            "the link between nodes is not known: give --link 25gbit, or --network FILE with what "
            "`mpirun -n 2 --map-by ppr:1:node hpctrain doctor --json` prints on two nodes"
        )
    if config is None and parameters and not set_:
        inputs.offer("given", batch=batches[0] if batches else None)
    work = complete_workload(inputs, config, set_ or [])
    if not work.batch and (batches or noise):
        raise UsageError("--batch and --noise need the run's batch size: give --parameters, "
                         "--step-time and --batch, without a run")  # fmt: skip
    _check_job_size(counts[-1], work.ranks_per_node)
    results = list(iter_forecasts(work, links, counts, batches))
    for count in counts:
        ranks = count * work.ranks_per_node
        for size in batches or [work.batch]:
            if 0 < size < ranks:  # 0 is an unknown batch size
                print_to_stderr(f"{count} nodes: a batch of {size} is less than {ranks} ranks")
    if json_:
        print_escaped(table.forecasts_to_json(results, work, inputs.origins))
        return
    parts = (
        table.describe_inputs(work, links, inputs.origins),
        table.format_table(results),
        table.format_advice(results, links, work),
    )
    print_escaped("\n\n".join(map("\n".join, parts)))


def _check_job_size(nodes: int, ranks_per_node: int) -> None:
    if nodes * ranks_per_node > MAX_PLANNED_RANKS:
        raise UsageError(f"--nodes {nodes}: the limit is {MAX_PLANNED_RANKS:,} ranks in all")


def _find_network(
    inputs: Inputs, link: str, report: Path | None, uplink: str, site: str
) -> Network | None:
    """Return the network that the options describe, or else the one that this job measures."""
    from hpctrain.analysis.plan import network

    if link and report:
        raise UsageError("give --link or --network, not both")
    origins = inputs.origins
    origins["link"] = "measured" if report else "given"
    origins["uplink"] = "given"
    if site:
        from hpctrain.launch.site_profile import load_site_profile

        profile = load_site_profile(site)
        if not link and not report:
            if not profile.link:
                raise UsageError(
                    f"--site {site}: the profile has no link bandwidth; add one, such as "
                    'link = "25gbit", or give --link'
                )
            link = profile.link
            origins["link"] = "from the site profile"
        if not uplink:
            uplink = profile.uplink
            origins["uplink"] = "from the site profile"
    found = network.parse_network_link(link) if link else None
    if report:
        found = network.load_measured_link(report)
    unmute_stderr_on_all_ranks()
    if detect_launcher_from_env().family != "none":
        measured = _measure_this_job(inputs, measures_link=found is None)
        if found is None:
            found = measured
            origins["link"] = "measured"
    # A link may name its latency after a comma, as in "25gbit,2us".
    origins["latency"] = "assumed" if link and "," not in link else origins["link"]
    if not uplink:
        return network.Network(found) if found else None
    size, _, rate = uplink.partition(":")
    if not re.fullmatch(r"[1-9][0-9]{0,8}", size):
        raise UsageError(
            f"--uplink {uplink}: give the nodes per group and a rate, as in 32:100gbit"
        )
    shared = network.parse_network_link(rate, "--uplink")
    return network.Network(found, shared, int(size)) if found else None


def _measure_this_job(inputs: Inputs, *, measures_link: bool) -> NetworkLink | None:
    """Note this job's ranks per node, and return its link if it has several nodes. Collective."""
    from hpctrain.analysis.plan.network import fit_link
    from hpctrain.doctor.network_bandwidth import measure_allreduce_bandwidth
    from hpctrain.trainer.entrypoint import call_on_all_ranks
    from hpctrain.trainer.trainer_builder import ProcessGroupInfo

    def measure(world: ProcessGroupInfo) -> NetworkLink | None:
        topology = world.comm.topology
        inputs.offer("as in this job", ranks_per_node=topology.node_of.count(0))
        if topology.n_nodes == 1 or not measures_link:
            return None
        timings = measure_allreduce_bandwidth(world.comm)
        seconds = {timing.n_bytes: timing.seconds for timing in timings if timing.scope == "cross"}
        return fit_link(topology.n_nodes, seconds)

    return call_on_all_ranks(measure)


def _parse_count(text: str) -> int | None:
    """Parse a number of parameters, such as 1.3e9, 7B or 124,000,000."""
    if not text:
        return None
    without_separators = re.sub(r"[_ ]|,(?=\d{3}\b)", "", text.lower())
    match = _COUNT.fullmatch(without_separators)
    count = float(match[1]) * _SUFFIXES[match[2]] if match else 0
    lacks_suffix = count < 1000 and count % 1 != 0  # such as 1.3 for 1.3B
    if lacks_suffix or not 1 <= count <= 1e15:
        raise UsageError(
            f"--parameters {text}: give the number of parameters, as in 1.3e9, 124M or 7B"
        )
    return round(count)


def _parse_step_time(text: str) -> float | None:
    """Parse the duration of a step, such as 0.5s or 80ms."""
    if not text:
        return None
    plain = text.replace(" ", "")
    is_ms = plain.endswith("ms")
    seconds = parse_duration_option("--step-time", plain.removesuffix("ms"))
    if not seconds:
        raise UsageError(f"--step-time {text}: give more than 0 seconds, as in 0.5s or 80ms")
    return seconds / 1000 if is_ms else seconds


def _parse_positive_ints(option: str, text: str) -> list[int]:
    """Parse an option's comma-separated positive integers into a sorted list."""
    problem = f"{option} {text}: give whole numbers of at least 1, as in 1,2,4"
    try:
        numbers = sorted({int(item) for item in text.split(",") if item.strip()})
    except ValueError:
        raise UsageError(problem) from None
    is_missing = option == "--nodes" and not numbers
    if is_missing or not all(0 < number < 10**12 for number in numbers):
        raise UsageError(problem)
    return numbers
