"""No training is lost: failed final checkpoints, leftovers, and files of other releases."""

from __future__ import annotations

import errno
import hashlib
import json
import os
from pathlib import Path
from typing import Any

import pytest

from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.errors import ConfigError, NewerFormatError, WriteError
from hpctrain.research.batch import replay_policy
from hpctrain.runs import status_text
from hpctrain.runs.checkpoint import checkpointer as checkpoint
from hpctrain.runs.checkpoint import manifest, snapshot
from hpctrain.runs.file_formats import FORMATS, add_version_header
from hpctrain.runs.metrics import jsonl
from hpctrain.trainer.entrypoint import TrainingResult, run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads

TREE: dict[str, Any] = {
    "data": {"kind": "digits"},
    "model": {"kind": "logistic"},
    "lr": {"base": 0.1},
    "train": {"steps": 6},
    "evaluate": {"every_epochs": 0},
    "checkpoint": {"every_steps": 2, "keep": 5},
    "record": {"every_steps": 1, "progress": "none"},
}


def train(
    folder: Path, size: int = 1, resume: str = "never", **tables: Any
) -> list[TrainingResult]:
    loaded = load_config_from_dict(TREE | tables)
    options = TrainCommandOptions(out=folder, resume=resume)
    try:
        return run_threads(size, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
    except RankError as error:
        raise error.__cause__ or error from None


def content_of(folder: Path) -> dict[str, bytes]:
    """Return all files except the logs and leases, which change with every launch."""
    files = {path.relative_to(folder): path for path in folder.rglob("*") if path.is_file()}
    return {
        str(name): path.read_bytes()
        for name, path in files.items()
        if name.parts[0] not in ("logs", "claims")
    }


@pytest.mark.slow
@pytest.mark.parametrize("at_end", [True, False])
def test_a_run_whose_last_save_fails_is_not_complete(tmp_path, monkeypatch, at_end):
    real = checkpoint.write_snapshot

    def full_from_step_4(used: snapshot.CheckpointSnapshot, folder: Path) -> None:
        if used.step >= 4:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        real(used, folder)

    monkeypatch.setattr(checkpoint, "write_snapshot", full_from_step_4)
    # Saves in between wait for each other, so that the ones of steps 2 and 4 are both made.
    with pytest.raises(WriteError, match=r"step 6 .*No space left.*step . is good on disk"):
        train(tmp_path / "run", 2, checkpoint={"every_steps": 1, "at_end": at_end, "keep": 5})
    status = json.loads((tmp_path / "run" / "status.json").read_text())
    assert (status["state"], status["exit_code"]) == ("failed", 73)
    saves = [
        line
        for line in jsonl.read_jsonl(tmp_path / "run/metrics.jsonl")
        if line["kind"] == "checkpoint"
    ]
    assert (saves[-1]["saved_step"], saves[-1]["ok"]) == (6, False)
    monkeypatch.setattr(checkpoint, "write_snapshot", real)
    [outcome] = train(tmp_path / "run", resume="auto")
    assert outcome.complete


def test_unwritable_metrics_fail_the_run_and_name_the_valid_checkpoint(tmp_path, monkeypatch):
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(jsonl.JsonlWriter, "_open_file", full)
    with pytest.raises(
        WriteError, match=r"metrics.jsonl: .*not be written.*step 6 is good on disk"
    ):
        train(tmp_path / "run")
    status = json.loads((tmp_path / "run" / "status.json").read_text())
    assert (status["state"], status["exit_code"]) == ("failed", 73)


def test_leftovers_of_a_killed_first_checkpoint_are_removed_at_the_next_launch(tmp_path):
    left = tmp_path / "run" / "checkpoints" / "step-00000002.tmp-1"
    left.mkdir(parents=True)
    (left / "replicated.safetensors").write_bytes(b"half")
    (best := tmp_path / "run" / "best.safetensors.tmp-4711").write_bytes(b"half")
    (tmp_path / "run" / "config.toml").write_text("")
    (tmp_path / "run" / "logs").mkdir()
    (tmp_path / "run" / "logs" / "rank-00000.log").touch()
    train(tmp_path / "run", resume="auto")
    assert not left.exists()
    assert not best.exists()
    assert manifest.find_latest_checkpoint(left.parent).step == 6


def bump_format(path: Path) -> None:
    """Make a file one that the next release wrote."""
    if path.suffix == ".toml":
        config = path.read_text().split("\n", 1)[1]
        path.write_text(f"# hpctrain 9.1, format 2\nnew_key = 1\n{config}")
    elif path.name == manifest.MANIFEST_FILE:
        content = json.loads(path.read_text()) | {"version": 2, "sha256": "of another kind"}
        path.write_text(json.dumps(content))
    elif path.suffix == ".jsonl":
        with path.open("a") as file:
            file.write('{"format": 2, "what": "step"}\n')
    else:
        path.write_text(json.dumps({"format": 2}))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["checkpoints/step-00000006/manifest.json", "status.json", *FORMATS]
)
def test_a_folder_of_a_newer_release_is_refused_and_left_unchanged(tmp_path, name):
    run = tmp_path / "run"
    train(run)
    bump_format(run / name)
    environment = json.loads((run / "env.json").read_text())
    environment["versions"]["hpctrain"] = "9.1"
    (run / "env.json").write_text(json.dumps(environment))
    before = content_of(run)
    with pytest.raises(
        NewerFormatError, match=rf"{name}: written by a newer hpctrain, 9\.1 \(format 2"
    ) as caught:
        train(run, resume="auto")
    assert caught.value.exit_code == 65
    assert content_of(run) == before


@pytest.mark.parametrize(("name", "bump_format"), [("state.json", 7), ("rank-00000.json", 2)])
def test_a_checkpoint_file_of_a_newer_format_is_refused(tmp_path, name, bump_format):
    run = tmp_path / "run"
    train(run)
    rewrite(run / "checkpoints" / "step-00000006", name, lambda was: {**was, "format": bump_format})
    before = content_of(run)
    with pytest.raises(NewerFormatError, match=rf"{name}: written by .*format {bump_format}"):
        train(run, resume="auto")
    assert content_of(run) == before


def test_unknown_checkpoint_state_is_refused_rather_than_dropped(tmp_path):
    run = tmp_path / "run"
    train(run)

    def with_more(content: dict[str, Any]) -> dict[str, Any]:
        extra = {"weather": {"counters": {}, "tensors": {}}}
        return {**content, "parts": content["parts"] | extra}

    rewrite(run / "checkpoints" / "step-00000006", "state.json", with_more)
    with pytest.raises(ConfigError, match="a state of weather, which this run does not have"):
        train(run, resume="auto")


def rewrite(folder: Path, name: str, change: Any) -> None:
    """Change a file of a checkpoint, and the manifest with it."""
    path = folder / name
    path.write_text(json.dumps(change(json.loads(path.read_text()))))
    body = json.loads((folder / manifest.MANIFEST_FILE).read_text())
    files = body["files"] | {name: manifest.hash_file(path)}
    manifest.write_manifest(folder, body["step"], body["size"], files)


def test_a_newer_configuration_format_is_reported_before_unknown_keys(tmp_path):
    path = tmp_path / "config.toml"
    path.write_text(add_version_header("new_key = 1\n").replace("format 1", "format 2"))
    with pytest.raises(NewerFormatError, match=r"config.toml: written by a newer hpctrain"):
        load_config(path)


def test_a_plan_of_a_newer_hpctrain_is_not_replayed(tmp_path):
    plan = tmp_path / "plan.jsonl"
    plan.write_text('{"format": 2, "batch": 3}\n')
    with pytest.raises(NewerFormatError, match="plan.jsonl: written by a newer"):
        replay_policy.read_batch_plan_file(plan)
    assert FORMATS[replay_policy.PLAN_FILENAME] == replay_policy.PLAN_FORMAT_VERSION


def test_status_reads_only_the_end_of_the_metrics_file(tmp_path, monkeypatch):
    train(tmp_path / "run", evaluate={"every_epochs": 0})
    record = tmp_path / "run" / "metrics.jsonl"
    step = next(line for line in record.read_bytes().splitlines(True) if b'"kind": "step"' in line)
    record.write_bytes(b"no JSON at all\n" * 1000 + record.read_bytes() + step * 200)
    parsed = []
    real = status_text.parse_json_line
    monkeypatch.setattr(status_text, "parse_json_line", lambda raw: parsed.append(raw) or real(raw))
    text = status_text.format_status(tmp_path / "run")
    assert "training" in text
    assert "evaluation" in text
    assert len(parsed) < 5
    monkeypatch.setattr(status_text, "_MAX_SEARCH_BYTES", 100 * len(step))
    assert "evaluation" not in status_text.format_status(tmp_path / "run")


@pytest.mark.parametrize(("content", "problem"), [
    ("{", "is damaged"), ("{}", "fields are missing"), ("[1]", "fields are missing"),
])  # fmt: skip
def test_status_describes_a_damaged_status_file(tmp_path, content, problem):
    (tmp_path / "status.json").write_text(content)
    with pytest.raises(Exception, match=rf"status.json: .*{problem}.*--resume auto") as caught:
        status_text.format_status(tmp_path)
    assert caught.value.exit_code == 65


def test_a_manifests_version_is_checked_before_its_hash(tmp_path):
    path = tmp_path / manifest.MANIFEST_FILE
    path.write_text(json.dumps({"format": manifest.FORMAT, "version": 2, "digests": []}))
    with pytest.raises(NewerFormatError, match="format 2"):
        manifest.verify_checkpoint(tmp_path)
    body = {"format": manifest.FORMAT, "version": 1, "step": 1, "size": 1, "files": {}}
    path.write_text(json.dumps(body | {"sha256": hashlib.sha256(b"").hexdigest()}))
    with pytest.raises(Exception, match="is damaged"):
        manifest.verify_checkpoint(tmp_path)
