"""Draw the documentation's figures from the stored benchmark results.

python -m benchmarks.figures [--out docs/figures] [NAME ...]

Each figure's function is in the module that measures it; this module has the shared helpers.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

FIGURES = {
    "four_methods": "benchmarks.convergence.four_methods:draw",
    "distilgpt2": "benchmarks.convergence.distilgpt2:draw",
    "loss_by_nodes": "benchmarks.convergence.topk_adamw:draw",
    "two_faults": "benchmarks.faults.two_faults_report:draw",
    "batch_policies": "benchmarks.convergence.batch_policies:draw",
    "critical_batch": "studies.critical_batch:draw",
    "decentralised": "studies.decentralised:draw",
    "density": "studies.density:draw",
    "mechanisms": "studies.mechanisms:draw",
    "noise_scale": "studies.noise_scale:draw",
    "non_iid": "studies.non_iid_report:draw",
    "plasticity": "studies.plasticity:draw",
    "replication": "studies.replication:draw",
    "width_depth": "studies.width_depth:draw",
    "sparsified_sgd": "studies.sources:draw_sparsified",
    "divebatch": "studies.sources:draw_divebatch",
    "local_descent": "studies.sources:draw_local",
    "leader_sgd": "studies.sources:draw_leader",
}
"""Maps each figure's name to the function that draws it from a directory of results."""

ROOT = Path(__file__).resolve().parents[1]
BLUE, GREY, RED, BLACK = "#2a6f97", "#b0b7bd", "#c1121f", "#1b1b1b"


def draw_figure(name: str) -> Figure:
    """Draw the named figure from the results directory next to the module that defines it."""
    target = FIGURES[name]
    figure: Figure = resolve_name(target)(ROOT / target.partition(".")[0] / "results")
    return figure


def save_figure(name: str, file: Path) -> None:
    """Draw the named figure and write it to a file."""
    from matplotlib import pyplot

    figure = draw_figure(name)
    figure.savefig(file, metadata={"Date": None}, facecolor="white")
    pyplot.close(figure)


def read_results(path: Path) -> dict[str, Any]:
    record: dict[str, Any] = json.loads(path.read_text())
    return record


def format_rate(rate: str) -> str:
    """Return a link rate such as "100mbit" as "100 Mbit/s"."""
    return rate.replace("mbit", " Mbit/s").replace("gbit", " Gbit/s")


def create_panels(
    rows: int, columns: int, size: tuple[float, float], title: str, **options: Any
) -> tuple[Figure, list[Axes]]:
    """Create a titled figure, and return it with its axes in row-major order."""
    # Imported here, so that running a benchmark does not need matplotlib.
    import matplotlib

    matplotlib.use("svg")
    matplotlib.rcParams.update({"svg.hashsalt": "hpctrain", "svg.fonttype": "none", "font.size": 9})
    from matplotlib import pyplot

    figure, panels = pyplot.subplots(
        rows, columns, figsize=size, squeeze=False, layout="constrained", **options
    )
    for panel in panels.flat:
        for side in ("top", "right"):
            panel.spines[side].set_visible(False)
    figure.suptitle(title, fontsize=11)
    return figure, list(panels.flat)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(FIGURES))
    parser.add_argument("--out", type=Path, default=ROOT / "docs/figures")
    args = parser.parse_args()
    for name in args.names or FIGURES:
        save_figure(name, args.out / f"{name}.svg")


if __name__ == "__main__":
    main()
