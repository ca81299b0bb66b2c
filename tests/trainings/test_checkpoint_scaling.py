"""No rank's reading grows with the job, and the expected size of a checkpoint is the real one."""

from __future__ import annotations

import pytest

from benchmarks.speed import checkpoint_scaling as scaling
from hpctrain.config.checkpoint_size import estimate_bytes_per_parameter
from hpctrain.trainer import startup_banner

NODE_REPLICAS = {"exchange": {"scope": "node"}}
OTHER_METHODS = {
    "powersgd": {"exchange": {"kind": "powersgd", "start_step": 0}},
    "diloco": NODE_REPLICAS | {"sync": [{"kind": "diloco"}]},
    "elastic": NODE_REPLICAS | {"sync": [{"kind": "elastic", "every": 1}]},
}


@pytest.mark.parametrize("case", scaling.CASES)
def test_the_busiest_rank_reads_no_more_in_a_larger_job(tmp_path, case):
    small, large = (scaling.measure(case, ranks, tmp_path / str(ranks)) for ranks in (8, 12))
    for resume in ("same nodes", "one fewer"):
        assert large[resume]["busiest"] <= 1.05 * small[resume]["busiest"]
        assert large[resume]["total"] <= 2.05 * large["exact"]
    assert large["compact"] == pytest.approx(small["compact"], rel=0.01)
    assert large["compact"] <= 2 * 12


@pytest.mark.parametrize(
    ("case", "compact"),
    [*((case, False) for case in scaling.CASES | OTHER_METHODS), ("top-k", True), ("full", True)],
)
def test_the_expected_sizes_are_close_to_the_real_one(tmp_path, monkeypatch, case, compact):
    loaded = scaling.configure((scaling.CASES | OTHER_METHODS)[case], compact=compact)
    announced, real = [], startup_banner.extrapolate_size
    monkeypatch.setattr(
        startup_banner, "extrapolate_size", lambda *a: announced.append(real(*a)) or announced[0]
    )
    scaling.start(loaded, 8, tmp_path / "run", train=True)
    written = scaling.checkpoint_bytes(tmp_path / "run")
    before_the_job = estimate_bytes_per_parameter(loaded.run, 2, 4)
    for size in (before_the_job, announced[0].times(1 / scaling.N_PARAMS)):
        assert (size.compact if compact else size.exact) == pytest.approx(written, rel=0.15)
