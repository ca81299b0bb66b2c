"""A stored run that lacks a key of [data] goes on reading its data as it did in training."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
from PIL import Image

from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.analysis.predict.trained_model import load_trained_model
from hpctrain.cli.main import run_command_line
from hpctrain.cli.saved_config import load_run_config
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.trainer import trainer_builder
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

pytestmark = pytest.mark.slow

RUN = Path("run")
IMAGES = {"kind": "images", "train": "photos", "test_fraction": 0.2, "side": 8, "workers": 0}
TABLE = {"kind": "table", "train": "table.csv", "targets": "y", "task": "classification"}
ARRAYS = {"kind": "arrays", "inputs": "a.h5:x", "targets": "a.h5:y", "workers": 0}
CASES = {
    "images": (IMAGES, {"every_folder": True, "exif_orientation": False}),
    "table": (TABLE, {"codes_as_numbers": True}),
    "arrays": (ARRAYS, {"split_in_memory": True, "decode": False, "align": False}),
}
"""Each kind of data, and the values that its missing keys stand for. None is today's default."""


@pytest.fixture(autouse=True)
def data_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    # Without a hidden folder and codes such as 01, a run would save two of the keys as false.
    for number, name in enumerate(["a", "b", ".hidden"]):
        Path("photos", name).mkdir(parents=True)
        for shade in range(5):
            Image.new("RGB", (8, 8), (80 * number, 40 * shade, 0)).save(
                f"photos/{name}/{shade}.png"
            )
    Path("table.csv").write_text("x,y\n" + "".join(f"{n},0{n % 2 + 1}\n" for n in range(20)))
    with h5py.File("a.h5", "w") as file:
        file["x"] = np.arange(20.0)[:, None]
        file["y"] = np.linspace(0, 1, 20)


def train(data: dict[str, Any], steps: int) -> None:
    tree = {
        "data": data,
        "model": {"kind": "mlp", "widths": [4]},
        "lr": {"base": 0.001},
        "batch": {"batch_global": 4},
        "train": {"steps": steps},
    }
    loaded = load_config_from_dict(tree)
    options = TrainCommandOptions(out=RUN, resume="auto")
    run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))


@pytest.mark.parametrize("kind", CASES)
def test_missing_keys_are_filled_in_for_every_use_of_a_run(kind, monkeypatch):
    data, implied = CASES[kind]
    train(data | implied, steps=1)
    assert run_command_line(["export", "run", "expected.safetensors"]) == 0
    config = RUN / "config.toml"
    config.write_text(re.sub(rf"(?m)^({'|'.join(implied)}) = .*\n", "", config.read_text()))

    def read_keys(section: Any) -> dict[str, bool]:
        return {key: getattr(section, key) for key in implied}

    used = []
    load_data = trainer_builder.load_data

    def record_and_load(run, *arguments):
        used.append(read_keys(run.data))
        return load_data(run, *arguments)

    monkeypatch.setattr(trainer_builder, "load_data", record_and_load)
    saved = load_run_config(RUN, [])
    assert read_keys(load_trained_model(RUN, saved.run, "last").run.data) == implied, "predict"

    run_threads(1, lambda comm: evaluate_checkpoint(saved, ProcessGroupInfo(comm), RUN))
    assert used.pop() == implied, "evaluate"

    # An export reads no data, so the keys must not matter to it.
    assert run_command_line(["export", "run", "actual.safetensors"]) == 0
    assert Path("actual.safetensors").read_bytes() == Path("expected.safetensors").read_bytes()

    for steps in (2, 3):  # the second resume reads the file that the first has written
        train(data, steps)
        assert used.pop() == implied, "resume"
        assert read_keys(load_config(config).run.data) == implied
