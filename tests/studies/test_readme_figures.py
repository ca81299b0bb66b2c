"""The README's slow-network table matches the stored results, with one optimizer throughout."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys

from benchmarks.convergence.peers.job import Job
from benchmarks.convergence.peers.tasks import SYSTEMS
from hpctrain.config.loader import load_config, load_config_from_dict
from tests.cluster.cluster import ROOT

COLUMNS = (
    "hpctrain SparseLoCo, every 4",
    "hpctrain dense int4, buckets of 1 MiB",
    "torchft DiLoCo, every 4",
    "DDP float16, buckets of 1 MiB",
    "DDP PowerSGD-4, dense for 200 steps",
)


def test_the_benchmark_trains_what_gpt_sparse_configures():
    job = Job("gpt-small", COLUMNS[0], lr=0.008, seed=0, ranks=4)
    measured = load_config_from_dict(job.build_config()).run
    example = load_config(ROOT / "configs/gpt-sparse.toml").run
    for section in ("model", "optimiser", "lr", "batch", "sync"):
        assert getattr(measured, section) == getattr(example, section)


def test_the_times_are_those_that_the_documented_command_prints():
    assert not any("optimiser" in SYSTEMS[name].tables for name in COLUMNS)
    page = (ROOT / "docs/benchmarks/slow-networks.md").read_text()
    (command,) = re.findall(
        r"^python (-m benchmarks.convergence.time_to_target compare .*)", page, re.M
    )
    printed = subprocess.check_output([sys.executable, *shlex.split(command)], cwd=ROOT, text=True)
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in printed.splitlines()]
    times = {row[0]: [cell.split(" s")[0] for cell in row[6::2]] for row in rows if row}
    readme = (ROOT / "README.md").read_text()
    for link, rate in enumerate((27, 270, 670)):
        cells = [times[name][link] for name in COLUMNS]
        ours, _, *baselines = (float(cell.replace(",", "")) for cell in cells)
        row = f"| {rate} Mbit/s | {' s | '.join(cells)} s | {min(baselines) / ours:.1f}"
        assert row in readme
        assert all(f"| {cell} s (" in page for cell in cells)
