"""No rank's reading grows with the job, and the expected size of a checkpoint is the real one."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

import hpctrain
from benchmarks.speed import checkpoint_scaling as scaling
from hpctrain.cli.main import run_command_line
from hpctrain.config.checkpoint_size import estimate_bytes_per_parameter
from hpctrain.config.loader import load_config
from hpctrain.launch.job_validation import find_job_warnings
from hpctrain.runs.checkpoint.manifest import find_latest_checkpoint
from hpctrain.runs.checkpoint.restore import load_checkpoint_states
from hpctrain.sync import SparseLoCo
from hpctrain.trainer import run_start
from hpctrain.transport.threads import run_threads

FOUR_BITS = """
data = {kind = "digits"}
model = {kind = "logistic"}
optimizer = {kind = "adamw"}
lr = {base = 0.001}
batch = {batch_global = 1024}
train = {steps = 1}
exchange = {kind = "dense", wire_dtype = "int4"}
"""
NODE_REPLICAS = {"exchange": {"scope": "node"}}
OTHER_METHODS = {
    "top-k for Adam": {"exchange": {"kind": "topk"}},
    "powersgd": {"exchange": {"kind": "powersgd", "start_step": 0}},
    "diloco": NODE_REPLICAS | {"sync": [{"kind": "diloco"}]},
    "elastic": NODE_REPLICAS | {"sync": [{"kind": "elastic", "every": 1}]},
}


@pytest.mark.ci_cases("top-k")
@pytest.mark.parametrize("case", scaling.CASES)
def test_the_busiest_rank_reads_no_more_in_a_larger_job(tmp_path, case):
    small, large = (scaling.measure(case, ranks, tmp_path / str(ranks)) for ranks in (12, 20))
    for resume in ("same nodes", "one fewer"):
        assert large[resume]["busiest"] <= 1.05 * small[resume]["busiest"]
        assert large[resume]["total"] <= 2.05 * large["exact"]
    assert large["same nodes"]["total"] == pytest.approx(large["exact"])
    assert large["compact"] == pytest.approx(small["compact"], rel=0.01)
    assert large["compact"] <= 2 * 12


@pytest.mark.parametrize(
    ("case", "compact"),
    [*((case, False) for case in scaling.CASES | OTHER_METHODS), ("top-k", True), ("full", True)],
)
def test_the_expected_sizes_are_close_to_the_real_one(tmp_path, monkeypatch, case, compact):
    loaded = scaling.configure((scaling.CASES | OTHER_METHODS)[case], compact=compact)
    announced, real = [], run_start.extrapolate_size
    monkeypatch.setattr(
        run_start, "extrapolate_size", lambda *a: announced.append(real(*a)) or announced[0]
    )
    scaling.start(loaded, 8, tmp_path / "run", train=True)
    written = scaling.checkpoint_bytes(tmp_path / "run")
    before_the_job = estimate_bytes_per_parameter(loaded.run, 2, 4)
    for size in (before_the_job, announced[0].times(1 / scaling.N_PARAMS)):
        assert (size.compact if compact else size.exact) == pytest.approx(written, rel=0.15)


def test_check_prints_the_checkpoint_size_and_submit_suggests_compact_checkpoints(tmp_path, capsys):
    config = tmp_path / "my.toml"
    config.write_text(FOUR_BITS)
    assert run_command_line(["check", str(config), "--ranks", "1024", "--nodes", "256"]) == 0
    assert "about 673 kB per checkpoint on 256 node(s)" in capsys.readouterr().out
    assert run_command_line(["check", str(config), "--ranks", "6", "--nodes", "4"]) == 2
    job = SimpleNamespace(nodes=256, ranks_per_node=4, gpus_per_node=0)
    (advice,) = find_job_warnings(load_config(config, []).run, job, {})
    assert "per billion parameters" in advice
    assert "checkpoint.compact = true it takes 16" in advice
    assert not list(
        find_job_warnings(load_config(config, ["checkpoint.compact=true"]).run, job, {})
    )


def test_a_script_resumes_from_a_compact_checkpoint_with_the_mean_of_its_replicas(tmp_path):
    def script(comm, stop_at):
        model = torch.nn.Linear(2, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        sync = hpctrain.reconcile(model, optimizer, [SparseLoCo(every=50)], comm=comm)
        sync.track(out=tmp_path / "run", compact=True)
        for step in sync.steps(stop_at + 1):
            if step == stop_at:
                break
            optimizer.zero_grad()
            model(torch.full((2,), 1.0 + comm.rank)).sum().backward()
            optimizer.step()
        momentum = optimizer.state[model.weight]["momentum_buffer"].tolist()
        sync.join()
        return momentum

    before = run_threads(2, lambda comm: script(comm, 2))
    assert before == [[[1.5, 1.5]], [[3.0, 3.0]]]
    (saved,) = (tmp_path / "run/checkpoints").iterdir()
    for rank in range(2):
        optimizer = load_checkpoint_states(saved, rank, 2)["optimizer.0"]
        assert optimizer.tensors["0"].tensor.tolist() == [[2.25, 2.25]]
    after = run_threads(2, lambda comm: script(comm, 4))
    assert after[1][0][0] - after[0][0][0] < 1.875  # the difference of an exact resume


@pytest.mark.ci_cases("full")
@pytest.mark.parametrize("case", ["4 bits", "top-k", "full"])
def test_training_continues_from_a_compact_checkpoint_on_other_nodes(tmp_path, case):
    for steps, ranks in ((1, 8), (2, 8), (3, 4)):
        sections = scaling.CASES[case] | {"train": {"steps": steps, "device": "cpu"}}
        scaling.start(scaling.configure(sections, compact=True), ranks, tmp_path, train=True)
        assert find_latest_checkpoint(tmp_path / "checkpoints").step == steps
