"""Tests staging data files on node-local disks."""

from __future__ import annotations

import fcntl
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from hpctrain.analysis.gradient_diversity import measure_gradient_diversity
from hpctrain.builders.data import load_datasets
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data import ArrayFiles, Digits, ImageFolder, Text
from hpctrain.data.node_staging import stage_data_to_local_disk
from hpctrain.errors import ConfigError, DataError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.golden_run import MLP, step_losses


@pytest.fixture
def arrays(tmp_path):
    draw = np.random.default_rng(0)
    (tmp_path / "shared").mkdir()
    np.savez(tmp_path / "shared/set.npz", x=draw.normal(size=(60, 4)), y=draw.normal(size=(60, 1)))
    np.save(tmp_path / "shared/x.npy", draw.normal(size=(60, 4)))
    return tmp_path


def on_two_nodes(source, size=4):
    """Stage the data on two nodes; return each rank's configuration and the log lines."""
    logged = []
    try:
        configs = run_threads(
            size,
            lambda comm: stage_data_to_local_disk(source, comm.node(), logged.append),
            node_of=[0, 0, 1, 1],
        )
    except RankError as error:
        raise error.__cause__ from None
    return configs, logged


def test_files_are_copied_once_per_node_and_read_from_the_copy(arrays, monkeypatch):
    monkeypatch.setenv("NEAR", str(arrays / "near"))
    names = {"inputs": "x.npy", "targets": "set.npz:y"}
    source = ArrayFiles(root=str(arrays / "shared"), stage="$NEAR", **names)
    configs, logged = on_two_nodes(source)
    assert [line.split(",")[0] for line in logged] == [
        f"data.stage: {count} file(s)" for count in (1, 1, 0, 0)
    ]
    assert all(config.inputs.startswith(str(arrays / "near/hpctrain-")) for config in configs)
    assert configs[3].targets.endswith("set.npz:y")
    shutil.rmtree(arrays / "shared")
    inputs, targets = run_threads(1, lambda comm: load_datasets(configs[0], comm, 0))[
        0
    ].train.batch(np.arange(3), 0)
    assert (inputs.shape, targets.shape) == ((3, 4), (3, 1))


def test_a_changed_file_is_copied_again_without_leftovers(arrays):
    file = arrays / "words.txt"
    file.write_text("ab" * 500)
    source = Text(root=str(arrays), train="words.txt", stage=str(arrays / "near"))
    copy = Path(on_two_nodes(source)[0][0].train)
    file.write_text("cd" * 600)
    on_two_nodes(source)
    assert copy.read_text() == "cd" * 600
    assert [path.name for path in copy.parent.iterdir()] == ["words.txt"], "nothing half copied"


def test_deleted_files_are_removed_from_the_staged_copy(tmp_path):
    """A node with yesterday's copy has the same images and classes as one without."""
    near, photos = tmp_path / "near", tmp_path / "photos"
    source = ImageFolder(root=str(tmp_path), train="photos", stage=str(near))

    def staged_files():
        copy = Path(on_two_nodes(source)[0][0].train)
        return copy, sorted(str(path.relative_to(copy)) for path in copy.rglob("*"))

    for name in ("cat/1.png", "cat/2.png", "dog/1.png", "cow/old/1.png"):
        (photos / name).parent.mkdir(parents=True, exist_ok=True)
        (photos / name).write_text(name)
    (photos / "empty").mkdir()
    copy, _ = staged_files()
    for name in ("copied", "killed"):
        (copy / f"cat/.staging-{name}").write_text("half of it")
    (near / "notes.txt").write_text("not of these data")
    (photos / "cat/1.png").unlink()
    shutil.rmtree(photos / "cow")
    with (copy / "cat/.staging-copied").open() as by_another_job:
        fcntl.flock(by_another_job, fcntl.LOCK_EX)
        assert staged_files()[1] == [
            "cat", "cat/.staging-copied", "cat/2.png", "dog", "dog/1.png", "empty",
        ]  # fmt: skip
    assert (near / "notes.txt").exists()
    with pytest.raises(ConfigError, match="would be copied into themselves"):
        on_two_nodes(source.model_copy(update={"stage": str(photos / "near")}))


def test_foreign_files_in_the_staged_copy_are_neither_deleted_nor_trained_on(tmp_path):
    source = ImageFolder(root=str(tmp_path), train="photos", stage=str(tmp_path / "near"))
    (tmp_path / "photos/cat").mkdir(parents=True)
    (tmp_path / "photos/cat/1.png").write_text("cat")
    (tmp_path / "home").mkdir()
    thesis = tmp_path / "home/thesis.tex"
    thesis.write_text("three years of work")
    copy = Path(on_two_nodes(source)[0][0].train)
    for path, make in (
        (copy / "dog", lambda path: path.symlink_to(thesis.parent)),
        (copy / "cat/2.png", lambda path: path.symlink_to(thesis)),
        (copy / "cat/2.png", lambda path: path.write_text("another")),
    ):
        make(path)
        with pytest.raises(DataError, match=f"{path} lies in a copy.*was not copied by hpctrain"):
            on_two_nodes(source)
        path.unlink()
    on_two_nodes(source)
    assert thesis.read_text() == "three years of work"


def test_staging_avoids_folders_and_links_that_others_created(tmp_path):
    """On a disk that people share, anybody can compute the name and put a link there."""
    near, home = tmp_path / "near", tmp_path / "home"
    near.mkdir()
    home.mkdir()
    (home / "thesis.tex").write_text("three years of work")
    (tmp_path / "photos/cat").mkdir(parents=True)
    (tmp_path / "photos/cat/1.png").write_text("cat")
    source = ImageFolder(root=str(tmp_path), train="photos", stage=str(near))
    (first,) = {Path(config.train) for config in on_two_nodes(source)[0]}
    assert first.parents[1].stat().st_mode & 0o777 == 0o700
    shutil.rmtree(near)
    (near / first.relative_to(near).parts[0]).mkdir(parents=True)
    open_to_all = near / first.relative_to(near).parts[0]
    open_to_all.chmod(0o777)
    (open_to_all / "files").symlink_to(home)
    (near / f"{open_to_all.name}-2").symlink_to(home)
    copies = [{Path(config.train) for config in on_two_nodes(source)[0]} for _ in range(2)]
    assert copies[0] == copies[1]
    (copy,) = copies[0]
    assert copy.parents[1].parent == near
    assert copy.parents[1].name not in (open_to_all.name, f"{open_to_all.name}-2")
    assert [path.name for path in home.iterdir()] == ["thesis.tex"]
    assert (home / "thesis.tex").read_text() == "three years of work"


def test_an_unset_variable_and_a_full_disk_are_reported(arrays, monkeypatch):
    keys = {"root": str(arrays / "shared"), "inputs": "x.npy", "targets": "x.npy"}
    with pytest.raises(ConfigError, match=r"\$NOWHERE.*is not set"):
        on_two_nodes(ArrayFiles(stage="$NOWHERE/x", **keys))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100))
    with pytest.raises(DataError, match="needs 2.05 kB more on .* has 100 B free; name a larger"):
        on_two_nodes(ArrayFiles(stage=str(arrays / "near"), **keys))


def test_built_in_data_are_not_staged():
    assert stage_data_to_local_disk(Digits(), None, print) == Digits()


@pytest.mark.slow
def test_staging_does_not_change_the_losses(arrays, tmp_path):
    data = {"kind": "arrays", "root": str(arrays / "shared"), "inputs": "x.npy"}
    data |= {"targets": "set.npz:y"}
    losses = []
    for name, stage in (("far", {}), ("near", {"stage": str(tmp_path / "disk")})):
        tree = MLP | {"data": data | stage, "batch": {"batch_global": 8}}
        options = TrainCommandOptions(out=tmp_path / name)
        run_threads(
            2,
            lambda comm, t=tree, o=options: run_training(
                ProcessGroupInfo(comm), load_config_from_dict(t), o
            ),
        )
        losses.append(step_losses(tmp_path / name))
    assert losses[0] == losses[1]
    shutil.rmtree(tmp_path / "disk")
    run_threads(
        1,
        lambda comm: measure_gradient_diversity(
            load_config_from_dict(tree), ProcessGroupInfo(comm)
        ),
    )
    assert list((tmp_path / "disk").rglob("x.npy")), "hpctrain diversity reads there too"
