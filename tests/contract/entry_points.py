"""Trains with a user's exchange or rule at each entry point, on the CPU and the simulated GPU."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

import hpctrain
from hpctrain.config.loader import load_config_from_dict
from hpctrain.custom_loop.core.method_arguments import check_rules
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeTable
from hpctrain.sync import RuleTable
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.framework_imports import SCRIPT_ENV
from tests.support.needs import framework_params
from tests.support.trained import Trained

DDP_ENTRY_POINTS = ["track", *framework_params("lightning", "transformers")]
STEPS = 34
"""Two rounds of a rule with the default period, and some steps after them."""


def fits_scripts(config: Any) -> bool:
    """Return True for an exchange or a rule that declares nothing that scripts refuse."""
    if isinstance(config, ExchangeTable):
        return config.gives == "gradient"
    try:
        check_rules(config)
    except UsageError:
        return False
    return True


def fits_ddp(config: Any) -> bool:
    return fits_scripts(config) and not getattr(config, "steps_late", 0)


def assert_similar(change: torch.Tensor, expected: torch.Tensor, where: str) -> None:
    """Assert that two trainings have changed the weights alike, within 5 %."""
    error = float((change - expected).norm() / expected.norm())
    assert error < 0.05, f"{where}, the change of the weights differs by {error:.0%}"


@contextmanager
def gpus_with_nccl() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch, one_gpu(patch):
        with_nccl(patch)
        yield


def check_configured_run(tree: dict[str, Any], config: Any) -> None:
    """A run on GPUs ends as on CPUs, and resumes exactly. A rule gets replicas of 2 and 1 ranks."""
    is_rule = isinstance(config, RuleTable)
    if is_rule:
        tree = tree | {"exchange": {"scope": "node"}}

    def train(device: str, out: Path) -> float:
        settings = {"steps": STEPS, "device": device, "share_gpus": device == "cuda"}
        loaded = load_config_from_dict(
            tree | {"train": settings, "checkpoint": {"every_steps": 20}}
        )
        options = TrainCommandOptions(out=out, resume="auto")
        outcomes = run_threads(
            3,
            lambda comm: run_training(ProcessGroupInfo(comm), loaded, options),
            node_of=[0, 0, 1],
            only_waits=True,
        )
        return outcomes[0].results["loss"]

    with tempfile.TemporaryDirectory() as folder:
        on_cpu = train("cpu", Path(folder, "cpu"))
        with gpus_with_nccl():
            on_gpu = train("cuda", Path(folder, "gpu"))
            assert on_gpu == pytest.approx(on_cpu, rel=0.01)
            if not (is_rule and config.own_pace):
                stopped = Trained(Path(folder, "gpu"), []).left_at(20, Path(folder, "stopped"))
                assert train("cuda", stopped) == on_gpu


def check_loop_without_ddp(config: Any) -> None:
    """`attach` or `reconcile` leaves all ranks with one model, which is alike on CPUs and GPUs."""
    is_rule = isinstance(config, RuleTable)

    def train(comm, device):
        model = torch.nn.Linear(24, 16, bias=False)
        torch.nn.init.zeros_(model.weight)
        model.to(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        start = hpctrain.reconcile if is_rule else hpctrain.attach
        batches = torch.randn(STEPS, 8, 24, generator=torch.Generator().manual_seed(comm.rank))
        with start(model, optimizer, config, comm=comm) as handle:
            for x in batches.to(device):
                optimizer.zero_grad()
                handle.backward((model(x) - x[:, :16]).square().mean(), len(x))
                optimizer.step()
        return model.weight.detach().cpu()

    on_cpu = run_threads(2, partial(train, device="cpu"))
    with gpus_with_nccl():
        on_gpu = run_threads(2, partial(train, device="cuda"))
    assert torch.equal(*on_cpu)
    assert torch.equal(*on_gpu)
    assert_similar(on_gpu[0], on_cpu[0], "on a GPU")


def check_with_ddp(run_ranks, entry_point: str, folder: Path, methods: dict[str, str]) -> None:
    """Launch `ddp_script.py` for these classes and their keys; DDP needs processes as ranks."""
    script = Path(__file__).with_name("ddp_script.py")
    paths = [SCRIPT_ENV["PYTHONPATH"], script.parents[1], Path.cwd(), os.getenv("PYTHONPATH", "")]
    env = SCRIPT_ENV | {"PYTHONPATH": os.pathsep.join(map(str, paths))}
    arguments = script, entry_point, folder, json.dumps(methods)
    done = run_ranks(2, "-m", "hpctrain", "run", "--ddp", *arguments, env=env)
    assert done.returncode == 0, done.stderr
