"""The `hpctrain plan` command, which forecasts how a configuration scales to more nodes."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpctrain.cli.arguments import ConfigArgument, Json, SetOption
from hpctrain.cli.console_output import print_escaped, unmute_stderr_on_all_ranks
from hpctrain.cli.shared_options import MAX_PLANNED_RANKS
from hpctrain.errors import UsageError

if TYPE_CHECKING:
    from hpctrain.analysis.plan.network_cost_model import NetworkCostModel
    from hpctrain.transport.communicator import Communicator

_cluster = partial(typer.Option, rich_help_panel="Target cluster")
_batch = partial(typer.Option, rich_help_panel="Batch size")


def plan(
    config: ConfigArgument = None,
    nodes: Annotated[str, _cluster(metavar="1,2,4,8", help="Node counts to compare.")] = "1,2,4,8",
    ranks_per_node: Annotated[
        int | None,
        _cluster(
            min=1,
            max=MAX_PLANNED_RANKS,
            help="Ranks per node. Default: the number of ranks running on this node.",
        ),
    ] = None,
    link: Annotated[
        str,
        _cluster(
            metavar="25gbit,2us",
            help="Bandwidth between nodes, optionally followed by the latency. The default "
            "latency is that of TCP.",
        ),
    ] = "",
    network: Annotated[
        Path | None, _cluster(metavar="FILE", help="Output of `doctor --json` on two nodes.")
    ] = None,
    batch: Annotated[
        str, _batch(metavar="256,1024", help="Global batch sizes to compare. Default: the run's.")
    ] = "",
    noise: Annotated[
        float | None, _batch(min=1.0, help="Gradient diversity B_S, from `hpctrain status`.")
    ] = None,
    set_: SetOption = None,
    json_: Json = False,
) -> None:
    """Forecast step time, traffic and node-hours for more nodes.

    The forecast compares four communication methods. To measure the step time, the command trains
    your model for a few steps while it simulates the other ranks of a larger job.

    Launch the command with as many ranks per node as you will train with, because ranks on one node
    slow each other down. If you launch the command on two nodes, it also measures the network
    between the nodes.

    Training with larger batches needs more samples to reach the same loss. To include this cost in
    the forecast, pass the measured gradient diversity with --noise.

    Example: mpirun -n 4 hpctrain plan my.toml --nodes 1,2,4,8 --link 25gbit
    """
    counts, batches = _parse_positive_ints("--nodes", nodes), _parse_positive_ints("--batch", batch)
    if counts[-1] * (ranks_per_node or 1) > MAX_PLANNED_RANKS:
        raise UsageError(f"--nodes {counts[-1]}: the limit is {MAX_PLANNED_RANKS:,} ranks in all")

    from hpctrain.analysis.plan import network_cost_model as cost_model

    if link and network:
        raise UsageError("give --link or --network, not both")
    measured = cost_model.load_measured_network(network) if network else None
    given_network = cost_model.parse_network_link(link) if link else measured

    from hpctrain.analysis.plan import forecast_table
    from hpctrain.analysis.plan.scaling_planner import ForecastOptions, iter_scaling_forecasts
    from hpctrain.transport.launcher_env import detect_launcher_from_env

    def run_forecasts(comm: Communicator | None, costs: NetworkCostModel, local_ranks: int) -> None:
        def log(line: str) -> None:
            if (comm is None or comm.rank == 0) and not json_:
                print_escaped(line, flush=True)

        question = ForecastOptions(counts, ranks_per_node or local_ranks, batches, noise)
        barrier = comm.barrier if comm else lambda: None
        results = []
        log(forecast_table.TABLE_HEADER)
        for forecast in iter_scaling_forecasts(config, set_ or [], question, costs, log, barrier):
            results.append(forecast)
            log(forecast_table.format_forecast_row(forecast))
        if json_ and (comm is None or comm.rank == 0):
            print_escaped(forecast_table.forecasts_to_json(results))
        if results:
            log("\n" + "\n".join(forecast_table.format_recommendations(results)))

    unmute_stderr_on_all_ranks()
    if detect_launcher_from_env().family == "none":
        run_forecasts(None, given_network or cost_model.fit_network_cost_model([], 1), 1)
        return
    from hpctrain.doctor.network_bandwidth import measure_allreduce_bandwidth
    from hpctrain.trainer.entrypoint import call_on_all_ranks
    from hpctrain.trainer.trainer_builder import ProcessGroupInfo

    def measure_and_forecast(world: ProcessGroupInfo) -> None:
        comm = world.comm
        costs = given_network or cost_model.fit_network_cost_model(
            measure_allreduce_bandwidth(comm), comm.topology.n_nodes
        )
        run_forecasts(comm, costs, comm.topology.node_of.count(0))

    call_on_all_ranks(measure_and_forecast)


def _parse_positive_ints(option: str, text: str) -> list[int]:
    """Parse an option's comma-separated positive integers into a sorted list."""
    try:
        numbers = sorted({int(item) for item in text.split(",") if item.strip()})
    except ValueError:
        numbers = [0]
    if any(number < 1 for number in numbers) or (option == "--nodes" and not numbers):
        raise UsageError(f"{option} {text}: give whole numbers from 1 on, as in 1,2,4")
    return numbers
