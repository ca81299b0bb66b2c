"""The step on nodes with a slow and a fast network, and the start on nodes with one.

    python -m benchmarks.speed.two_networks --earlier CHECKOUT

Two virtual nodes have 100 Mbit/s under their host names, and 1 Gbit/s beside it. Each method runs
as a submitted job and under plain mpirun without any setting, and beside that on the fast network
alone and with Open MPI's default sizes. Then eight tidy nodes time `mpi.start()`, in turns with
the checkout of an earlier release. Needs root.
"""

from __future__ import annotations

import json
import re
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks.speed.harness import describe_setup, make_parser, write_results
from tests.cluster.untidy import UntidySite, untidy_site

ROOT = Path(__file__).parents[2]
RECORD = ROOT / "benchmarks/results/two_networks.json"
STEPS = 40
METHODS = {"dense": [], "topk": ["--set=exchange.kind=topk"], "ddp": None}
# Open MPI asks the driver for these speeds, and a virtual interface always says 10 Gbit/s.
SPEEDS = {"OMPI_MCA_btl_tcp_bandwidth_eth0": "100", "OMPI_MCA_btl_tcp_bandwidth_eth1": "1000"}
FAST_ALONE = {"OMPI_MCA_btl_tcp_if_include": "eth1", "GLOO_SOCKET_IFNAME": "eth1"}
OPEN_MPI_DEFAULTS = {
    "OMPI_MCA_btl_tcp_eager_limit": "65536",
    "OMPI_MCA_btl_tcp_max_send_size": "131072",
    "HPCTRAIN_RING": "never",
}
WAYS = {
    "submitted": {},
    "fast alone": FAST_ALONE | {"HPCTRAIN_NETWORK": "eth1"},
    "mpirun": {},
    "MPI's defaults": OPEN_MPI_DEFAULTS,
}
TIMED_START = """
import time
from hpctrain.transport import mpi
began_s = time.perf_counter()
mpi.start().barrier()
print("start", time.perf_counter() - began_s, flush=True)
"""


def time_step(site: UntidySite, method: str, way: str) -> float:
    """Run one job, and return the median of its steps in seconds."""
    variables = SPEEDS | WAYS[way]
    options = METHODS[method]
    script = ["--ddp", "--", "ddp.py", str(STEPS)]
    arguments = script if options is None else [site.config(STEPS), *options]
    if way in ("submitted", "fast alone"):
        job, run = site.submit(*(f"--env={k}={v}" for k, v in variables.items()), *arguments)
        output = site.finish(job)
    else:
        run = site.new_run()
        command = "run" if options is None else "train"
        code, output = site.mpirun("hpctrain", command, f"--out={run}", *arguments, env=variables)
        assert code == 0, output
    if options is None:
        return float(re.findall(r"median step (\d\.\d+)", output)[0])
    rows = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    ends_s = [row["time_s"] for row in rows if row["kind"] == "step"]
    return float(median(after - before for before, after in pairwise(ends_s)))


def time_start(site: UntidySite, checkout: Path) -> float:
    """Return the seconds of `mpi.start()` on the rank that has entered it last."""
    code, output = site.mpirun("env", f"PYTHONPATH={checkout}", "python", "-c", TIMED_START)
    assert code == 0, output
    return min(map(float, re.findall(r"start (\d+\.\d+)", output)))


def main() -> None:
    """Run the benchmark, and print and store its results."""
    parser = make_parser(__doc__)
    parser.add_argument("--earlier", type=Path, required=True, help="a checkout outside of /tmp")
    args = parser.parse_args()
    steps_s: dict[str, dict[str, float]] = {}
    with untidy_site(2, "100mbit", data_rate="1gbit") as site:
        site.report_speed("eth0", 100)
        site.report_speed("eth1", 1000)
        for method in METHODS:
            steps_s[method] = {way: round(time_step(site, method, way), 4) for way in WAYS}
            print(method, steps_s[method], flush=True)
    starts_s: dict[str, list[float]] = {"this": [], "earlier": []}
    with untidy_site(8) as site:
        for _ in range(5):
            starts_s["this"].append(round(time_start(site, ROOT), 3))
            starts_s["earlier"].append(round(time_start(site, args.earlier.absolute()), 3))
    print(starts_s)
    write_results(args.out or RECORD, describe_setup() | {"step_s": steps_s, "start_s": starts_s})


if __name__ == "__main__":
    main()
