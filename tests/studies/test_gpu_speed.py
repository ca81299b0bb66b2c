"""`make gpu` times hpctrain and plain torch alike."""

import pytest

from benchmarks.gpu import speed
from benchmarks.gpu.bench import GpuBenchmark, Options
from hpctrain.transport.threads import run_threads


def test_both_sides_are_timed_by_the_ends_of_the_same_blocks(tmp_path, monkeypatch):
    """A wait around each plain step would make hpctrain look better than it is."""
    timed, waits = [], []

    def per_step(ends):
        timed.append([step for _, step in ends])
        return 1.0

    monkeypatch.setattr(speed, "_median_step_ms", per_step)
    monkeypatch.setattr(speed, "measure_product_tflops", lambda _: 1.0)
    monkeypatch.setattr(GpuBenchmark, "synchronize", lambda bench: waits.append(bench))

    def rank_program(comm):
        bench = GpuBenchmark("gpt", Options(tiny=True), comm, tmp_path)
        speed.benchmark_step(speed.gpt_workload, bench)

    run_threads(1, rank_program)
    plain, ours = timed
    assert plain == list(range(2, 2 * speed.BLOCKS + 1, 2))
    assert ours[-len(plain) :] == plain
    assert len(waits) == speed.BLOCKS


def test_the_median_step_time_ignores_the_first_third_as_warmup():
    seconds = [0.0, 9.0, 18.0, 18.1, 18.2, 18.3, 18.4]
    ends = [(at, 10 * block) for block, at in enumerate(seconds)]
    assert speed._median_step_ms(ends) == pytest.approx(10.0)
