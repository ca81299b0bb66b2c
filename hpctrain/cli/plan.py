"""`hpctrain plan`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpctrain.cli.options import MAX_PLANNED_RANKS
from hpctrain.cli.output import let_errors_speak, say
from hpctrain.errors import UsageError

if TYPE_CHECKING:
    from hpctrain.analysis.plan.cost_model import Network
    from hpctrain.transport.communicator import Communicator


def plan(
    config: Annotated[
        Path | None,
        typer.Argument(metavar="CONFIG.toml", help="Default: the built-in digits run."),
    ] = None,
    nodes: Annotated[str, typer.Option(metavar="1,2,4,8", help="Numbers of nodes.")] = "1,2,4,8",
    ranks_per_node: Annotated[
        int | None,
        typer.Option(min=1, max=MAX_PLANNED_RANKS, help="Default: as many as are started here."),
    ] = None,
    link: Annotated[
        str,
        typer.Option(metavar="25gbit,2us", help="Between nodes: rate, and latency if not TCP's."),
    ] = "",
    network: Annotated[
        Path | None, typer.Option(metavar="FILE", help="What `doctor --json` printed on two nodes.")
    ] = None,
    batch: Annotated[
        str, typer.Option(metavar="256,1024", help="Batches to try. Default: the run's own.")
    ] = "",
    noise: Annotated[
        float | None,
        typer.Option(min=1.0, help="B_S, as `hpctrain status` says: larger batches need more."),
    ] = None,
    set_: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="table.key=value", help="Override one value."),
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print JSON instead.")] = False,
) -> None:
    """Forecast steps, bytes and node-hours on other numbers of nodes, by four methods.

    One process trains for some steps as if it were one of many. Started on all ranks of a node,
    mpirun -n 4 hpctrain plan my.toml, it measures them side by side; on two nodes the link too.
    """
    counts, batches = _numbers("--nodes", nodes), _numbers("--batch", batch)
    if counts[-1] * (ranks_per_node or 1) > MAX_PLANNED_RANKS:
        raise UsageError(f"--nodes {counts[-1]}: the limit is {MAX_PLANNED_RANKS:,} ranks in all")

    from hpctrain.analysis.plan.cost_model import from_measured, parse_link, read_doctor

    if link and network:
        raise UsageError("give --link or --network, not both")
    known = parse_link(link) if link else read_doctor(network) if network else None

    from hpctrain.analysis.plan.format_plan import HEADINGS, conclusion, row, to_json
    from hpctrain.analysis.plan.planner import Question, forecasts
    from hpctrain.transport.launcher_env import launch_from_environment

    def trials(comm: Communicator | None, found: Network, beside: int) -> None:
        def tell(line: str) -> None:
            if (comm is None or comm.rank == 0) and not json_:
                say(line, flush=True)

        question = Question(counts, ranks_per_node or beside, batches, noise)
        together = comm.barrier if comm else lambda: None
        done = []
        tell(HEADINGS)
        for one in forecasts(config, set_ or [], question, found, tell, together):
            done.append(one)
            tell(row(one))
        if json_ and (comm is None or comm.rank == 0):
            say(to_json(done))
        if done:
            tell("\n" + "\n".join(conclusion(done)))

    let_errors_speak()
    if launch_from_environment().family == "none":
        trials(None, known or from_measured([], 1), 1)
        return
    from hpctrain.doctor.network_bandwidth import measure
    from hpctrain.trainer.builder import World
    from hpctrain.trainer.entrypoint import on_all_ranks

    def body(world: World) -> None:
        comm = world.comm
        found = known or from_measured(measure(comm), comm.topology.n_nodes)
        trials(comm, found, comm.topology.node_of.count(0))

    on_all_ranks(body)


def _numbers(option: str, text: str) -> list[int]:
    try:
        found = sorted({int(word) for word in text.split(",") if word.strip()})
    except ValueError:
        found = [0]
    if any(number < 1 for number in found) or (option == "--nodes" and not found):
        raise UsageError(f"{option} {text}: give whole numbers from 1 on, as in 1,2,4")
    return found
