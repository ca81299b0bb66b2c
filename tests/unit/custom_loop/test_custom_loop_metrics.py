"""The rows that a custom training loop writes to metrics.jsonl."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpctrain
from hpctrain.custom_loop.handles.base_loop_handle import get_training_services
from hpctrain.runs.status import read_status
from hpctrain.sync import Average
from hpctrain.transport.threads import RankError, run_threads
from tests.support.recorded import lines


@pytest.mark.slow
def test_rows_report_the_full_batch_size_and_no_samples_without_a_loader(tmp_path):
    """The smaller last batch of an epoch does not count as a change of the batch size."""

    def rank_program(comm, folder, count):
        model = nn.Linear(2, 1)
        loader = hpctrain.share(DataLoader(TensorDataset(torch.ones(20, 2)), 8), comm=comm)
        with hpctrain.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), comm=comm) as sync:
            sync.track(out=tmp_path / folder, **({"loader": loader} if count == "epochs" else {}))
            for _ in getattr(sync, count)(12):
                for (x,) in loader if count == "epochs" else [[torch.ones(1, 2)]]:
                    model(x).mean().backward()
                    sync.step()

    run_threads(2, lambda comm: rank_program(comm, "loader", "epochs"))
    rows = lines(tmp_path / "loader")
    assert [line["step"] for line in rows] == [1, 10, 20, 30, 36]
    assert {line["batch_global"] for line in rows} == {8}
    assert rows[-1]["samples"] == 240
    run_threads(2, lambda comm: rank_program(comm, "none", "steps"))
    assert {line["samples"] for line in lines(tmp_path / "none")} == {None}
    assert read_status(tmp_path / "none").epoch == 0


def record_epochs(comm, out, batches, *, replicas=False, stop_at=None):
    """Four epochs with a loss at each step, a score after each epoch, and a probe every 7 steps."""
    model, loader = nn.Linear(1, 1), DataLoader(torch.ones(batches, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    objects = {"out": out, "loader": loader, "scheduler": scheduler}
    if replicas:
        handle = hpctrain.reconcile(model, optimizer, Average(), comm=comm)
        handle.track(**objects)
    else:
        handle = hpctrain.track(model, optimizer, comm=comm, **objects)
    for epoch in handle.epochs(4):
        for _ in loader:
            optimizer.step()
            step = epoch * batches + loader.batch
            handle.record(loss=epoch + comm.rank)
            if step % 7 == 0 and comm.rank == comm.size - 1:
                handle.record(probe=step)
            if step == stop_at:
                get_training_services(comm).resume_manager._run_manager.stop._stop_file_seen = True
        handle.record(score=(epoch + 1) / 10)
        scheduler.step()
    handle.join()


def recorded(run, name):
    return [
        (line["step"], line["metrics"][name])
        for line in lines(run)
        if name in (line["metrics"] or {})
    ]


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize("replicas", [False, True])
@pytest.mark.parametrize("batches", [1, 3, 10, 23])
def test_a_value_appears_at_its_step_and_no_row_spans_two_epochs(batches, replicas, tmp_path):
    run_threads(2, lambda comm: record_epochs(comm, tmp_path, batches, replicas=replicas))
    assert recorded(tmp_path, "score") == [(batches * n, n / 10) for n in range(1, 5)]
    assert recorded(tmp_path, "probe") == [(n, n) for n in range(7, 4 * batches + 1, 7)]
    steps = [line["step"] for line in lines(tmp_path)]
    assert steps == sorted(set(steps))
    for line in lines(tmp_path):
        epoch = (line["step"] - 1) // batches
        assert (line["loss"], line["lr"]) == (epoch + 0.5, 0.5**epoch)


@pytest.mark.slow
@pytest.mark.parametrize("stop_at", [3, 4])
def test_a_resumed_run_logs_each_value_once(stop_at, tmp_path):
    with pytest.raises(RankError):
        run_threads(2, lambda comm: record_epochs(comm, tmp_path, 3, stop_at=stop_at))
    run_threads(2, lambda comm: record_epochs(comm, tmp_path, 3))
    assert recorded(tmp_path, "score") == [(3 * n, n / 10) for n in range(1, 5)]
