"""An optimizer with sharded state trains exactly like an unsharded one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.golden_run import MLP, step_losses

ADAMW = {"kind": "adamw", "clip_norm": 0.5, "weight_decay": 0.1}
SGD = {"kind": "sgd", "momentum": 0.9, "nesterov": True, "clip_norm": 0.5}


# Several buckets and unequal parts; a learning rate that does not go by the number of steps.
def train(folder: Path, ranks: int, resume: str = "never", **tables: Any) -> list[float]:
    tree = MLP | {"exchange": {"bucket_mib": 0.002}, "lr": {"base": 0.05}} | tables
    options = TrainCommandOptions(out=folder, resume=resume)
    loaded = load_config_from_dict(tree)
    run_threads(
        ranks, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), only_waits=True
    )
    return step_losses(folder)


@pytest.mark.ci_cases("adamw")
@pytest.mark.parametrize("optimiser", [ADAMW, SGD], ids=["adamw", "sgd"])
def test_a_sharded_optimizer_matches_an_unsharded_one_across_changes_of_world_size(
    optimiser, tmp_path
):
    reference = train(tmp_path / "whole", 3, optimiser=optimiser)
    shared = optimiser | {"sharded": True}
    parts, first = tmp_path / "parts", {"steps": 12, "dtype": "float64"}
    train(parts, 4, optimiser=shared, train=first)
    for step, ranks in ((18, 2), (22, 1), (30, 3)):
        losses = train(parts, ranks, "auto", optimiser=shared, train=first | {"steps": step})
    assert losses == pytest.approx(reference, rel=1e-12, abs=0)


def test_each_rank_saves_an_equal_shard_of_the_optimizer_state(tmp_path):
    train(tmp_path / "run", 4, optimiser=ADAMW | {"sharded": True}, train={"steps": 2})
    (checkpoint,) = (tmp_path / "run" / "checkpoints").iterdir()
    sizes = [
        load_file(checkpoint / f"rank-{rank:05d}.safetensors")["optimiser/exp_avg"].numel()
        for rank in range(4)
    ]
    model = load_file(checkpoint / "replicated.safetensors")
    n_params = sum(t.numel() for name, t in model.items() if name.startswith("model/param."))
    assert sum(sizes) == n_params
    assert max(sizes) - min(sizes) < 20


@pytest.mark.parametrize(
    "tables",
    [
        {"exchange": {"kind": "topk", "gives": "gradient"}, "train": {"steps": 2}},
        {"exchange": {"dense_backend": "horovod"}},
        {"exchange": {"kind": "none"}, "sync": [{"kind": "average"}]},
    ],
)
def test_settings_that_need_the_whole_optimizer_state_are_refused(tables):
    with pytest.raises(Exception, match=r"sharded = true"):
        load_config_from_dict(MLP | {"optimiser": ADAMW | {"sharded": True}} | tables)
