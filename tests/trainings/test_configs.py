"""Every file under configs/ is valid, and trains for three steps where its data are at hand."""

from __future__ import annotations

import functools
import io
import json
import math
from dataclasses import replace
from pathlib import Path

import h5py
import numpy as np
import pytest
from PIL import Image

from hpctrain.config.loader import load_config
from hpctrain.data import file_io
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.data_files import write_cifar
from tests.support.text_tables import save_models_and_table
from tests.support.tiny_pretrained import overrides_for, save_tiny_model, save_tiny_resnet

ROOT = Path(__file__).resolve().parents[2]
CONFIGS = sorted([*ROOT.glob("configs/**/*.toml"), *ROOT.glob("benchmarks/configs/*.toml")])
BUILTIN_DATA = {"digits", "synthetic"}


@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: path.stem)
def test_config_is_valid(path):
    assert load_config(path).run.name == path.stem


def test_the_built_in_configuration_equals_the_digits_example():
    assert load_config(None).run == load_config(ROOT / "configs" / "digits.toml").run


@pytest.fixture(scope="module")
def each_file_is_decompressed_once():
    """Most configurations read the same few files, which take longer than their three steps."""

    @functools.cache
    def read(open_file, path):
        with open_file(path, "rb") as file:
            return file.read()

    def open_cached(open_file, path, mode):
        return io.BytesIO(read(open_file, path))

    with pytest.MonkeyPatch.context() as patch:
        for ending, open_file in file_io.COMPRESSED.items():
            patch.setitem(file_io.COMPRESSED, ending, functools.partial(open_cached, open_file))
        yield
    read.cache_clear()


def write_houses_and_photos(folder):
    rows = [f"{n},{n % 7}.5,{n * n}.5\n" for n in range(60)]
    (folder / "houses.csv").write_text("id,area,price\n" + "".join(rows))
    for n in range(60):
        file = folder / "photos" / ("cat", "dog")[n % 2] / f"{n}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (8, 8), (n, 200 * (n % 2), 0)).save(file)


def case(path):
    marks = [pytest.mark.frameworks("transformers")] if '"transformers:' in path.read_text() else []
    return pytest.param(path, marks=marks, id=path.stem)


@pytest.mark.ci_cases(
    "a9a-logistic", "cifar-resnet20", "csv-table", "fields", "flagship", "full", "shakespeare-topk"
)
@pytest.mark.usefixtures("each_file_is_decompressed_once")
# The Llama needs a corpus and smaller sizes, which test_pretraining.py gives it.
@pytest.mark.parametrize("path", [case(p) for p in CONFIGS if p.stem != "llama-pretraining"])
def test_config_trains_three_steps(path, tmp_path, request):
    run = load_config(path).run
    overrides = ["record.progress=none", "record.every_steps=1", "data.limit_test=32"]
    overrides.append(f"batch.batch_global={min(run.batch.batch_global, 32)}")
    if run.data.kind == "cifar-binary":  # to unpack the real set takes ten seconds
        write_cifar(tmp_path, records_per_file=40, train_files=5)
        overrides += [f"data.root={tmp_path}", "data.records_per_file=40"]
    elif run.data.kind in ("table", "images"):
        write_houses_and_photos(tmp_path)
        overrides.append(f"data.root={tmp_path}")
        overrides += ["data.side=8", "data.workers=0"] * (run.data.kind == "images")
    elif run.data.kind == "text_table":
        save_models_and_table(tmp_path)
        name, key = ("bert", "inputs") if run.data.targets else ("gpt", "prompt")
        overrides += [f"data.train={tmp_path / 'lines.jsonl'}", f"data.{key}=line"]
        overrides += ["data.targets=speaker"] * bool(run.data.targets)
        overrides.append(f"model.args.pretrained_model_name_or_path={tmp_path / name}")
    elif run.data.kind == "arrays":
        with h5py.File(tmp_path / "ostia_monthly.nc", "w") as file:
            file["surface_temperature"] = np.random.default_rng(0).normal(300, 2, (30, 5, 7))
        overrides.append(f"data.root={tmp_path}")
    elif run.data.kind not in BUILTIN_DATA:
        overrides.append(f"data.root={request.getfixturevalue('data_root')}")
    if getattr(run.data, "tokenizer", None):
        overrides += overrides_for(save_tiny_model(tmp_path / "tiny"))
    elif "ImageClassification" in run.model.kind:
        tiny = save_tiny_resnet(tmp_path / "tiny")
        overrides.append(f"model.args.pretrained_model_name_or_path={tiny}")
    reference = load_config(path, overrides)
    train = reference.run.train.model_copy(update={"epochs": None, "samples": None, "steps": 3})
    loaded = replace(reference, run=reference.run.model_copy(update={"train": train}))
    outcomes = run_threads(
        2,
        lambda comm: run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=tmp_path / "run")
        ),
    )
    own_pace = any(rule.own_pace for rule in run.sync)
    assert all(outcome.complete for outcome in outcomes)
    assert all(outcome.step == 3 or (own_pace and outcome.step > 3) for outcome in outcomes)
    lines = [json.loads(line) for line in (tmp_path / "run/metrics.jsonl").read_text().splitlines()]
    losses = [line["loss"] for line in lines if line["kind"] == "step"]
    assert len(losses) == 3 or (
        run.sync and losses
    )  # replicas all-reduce their progress only now and then
    assert all(math.isfinite(loss) for loss in losses)
