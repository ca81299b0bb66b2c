"""Exchanges, rules and the batch size in Accelerate, Lightning and the Trainer, on two ranks.

Each where it is installed: `pip install accelerate lightning transformers`.
"""

from __future__ import annotations

import importlib
import json
from pathlib import Path

import pytest

from hpctrain.batch import NormTest
from hpctrain.errors import EXIT_STOPPED, UsageError
from hpctrain.sync import Qsparse
from tests.support.framework_imports import SCRIPT_ENV
from tests.support.needs import framework_params

SCRIPT = Path(__file__).with_name("library_methods_script.py")
N_BATCHES, N_BATCHES_TOGETHER = 39, 143
STOP_AT = 100
"""After the batch size has grown. Replicas agree on a stop up to 32 batches later."""

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn of their own code


def seen(folder, run):
    return [json.loads((folder / f"{run}.{rank}.json").read_text()) for rank in range(2)]


def continuing(run):
    """Return the environment in which a launch with other arguments continues a run."""
    return {**SCRIPT_ENV, "HPCTRAIN_CONTINUE": str(run)}


def step_lines(folder, run):
    lines = map(json.loads, (folder / run / "metrics.jsonl").read_text().splitlines())
    return [line for line in lines if line["kind"] == "step"]


def check_final_models(folder, cases):
    """All ranks end with one model, and the library's own files hold all of it."""
    for case in cases:
        first, second = seen(folder, case)
        assert len(first["losses"]) == (N_BATCHES_TOGETHER if case == "together" else N_BATCHES), (
            case
        )
        assert first["model"] == second["model"], case
        assert first["saved"], case
        assert all(saved == first["model"] for saved in first["saved"]), case
        has_replicas = case in ("sparse", "leaders", "together")
        assert (first["before_last_batch"] != second["before_last_batch"]) == has_replicas, case
    models = {case: seen(folder, case)[0]["model"] for case in cases}
    assert models["diversity"] == models["plain"]
    assert len({json.dumps(models[case]) for case in ("plain", "int4", "sparse", "leaders")}) == 4


def check_leader_scores(folder, library):
    """The last election, in update 35, has compared the losses that the library has computed."""
    score = step_lines(folder, "leaders")[-1]["sync"]["0_leader.leader_score"]
    losses = [rank["losses"] for rank in seen(folder, "leaders")]
    batch = 33 if library == "lightning" else 34  # it reports a loss only after the update
    assert score == pytest.approx(min(rank[batch] for rank in losses), rel=1e-5)


def check_growing_batch(folder):
    """The batch grows, and a prepared scheduler follows the samples wherever it is stepped."""
    lr_by_batch = dict(seen(folder, "plain")[0]["lrs"])
    assert step_lines(folder, "parts")[-1]["batch_global"] > 8
    for case in ("batch", "batch-late-schedule"):
        assert step_lines(folder, case)[-1]["batch_global"] == 32, case
        lrs = dict(seen(folder, case)[0]["lrs"])
        assert len(lrs) < N_BATCHES * 0.7, case
        assert lrs == {batch: lr_by_batch[batch] for batch in lrs}, case


@pytest.mark.parametrize("library", framework_params("accelerate", "lightning", "transformers"))
def test_methods_train_save_and_resume(library, run_ranks, tmp_path):
    def launch(*cases, env=SCRIPT_ENV):
        command = ("-m", "hpctrain", "run", "--ddp", SCRIPT, library, tmp_path, *cases)
        return run_ranks(2, *command, env=env)

    cases = ["plain", "int4", "sparse", "leaders", "diversity", "together", "bfloat16"]
    cases += ["batch", "batch-late-schedule"] if library == "accelerate" else []
    on_gpu = [] if library == "accelerate" else ["sparse", "bfloat16"]
    stopped = launch(
        *cases, *(f"{case}:{case}-gpu" for case in on_gpu), f"together:parts:{STOP_AT}"
    )
    assert stopped.returncode == EXIT_STOPPED, stopped.stderr
    check_final_models(tmp_path, cases)
    check_leader_scores(tmp_path, library)
    for case in on_gpu:
        first, second = seen(tmp_path, f"{case}-gpu")
        assert first["device"] == "cuda", case
        assert first["model"] == second["model"], case
        expected = sum(seen(tmp_path, case)[0]["losses"])
        assert sum(first["losses"]) == pytest.approx(expected, rel=0.01), case
    for case in ("diversity", "together", "bfloat16"):
        assert step_lines(tmp_path, case)[-1]["bs_low"] > 0, case
    assert step_lines(tmp_path, "plain")[-1].get("bs_low") is None
    if library == "accelerate":
        check_growing_batch(tmp_path)

    resumed = launch("together:parts", env=continuing(tmp_path / "parts"))
    assert resumed.returncode == 0, resumed.stderr
    for whole, parts in zip(seen(tmp_path, "together"), seen(tmp_path, "parts"), strict=True):
        assert 0 < len(parts["losses"]) <= N_BATCHES_TOGETHER - STOP_AT
        assert parts["losses"] == whole["losses"][-len(parts["losses"]) :]
        assert (parts["model"], parts["saved"]) == (whole["model"], whole["saved"])


@pytest.mark.frameworks("lightning")
def test_lightning_resumes_the_state_of_a_communication_hook(run_ranks, tmp_path):
    command = ("-m", "hpctrain", "run", "--ddp", SCRIPT, "lightning", tmp_path)
    stopped = run_ranks(2, *command, "powersgd", "powersgd:parts:20", env=SCRIPT_ENV)
    assert stopped.returncode == EXIT_STOPPED, stopped.stderr
    resumed = run_ranks(2, *command, "powersgd:parts", env=continuing(tmp_path / "parts"))
    assert resumed.returncode == 0, resumed.stderr
    assert "is not saved" not in stopped.stderr
    assert seen(tmp_path, "parts")[0]["model"] == seen(tmp_path, "powersgd")[0]["model"]


@pytest.mark.parametrize("library", framework_params("lightning", "transformers"))
def test_a_batch_policy_is_refused_with_the_advice_to_measure_diversity(library):
    adapter = importlib.import_module(f"hpctrain.callbacks.{library}")
    start, arguments = (adapter.Track, ()) if library == "lightning" else (adapter.track, (None,))
    with pytest.raises(UsageError, match=r"fixes its number of steps.*diversity=True"):
        start(*arguments, batch=NormTest(batch_max=256))


@pytest.mark.frameworks("lightning")
def test_lightning_refuses_weight_averaging_with_sync_rules(tmp_path):
    import lightning

    from hpctrain.callbacks.lightning import Track

    track = Track(sync=Qsparse(every=4, density=0.1), out=tmp_path / "run")
    callbacks = [track, lightning.pytorch.callbacks.StochasticWeightAveraging(0.01)]
    trainer = lightning.Trainer(callbacks=callbacks, logger=False, default_root_dir=tmp_path)
    with pytest.raises(UsageError, match=r"StochasticWeightAveraging averages each replica's"):
        track.setup(trainer, lightning.LightningModule(), "fit")
    assert not (tmp_path / "run").exists()
