"""Times error-feedback accumulation plus top-k selection, relative to an in-place `r += g`.

It uses one core. The baselines, all including the accumulation, are torch.topk of the magnitudes,
NumPy's argpartition, and DGC's sampled threshold as its authors wrote it in torch (compare,
nonzero, gather).

    python -m benchmarks.speed.topk_selection [--repeats 9] [--out FILE.json]
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from benchmarks.figures import create_panels, draw_bars, read_results
from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, write_results
from hpctrain.compress.topk.error_feedback import ErrorFeedback, PreTopkUpdateRule
from hpctrain.compress.topk.select import TopkSelector

if TYPE_CHECKING:
    from matplotlib.figure import Figure

SIZES = (1_000_000, 10_000_000, 25_000_000)
DENSITIES = (0.01, 0.001)


def heavy_tailed_vector(n: int, seed: int) -> np.ndarray:
    """Return gradient-like values: normal numbers with a log-normal scale."""
    rng = np.random.default_rng(seed)
    values = rng.standard_normal(n, dtype=np.float32)
    values *= np.exp(rng.standard_normal(n, dtype=np.float32))
    return values


def time_median(run: Callable[[], object], prepare: Callable[[], object], repeats: int) -> float:
    seconds = []
    for _ in range(repeats + 1):
        prepare()
        began = time.perf_counter()
        run()
        seconds.append(time.perf_counter() - began)
    return statistics.median(seconds[1:])


def time_selectors(n: int, density: float, repeats: int) -> dict[str, float]:
    k = int(n * density)
    fresh_N = heavy_tailed_vector(n, 0)
    grad_N = fresh_N.copy()
    feedback = ErrorFeedback(PreTopkUpdateRule(), grad_N, [], np.zeros(n, np.float32))
    feedback.residual_N[:] = heavy_tailed_vector(n, 1)
    residual_N = feedback.residual_N.copy()
    residual, grad = torch.from_numpy(residual_N), torch.from_numpy(grad_N)

    def refill() -> None:
        grad_N[:] = fresh_N

    def ours(selector: TopkSelector) -> None:
        feedback.begin_step(0.1, track_norm=False)
        picked = feedback.select_topk(selector, k)
        assert len(picked.indices_K) == k

    def torch_topk() -> None:
        residual.add_(grad, alpha=0.1)
        _, indices = torch.topk(residual.abs(), k, sorted=False)
        residual[indices]

    def argpartition() -> None:
        np.add(residual_N, grad_N, out=residual_N)
        residual_N[np.argpartition(np.abs(residual_N), n - k)[n - k :]]

    def dgc() -> None:
        residual.add_(grad, alpha=0.1)
        magnitudes = residual.abs()
        sample = magnitudes[::100]
        threshold = torch.topk(sample, max(1, int(len(sample) * density)))[0].min()
        (indices,) = torch.nonzero(magnitudes >= threshold, as_tuple=True)
        residual[indices[:k]]

    runs: dict[str, Callable[[], object]] = {
        "r += g": lambda: np.add(residual_N, grad_N, out=residual_N),
        "hpctrain, numba": partial(ours, TopkSelector(n, kernel="numba")),
        "hpctrain, NumPy": partial(ours, TopkSelector(n, kernel="numpy")),
        "torch.topk": torch_topk,
        "numpy.argpartition": argpartition,
        "DGC sample, torch": dgc,
    }
    timings: dict[str, list[float]] = {name: [] for name in runs}
    for _ in range(3):
        for name, run in runs.items():
            timings[name].append(time_median(run, refill, repeats if n < 2e7 else repeats // 2))
    return {name: statistics.median(seconds) for name, seconds in timings.items()}


def count_exact_selections(steps: int) -> dict[str, int]:
    """Count a training's top-k selections, and those with exactly min(k, non-zeros) elements."""
    from hpctrain.config.loader import load_config
    from hpctrain.trainer.entrypoint import run_training
    from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
    from hpctrain.transport.threads import run_threads

    counts = {"steps": steps, "picks": 0, "exact": 0}
    pick = TopkSelector.select_topk

    def counted(self: TopkSelector, x_N: np.ndarray, k: int, **options: Any) -> Any:
        picked = pick(self, x_N, k, **options)
        counts["picks"] += 1
        counts["exact"] += len(picked.indices_K) == min(k, np.count_nonzero(x_N))
        return picked

    exchange = 'exchange={kind = "topk", algorithm = "gather", density = 0.01, dense_below = 1000}'
    loaded = load_config(None, [f"train.steps={steps}", "record.progress=none", exchange])
    TopkSelector.select_topk = counted  # type: ignore[method-assign]
    try:
        with tempfile.TemporaryDirectory() as folder:
            options = TrainCommandOptions(out=Path(folder) / "run")
            run_threads(
                2,
                lambda comm: run_training(ProcessGroupInfo(comm), loaded, options),
                node_of=[0, 1],
            )
    finally:
        TopkSelector.select_topk = pick  # type: ignore[method-assign]
    return counts


def draw(results: Path) -> Figure:
    """Plot the time of accumulation and selection relative to an in-place addition."""
    seconds = read_results(results / "selection.json")["seconds"]
    title = "Error feedback and top-k selection on one CPU core (shorter is better)"
    labels = {"DGC sample, torch": "sampled threshold (DGC)"}
    figure, panels = create_panels(2, len(seconds) // 2, (10, 4.6), title, sharex=True, sharey=True)
    columns = len(seconds) // 2
    for place, (case, timings) in enumerate(seconds.items()):
        n, density = (float(text) for text in case.split(", "))
        # Sizes are columns, densities rows.
        panel = panels[place % 2 * columns + place // 2]
        panel.set_xscale("log")
        panel.set_xlim(1.0, 120.0)
        floor = timings["r += g"]
        peers = {name: [s / floor] for name, s in timings.items() if name != "r += g"}
        draw_bars(panel, peers, "{:.1f}".format, labels=labels)
        panel.set_title(f"{n / 1e6:g} million elements, top {density:.1%}", fontsize=10)
        panel.xaxis.set_major_formatter("{x:g}")
    figure.supxlabel("time relative to one in-place vector addition (log scale)", fontsize=9)
    return figure


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=9)
    args = parser.parse_args()
    torch.set_num_threads(1)
    results: dict[str, Any] = {}
    rows = []
    for n in SIZES:
        for density in DENSITIES:
            timings = time_selectors(n, density, args.repeats)
            results[f"{n}, {density}"] = timings
            floor = timings["r += g"]
            cells = [f"{n:,}", f"{density:.1%}", f"{1e3 * floor:.2f} ms"]
            cells += [
                f"{1e3 * seconds:.2f} ms, {seconds / floor:.1f}x"
                for name, seconds in timings.items()
                if name != "r += g"
            ]
            if not rows:
                rows += [f"| n | density | {' | '.join(timings)} |", "|---" * len(cells) + "|"]
            rows.append(f"| {' | '.join(cells)} |")
            print(rows[-1], flush=True)
    counted = count_exact_selections(1000)
    print(f"exact counts in training: {counted}")
    record = {"machine": describe_machine(), "threads": 1, "seconds": results, "training": counted}
    write_results(args.out, record)
    print("\n".join(rows))


if __name__ == "__main__":
    main()
