"""`make gpu` runs the README's job on four GPUs, and says what it leaves out with fewer."""

import pytest
import torch

from benchmarks.gpu import full_example
from benchmarks.gpu.bench import GpuBenchmark
from hpctrain.trainer.trainer_builder import ProcessGroupInfo
from hpctrain.transport import gpu_assignment, threads
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl


def final_loss(train, optimizer, device, out):
    settings = full_example.job_settings(optimizer, device, "float32", tiny=True)
    settings.remove("record.progress=none")  # it would hide the summary of the methods

    def rank_program(comm):
        return train(ProcessGroupInfo(comm), settings, out).results["loss"]

    return run_threads(4, rank_program, node_of=[0] * 4, only_waits=True)[0]


@pytest.mark.parametrize("optimizer", full_example.OPTIMIZERS)
def test_the_job_resumes_on_simulated_gpus_with_nccl_and_slice_leaders(
    optimizer, tmp_path, monkeypatch, capfd
):
    monkeypatch.setattr(threads, "ThreadReducer", MpiReducer)
    expected = final_loss(full_example.train, optimizer, "cpu", tmp_path / "cpu")
    capfd.readouterr()
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        monkeypatch.setattr(gpu_assignment, "assign_gpus_to_ranks", lambda seen, _: [0] * len(seen))
        loss = final_loss(full_example.stop_and_resume, optimizer, "cuda", tmp_path / "gpu")
    assert loss == pytest.approx(expected, rel=1e-3)
    log = " ".join("".join(capfd.readouterr()).split())
    assert "dense sums by NCCL (top-k does not use Horovod on GPUs)" in log
    assert "slice leaders in groups of 2+1 nodes" in log


def test_with_fewer_gpus_the_job_is_left_out_with_the_reason(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 3)
    bench = GpuBenchmark(tmp_path, 60.0, tiny=False)
    full_example.check_full_example(bench)
    assert "it needs 4 GPUs, and this machine has 3" in bench.results["left out: full.toml"]
    assert not bench.failures
