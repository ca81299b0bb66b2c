"""The examples avoid tiny passes on many ranks, and other configurations get a warning."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.config.example_configs import EXAMPLES_DIR
from hpctrain.config.loader import load_config
from hpctrain.config.topology_warnings import job_layout_warnings
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.recorded import lines, losses

GROWING = ["batch.kind=diversity", "batch.batch_global=128", "batch.batch_max=2048"]


def warnings(ranks: int, *overrides: str) -> list[str]:
    return job_layout_warnings(load_config(None, overrides).run, ranks, 1)


def train(folder: Path, *overrides: str) -> None:
    """Train with top-k on four nodes, each of which starts with two samples."""
    settings = [*GROWING, "batch.batch_global=8", "train={samples=600}", "lr.base=0.01"]
    settings += ["exchange.kind=topk", "exchange.dense_below=100"]
    settings += ["record.progress=plain", "record.every_steps=1"]
    loaded = load_config(None, [*settings, *overrides])
    options = TrainCommandOptions(out=folder)
    run_threads(
        4, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), node_of=range(4)
    )


def test_every_example_with_a_policy_sets_micro_batch() -> None:
    for path in EXAMPLES_DIR.rglob("*.toml"):
        batch = load_config(path).run.batch
        assert batch.micro_batch or not batch.adaptive, path.name


@pytest.mark.parametrize("ranks", [8, 64, 128, 1024])
def test_the_full_example_still_fits_many_ranks(ranks: int) -> None:
    run = load_config(EXAMPLES_DIR / "full.toml", [f"batch.batch_global={max(ranks, 128)}"]).run
    assert run.batch.micro_for(ranks) == 128
    assert job_layout_warnings(run, ranks // 2, 2) == []


@pytest.mark.parametrize(("ranks", "given", "advised"), [(32, 4, 32), (64, 2, 32), (128, 1, 16)])
def test_the_warning_gives_the_micro_batch_size_and_a_remedy(
    ranks: int, given: int, advised: int
) -> None:
    (text,) = warnings(ranks, *GROWING)
    assert f"batch_global = 128 on {ranks} rank(s) gives passes of {given} sample(s)" in text
    assert f"set batch.micro_batch = {advised}," in text
    assert warnings(ranks, *GROWING, f"batch.micro_batch={advised}") == []


@pytest.mark.parametrize(
    ("ranks", "overrides"),
    [
        (31, GROWING),
        (64, [*GROWING, "batch.micro_batch=2"]),
        (64, [*GROWING, "batch.batch_max=128"]),
        (64, ["batch.batch_global=128"]),
    ],
)
def test_large_explicit_or_unavoidable_micro_batches_get_no_warning(
    ranks: int, overrides: list[str]
) -> None:
    assert warnings(ranks, *overrides) == []


@pytest.mark.parametrize(("options", "count"), [([], 0), (["--ranks=4"], 0), (["--ranks=64"], 1)])
def test_check_warns_once_of_tiny_micro_batches(
    options: list[str], count: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command_line(["check", *options, *(f"--set={key}" for key in GROWING)]) == 0
    assert capsys.readouterr().err.count("batch.micro_batch") == count


@pytest.mark.slow
def test_a_run_warns_once_and_the_remedy_keeps_its_batch_growth(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    tiny, large = tmp_path / "tiny", tmp_path / "large"
    train(tiny)
    assert "".join(capfd.readouterr()).count("batch.micro_batch") == 1
    train(large, "batch.micro_batch=1024")  # more than a rank's share of batch_max
    assert "batch.micro_batch" not in "".join(capfd.readouterr())

    sizes = [line["batch_global"] for line in lines(large, "step")]
    assert max(sizes) > 8
    assert sizes == [line["batch_global"] for line in lines(tiny, "step")]
    assert losses(large) == pytest.approx(losses(tiny), rel=1e-2)
