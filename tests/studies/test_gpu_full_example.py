"""`make gpu` runs the README's job over NCCL on one GPU, and notices what is wrong with a run."""

import json
import os
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch

from benchmarks.gpu import comparison, full_example
from benchmarks.gpu.bench import GpuBenchmark, Options
from hpctrain.transport import gpu_assignment, threads
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl


def run_job(train, case, out, *, on_cpu):
    settings = case.settings(Options(), on_cpu=on_cpu) + list(full_example.TINY)
    return run_threads(4, lambda comm: train(comm, settings, out), only_waits=True)[0]


@pytest.mark.parametrize("name", ["full-sgd", "full-adamw", "full-low-rank"])
def test_the_job_resumes_on_simulated_gpus_with_nccl_and_slice_leaders(
    name, tmp_path, monkeypatch, capfd
):
    case = full_example.CASES[name]
    monkeypatch.setattr(threads, "ThreadReducer", MpiReducer)
    expected = run_job(full_example.train, case, tmp_path / "cpu", on_cpu=True).loss
    capfd.readouterr()
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        monkeypatch.setattr(gpu_assignment, "assign_gpus_to_ranks", lambda seen, _: [0] * len(seen))
        outcome = run_job(full_example.stop_and_resume, case, tmp_path / "gpu", on_cpu=False)
    assert len(set(outcome.checksums)) == 1
    assert any(comparison.find_missing_low_rank_part(outcome.folder)) != case.low_rank
    loss = outcome.loss
    assert loss == pytest.approx(expected, rel=1e-3)
    log = " ".join("".join(capfd.readouterr()).split())
    assert "dense sums by NCCL (top-k does not use Horovod on GPUs)" in log
    assert "slice leaders in groups of 2+1 nodes" in log


@pytest.mark.parametrize(("gpus", "poses"), [(1, True), (4, False)])
def test_ranks_pose_as_hosts_only_if_they_must_share_a_gpu(gpus, poses, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    monkeypatch.setattr(gpu_assignment, "unique_gpu_id", lambda _: "GPU-a")
    seen = set()
    for rank in range(4):
        bench = GpuBenchmark("", Options(), SimpleNamespace(rank=rank, size=4), tmp_path)
        with patch.dict(os.environ), comparison.nccl_on_any_gpus(bench):
            seen.add((os.environ.get("NCCL_HOSTID"), gpu_assignment.unique_gpu_id(0)))
    hosts, ids = zip(*seen, strict=True)
    assert len(set(hosts)) == len(set(ids)) == (4 if poses else 1)


def test_other_bits_between_ranks_or_after_a_resume_are_problems(tmp_path):
    good = comparison.Outcome(1.0, [b"a", b"a"], tmp_path)
    split = replace(good, checksums=[b"a", b"b"])
    moved = replace(good, checksums=[b"b", b"b"])
    assert list(comparison.find_other_bits(good, good)) == []
    assert list(comparison.find_other_bits(split, split)) == ["the replicas differ"]
    assert list(comparison.find_other_bits(good, moved)) == ["the resume is not bitwise"]


@pytest.mark.parametrize(
    ("algorithm", "is_good"),
    [
        ("selected with triton; dense sums by NCCL", True),
        ("selected with triton; dense sums on the host", False),
        ("selected with torch; dense sums by NCCL", False),
        ("with torch (the Triton kernels failed on 1 of 4 ranks (no module triton)); NCCL", False),
    ],
)
def test_a_run_without_the_fused_kernels_or_nccl_is_a_problem(algorithm, is_good, tmp_path):
    (tmp_path / "env.json").write_text(json.dumps({"exchange": algorithm, "triton": "3.6"}))
    assert any(comparison.find_missing_features(tmp_path, Options(), ["NCCL"])) != is_good
