"""The numba kernels run in every installation, and a slower fallback is reported at the start."""

from __future__ import annotations

import importlib
import sys
import threading
from pathlib import Path

import numba
import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.compress.int4.fused import choose_int4_codec
from hpctrain.compress.kernel_cache import kernel
from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange import Dense, Topk
from hpctrain.sync import Average, Qsparse
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

ROOT = Path(__file__).resolve().parents[3]
RUN = {
    "data": {"kind": "digits"},
    "model": {"kind": "mlp", "widths": [520, 520]},  # one matrix is long enough for top-k's kernel
    "lr": {"base": 0.01},
    "batch": {"batch_global": 16},
    "train": {"steps": 2, "device": "cpu"},
    "evaluate": {"every_epochs": 0},
    "record": {"progress": "none"},
}
INT4 = "4-bit quantization runs without its fast kernel", "over 20 times as long"
TOPK = "top-k selection runs without its fast kernel", "up to five times as long"
ROUNDS = "top-k selection runs without its fast kernel", "twice as long"
LOCAL = {"exchange": {"kind": "none"}}


@pytest.fixture(autouse=True)
def nothing_is_reported_yet(monkeypatch):
    monkeypatch.setattr("hpctrain.compress.numba_fallback._reported", set())


def warnings_in(capsys):
    return [line for line in capsys.readouterr().err.splitlines() if "fast kernel" in line]


def assert_one_warning(capsys, expected, cause="numba is not installed"):
    (line,) = warnings_in(capsys)
    assert all(
        fragment in line for fragment in (*expected, cause, "pip install --upgrade numba")
    ), line


def attached(exchange, models=1):
    """Take a step with each model on two nodes, and return the last model's weights."""

    def rank_program(comm):
        torch.manual_seed(0)
        for _ in range(models):
            model = nn.Linear(520, 520)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            with hpctrain.attach(model, optimizer, exchange, comm) as sync:
                model(torch.arange(520.0).add(comm.rank).sin()).square().mean().backward()
                sync.step()
        return model.weight.detach()

    return run_threads(2, rank_program, node_of=[0, 1], only_waits=True)[0]


def test_numba_is_a_requirement():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert any(item.startswith("numba>=") and ";" not in item for item in project["dependencies"])


def test_small_models_are_quantized_by_the_kernel_too():
    """The fallback would add 5 ms to each step of this model."""
    assert choose_int4_codec(None, torch.device("cpu"), 100_000).kernel == "numba"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        ({"exchange": {"wire_dtype": "int4"}}, INT4),
        ({"exchange": {"kind": "topk"}}, TOPK),
        (LOCAL | {"sync": [{"kind": "average", "every": 1, "wire_dtype": "int4"}]}, INT4),
        (LOCAL | {"sync": [{"kind": "qsparse", "every": 1}]}, ROUNDS),
    ],
    ids=["int4", "topk", "average", "qsparse"],
)
def test_a_configured_run_reports_the_fallback(tables, expected, tmp_path, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "numba", None)
    loaded, options = load_config_from_dict(RUN | tables), TrainCommandOptions(out=tmp_path / "run")
    run_threads(
        2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), node_of=[0, 1]
    )
    assert_one_warning(capsys, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("exchange", "expected"),
    [(Dense(wire_dtype="int4"), INT4), (Topk(gives="gradient"), TOPK)],
    ids=["int4", "topk"],
)
def test_attach_reports_it_once_and_gives_the_same_bits(exchange, expected, capsys, monkeypatch):
    fast = attached(exchange, models=2)
    assert not warnings_in(capsys)
    monkeypatch.setitem(sys.modules, "numba", None)
    assert torch.equal(attached(exchange, models=2), fast)
    assert_one_warning(capsys, expected)


def test_a_fallback_that_was_requested_is_not_reported(capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "numba", None)
    attached(Topk(gives="gradient", kernel="numpy"))
    assert not warnings_in(capsys)


def test_a_disabled_compiler_is_reported(capsys, monkeypatch):
    monkeypatch.setattr(numba.config, "DISABLE_JIT", 1)
    attached(Dense(wire_dtype="int4"))
    assert_one_warning(capsys, INT4, "because NUMBA_DISABLE_JIT")


def test_a_compiler_that_fails_leads_to_the_fallback(capsys, monkeypatch):
    @kernel(numba.void())
    def cannot_be_typed():
        return unknown_name  # noqa: F821

    monkeypatch.setattr("hpctrain.compress.int4.codec_numba.encode_sum", cannot_be_typed)
    attached(Dense(wire_dtype="int4"))
    assert_one_warning(capsys, INT4, "because numba cannot be loaded (TypingError")


def test_an_import_that_fails_on_another_node_is_reported(capsys, monkeypatch):
    local, import_module = threading.local(), importlib.import_module

    def failing(name, *rest):
        if name == "numba" and local.rank == 1:
            raise OSError("libllvmlite.so is missing")
        return import_module(name, *rest)

    def rank_program(comm):
        local.rank, model = comm.rank, nn.Linear(200, 200)
        hpctrain.attach(model, None, Dense(wire_dtype="int4"), comm).join()
        return comm.topology.hosts[1]

    monkeypatch.setattr(importlib, "import_module", failing)
    host, _ = run_threads(2, rank_program, node_of=[0, 1])
    cause = f" on {host}, because numba cannot be loaded (OSError: libllvmlite.so is missing)"
    assert_one_warning(capsys, INT4, cause)


@pytest.mark.parametrize(
    ("rule", "expected"),
    [(Average(every=1, wire_dtype="int4"), INT4), (Qsparse(every=1), ROUNDS)],
    ids=["average", "qsparse"],
)
def test_reconcile_reports_the_fallback(rule, expected, capsys, monkeypatch):
    def rank_program(comm):
        model = nn.Linear(520, 520)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        hpctrain.reconcile(model, optimizer, rule, comm=comm).join()

    monkeypatch.setitem(sys.modules, "numba", None)
    run_threads(2, rank_program, node_of=[0, 1])
    assert_one_warning(capsys, expected)
