"""The shipped examples are timed and counted beside a plain loop, and wait no more often."""

import pytest

from benchmarks.gpu import examples
from benchmarks.gpu.bench import GpuBenchmark, Options
from benchmarks.gpu.counts.examples import count_example
from benchmarks.gpu.example_inputs import EXAMPLES, TEXT_EXAMPLES
from hpctrain.transport.threads import run_threads

pytestmark = pytest.mark.frameworks("transformers", "peft")


@pytest.mark.parametrize("name", TEXT_EXAMPLES)
def test_a_step_leaves_the_gpu_idle_no_more_often_than_a_plain_loop(name):
    ours, plain = count_example(name, tiny=True)
    assert ours.waits <= plain.waits


def test_a_step_moves_little_more_than_a_plain_loops():
    """Of the text examples, this one has the largest ratio."""
    ours, plain = count_example("text-classification")
    assert plain.traffic_bytes / 2 < ours.traffic_bytes <= 1.05 * plain.traffic_bytes


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_is_timed_beside_its_peers_without_a_network(name, tmp_path):
    def rank_program(comm):
        bench = GpuBenchmark("", Options(tiny=True), comm, tmp_path)
        examples.time_example(name, bench)
        return bench.results

    (results,) = run_threads(1, rank_program)
    assert len(results) == (3 if name in TEXT_EXAMPLES else 2)
