"""Checkpoints: bitwise round trip, resize rules, the protocol between ranks, faults."""

from __future__ import annotations

import contextlib
import errno
import io
import json
import os
import pickle
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors import SafetensorError

from hpctrain.errors import DataError, WriteError
from hpctrain.runs.checkpoint import checkpointer as checkpoint
from hpctrain.runs.checkpoint import manifest, snapshot
from hpctrain.runs.checkpoint.checkpointer import Checkpointer
from hpctrain.runs.checkpoint.restore import load_checkpoint_states
from hpctrain.runs.checkpoint.snapshot import (
    CheckpointHostBuffers,
    scalar_from_json,
    scalar_to_json,
)
from hpctrain.runs.config import CheckpointConfig
from hpctrain.state import FlatVectorLayout, Placed, State, StridedRange
from tests.support.checkpoints import (
    Ranks,
    full_vector,
    make_states,
    reduce_single_rank,
    single_rank_saver,
    write,
)


def is_bitwise_equal(a: torch.Tensor, b: torch.Tensor) -> bool:
    bits = [t.contiguous().reshape(-1).view(torch.uint8) for t in (a, b)]
    return a.dtype == b.dtype and a.shape == b.shape and torch.equal(*bits)


def test_every_dtype_and_shape_comes_back_bitwise(tmp_path):
    torch.manual_seed(0)
    tensors = {
        "float32": torch.tensor([0.1, -0.0, float("nan"), float("inf"), 1e-42]),
        "float64": torch.randn(3, 2, dtype=torch.float64),
        "float16": torch.randn(7).half(),
        "bfloat16": torch.randn(5).bfloat16(),
        "int64": torch.tensor([2**63 - 1, -(2**63)]),
        "int32": torch.tensor([[1], [-1]], dtype=torch.int32),
        "uint8": torch.arange(256, dtype=torch.uint8),
        "bool": torch.tensor([True, False, True]),
        "zero_dimensional": torch.tensor(3.25),
        "empty": torch.empty(0, 4),
        "transposed": torch.randn(4, 3).t(),
        "expanded": torch.randn(1, 3).expand(5, 3),
        "strided": torch.arange(10)[::3],
        "a/b c": torch.ones(1),
    }
    shared = torch.arange(4.0)
    tensors |= {"tied_one": shared, "tied_two": shared}
    counters = {
        "int": 2**60 + 1, "float": 0.1 + 0.2, "one": 1.0, "nan": float("nan"), "inf": -float("inf"),
        "text": "ä\n", "yes": True, "none": None,
    }  # fmt: skip
    saver = single_rank_saver(tmp_path)
    parts = {"all": State({k: Placed(t) for k, t in tensors.items()}, counters), "bare": State()}
    saver.save(3, parts)
    assert saver.wait_for_save(reduce_single_rank).ok
    loaded = load_checkpoint_states(manifest.find_latest_checkpoint(tmp_path).path, 0, 1)
    assert set(loaded) == {"all", "bare"}
    assert set(loaded["all"].tensors) == set(tensors)
    for name, tensor in tensors.items():
        assert is_bitwise_equal(loaded["all"].tensors[name].tensor, tensor), name
    for name, value in counters.items():
        back = loaded["all"].counters[name]
        assert type(back) is type(value)
        assert back == value or name == "nan"
    assert np.isnan(loaded["all"].counters["nan"])


def test_a_snapshot_is_unaffected_by_later_updates(tmp_path, monkeypatch):
    go = threading.Event()
    real = snapshot.write_safetensors
    monkeypatch.setattr(snapshot, "write_safetensors", lambda *a: (go.wait(10), real(*a))[1])
    weight = torch.ones(1000)
    saver = single_rank_saver(tmp_path)
    stall_s = saver.save(1, {"m": State({"w": Placed(weight)})})
    weight.zero_()
    go.set()
    outcome = saver.wait_for_save(reduce_single_rank)
    assert outcome.stall_s == stall_s >= 0
    assert outcome.save_s >= stall_s
    assert (
        load_checkpoint_states(tmp_path / "step-00000001", 0, 1)["m"].tensors["w"].tensor.sum()
        == 1000
    )


def test_host_memory_is_reused_from_save_to_save():
    copy = CheckpointHostBuffers(0, 1)
    weight = torch.ones(10)
    first = copy.take_snapshot(1, {"m": State({"w": Placed(weight)})}).replicated["m/w"]
    second = copy.take_snapshot(2, {"m": State({"w": Placed(weight + 1)})}).replicated["m/w"]
    assert first.data_ptr() == second.data_ptr() != weight.data_ptr()


def test_preallocated_host_buffers_are_used_by_the_first_save(tmp_path):
    saver = single_rank_saver(tmp_path)
    saver.preallocate_host_buffers(make_states(0, 1, 1))
    reserved = {key: t.data_ptr() for key, t in saver._snapshot_memory._buffers.items()}
    saver.save(1, make_states(0, 1, 1))
    assert saver.wait_for_save(reduce_single_rank).ok
    assert {key: t.data_ptr() for key, t in saver._snapshot_memory._buffers.items()} == reserved


def test_a_checkpoint_has_the_expected_files_and_metadata(tmp_path):
    write(tmp_path, 2, [7])
    names = sorted(path.name for path in (tmp_path / "step-00000007").iterdir())
    assert names == [
        "manifest.json", "rank-00000.json", "rank-00000.safetensors", "rank-00001.json",
        "rank-00001.safetensors", "replicated.safetensors", "state.json",
    ]  # fmt: skip
    state = json.loads((tmp_path / "step-00000007/state.json").read_text())
    assert (state["step"], state["size"]) == (7, 2)
    assert state["parts"]["model"]["tensors"]["weight"] == {
        "placement": "replicated", "resize": "keep", "dtype": "float64", "shape": [2, 3]
    }  # fmt: skip
    modes = {path.stat().st_mode & 0o777 for path in (tmp_path / "step-00000007").iterdir()}
    assert len(modes) == 1


@pytest.mark.parametrize("size", [1, 2, 3])
def test_loading_on_the_same_number_of_ranks_is_bit_exact(tmp_path, size):
    assert all(outcome.ok for outcome in write(tmp_path, size, [5]))
    result = manifest.find_latest_checkpoint(tmp_path)
    assert (result.step, result.size, result.rejected) == (5, size, ())
    for rank in range(size):
        loaded = load_checkpoint_states(result.path, rank, size)
        for part, state in make_states(rank, size, 5).items():
            assert loaded[part].counters == state.counters
            assert loaded[part].tensors.keys() == state.tensors.keys()
            for name, placed in state.tensors.items():
                back = loaded[part].tensors[name]
                assert is_bitwise_equal(back.tensor, placed.tensor)
                assert (back.placement, back.resize) == (placed.placement, placed.resize)


def test_a_rank_opens_only_the_files_that_it_needs_and_each_once(tmp_path, monkeypatch):
    ranks = Ranks(4)

    def parts(rank: int) -> dict[str, State]:
        pieces = FlatVectorLayout(0, 1, (StridedRange.contiguous(2 * rank, 2 * rank + 2),))
        vector = torch.full((2,), float(rank))
        return {"p": State({n: Placed(vector, "pieces", "sum", pieces) for n in ("one", "two")})}

    def save(rank: int):
        saver = Checkpointer(tmp_path, CheckpointConfig(), rank=rank, size=4, attempt=1)
        saver.save(1, parts(rank))
        return saver.wait_for_save(ranks.reduce_max(rank)).ok

    assert all(ranks.run(save))
    opened = []
    path, real = manifest.find_latest_checkpoint(tmp_path).path, io.open

    def noting(file, *args, **kwargs):
        opened.append(Path(file).name)
        return real(file, *args, **kwargs)

    monkeypatch.setattr("builtins.open", noting)
    monkeypatch.setattr(Path, "open", noting)
    loaded = load_checkpoint_states(path, 2, 4, parts(2))["p"].tensors
    assert loaded["two"].tensor.tolist() == [2.0, 2.0]
    assert sorted(opened) == ["rank-00002.json", "rank-00002.safetensors", "state.json"]


def test_state_survives_resizing_from_four_to_two_to_three_ranks(tmp_path):
    write(tmp_path / "four", 4, [5])
    path = manifest.find_latest_checkpoint(tmp_path / "four").path
    two = [load_checkpoint_states(path, rank, 2) for rank in range(2)]
    residuals = [state["exchange"].tensors["residual"].tensor for state in two]
    # step + 1, 2, 3, 4 on four ranks: rank 0 takes old 0 and 2, rank 1 takes old 1 and 3
    assert residuals[0].tolist() == [6.0 + 8.0] * 4
    assert residuals[1].tolist() == [7.0 + 9.0] * 4
    for state in two:
        assert state["exchange"].tensors["velocity"].tensor.tolist() == [15.0] * 4
        assert "random" not in state["exchange"].tensors
        assert is_bitwise_equal(
            state["model"].tensors["weight"].tensor,
            make_states(0, 1, 5)["model"].tensors["weight"].tensor,
        )
        assert state["model"].counters == {"step": 5, "lr": 0.1 / 3}
    moments = [state["exchange"].tensors["moment"].tensor for state in two]
    assert [len(m) for m in moments] == [6, 5]
    assert is_bitwise_equal(torch.cat(moments), full_vector(5))

    ranks = Ranks(2)

    def save_again(rank: int):
        saver = Checkpointer(tmp_path / "two", CheckpointConfig(), rank=rank, size=2, attempt=1)
        saver.save(6, two[rank])
        return saver.wait_for_save(ranks.reduce_max(rank)).ok

    assert ranks.run(save_again) == [True, True]
    path = manifest.find_latest_checkpoint(tmp_path / "two").path
    three = [load_checkpoint_states(path, rank, 3)["exchange"].tensors for rank in range(3)]
    total = sum(tensors["residual"].tensor.double() for tensors in three)
    assert total.tolist() == [6.0 + 7 + 8 + 9] * 4
    assert three[2]["residual"].tensor.tolist() == [0.0] * 4
    assert is_bitwise_equal(
        torch.cat([tensors["moment"].tensor for tensors in three]), full_vector(5)
    )
    assert [len(tensors["moment"].tensor) for tensors in three] == [4, 4, 3]


@pytest.mark.slow
@pytest.mark.parametrize("old", [1, 2, 3, 4])
@pytest.mark.parametrize("new", [1, 2, 3, 5, 12])
def test_any_change_of_ranks_conserves_sum_and_shards(tmp_path, old, new):
    write(tmp_path, old, [1])
    path = manifest.find_latest_checkpoint(tmp_path).path
    states = [load_checkpoint_states(path, rank, new)["exchange"].tensors for rank in range(new)]
    residual = sum(state["residual"].tensor for state in states)
    assert residual.tolist() == [float(sum(rank + 2 for rank in range(old)))] * 4
    assert is_bitwise_equal(torch.cat([state["moment"].tensor for state in states]), full_vector(1))


def test_the_orig_mod_prefix_of_a_compiled_module_is_removed_on_load(tmp_path):
    old = State({"param._orig_mod.0.weight": Placed(torch.ones(3))}, {"layout": "_orig_mod.0.w"})
    saver = single_rank_saver(tmp_path)
    saver.save(1, {"model": old})
    assert saver.wait_for_save(reduce_single_rank).ok
    loaded = load_checkpoint_states(manifest.find_latest_checkpoint(tmp_path).path, 0, 1)["model"]
    assert (list(loaded.tensors), loaded.counters) == (["param.0.weight"], {"layout": "0.w"})


def test_resizing_tensors_of_different_shapes_fails_with_advice(tmp_path):
    ranks = Ranks(2)

    def save(rank: int):
        saver = Checkpointer(tmp_path, CheckpointConfig(), rank=rank, size=2, attempt=1)
        saver.save(1, {"p": State({"t": Placed(torch.ones(rank + 1), "per_rank", "sum")})})
        return saver.wait_for_save(ranks.reduce_max(rank)).ok

    assert ranks.run(save) == [True, True]
    path = manifest.find_latest_checkpoint(tmp_path).path
    assert len(load_checkpoint_states(path, 1, 2)["p"].tensors["t"].tensor) == 2
    with pytest.raises(DataError, match="p/t differs in shape.*Resume at 2 ranks"):
        load_checkpoint_states(path, 0, 1)


@pytest.mark.parametrize(
    ("placed", "message"),
    [
        (Placed(torch.ones(2), "replicated", "sum"), "takes keep or reset"),
        (Placed(torch.ones(2, 2), "shard"), "1-D piece"),
        (Placed(torch.ones(2, dtype=torch.bool), "per_rank", "sum"), "sum needs"),
        (Placed(torch.ones(2, dtype=torch.int64), "per_rank", "mean"), "mean needs"),
    ],
)
def test_a_tensor_that_could_not_be_resized_later_is_refused_at_save(placed, message):
    with pytest.raises(ValueError, match=message):
        CheckpointHostBuffers(0, 1).take_snapshot(1, {"p": State({"t": placed})})


def test_numpy_scalars_are_refused_as_counters():
    with pytest.raises(ValueError, match="counter p/x: got a float64"):
        scalar_to_json("p/x", np.float64(1.0))
    assert scalar_from_json(scalar_to_json("p/x", float("inf"))) == float("inf")


def test_keep_prunes_the_oldest(tmp_path):
    write(tmp_path, 2, [1, 2, 3, 4], keep=2)
    names = sorted(path.name for path in tmp_path.iterdir())
    assert names == ["step-00000003", "step-00000004"]


def test_saving_a_step_again_replaces_it(tmp_path):
    for value in (1.0, 2.0):
        saver = single_rank_saver(tmp_path)
        saver.save(9, {"m": State({"w": Placed(torch.full((3,), value))})})
        assert saver.wait_for_save(reduce_single_rank).ok
    assert [path.name for path in tmp_path.iterdir()] == ["step-00000009"]
    assert (
        load_checkpoint_states(tmp_path / "step-00000009", 0, 1)["m"].tensors["w"].tensor.tolist()
        == [2.0] * 3
    )


def flip_last_byte(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[-3] ^= 1
    path.write_bytes(data)


DAMAGE: dict[str, tuple[Callable[[Path], object], str]] = {
    "flipped tensor byte": (
        lambda f: flip_last_byte(f / "replicated.safetensors"),
        "replicated.safetensors: is damaged",
    ),
    "flipped state": (lambda f: flip_last_byte(f / "state.json"), "state.json: is damaged"),
    "flipped rank file": (lambda f: flip_last_byte(f / "rank-00001.json"), "rank-00001.json"),
    "flipped manifest": (
        lambda f: flip_last_byte(f / "manifest.json"),
        "manifest.json: is damaged",
    ),
    "truncated": (
        lambda f: os.truncate(f / "rank-00001.safetensors", 20),
        "rank-00001.safetensors: has 20 bytes; the manifest says",
    ),
    "missing tensor file": (
        lambda f: (f / "rank-00000.safetensors").unlink(),
        "rank-00000.safetensors: is missing",
    ),
    "missing manifest": (lambda f: (f / "manifest.json").unlink(), "manifest.json: is missing"),
    "manifest is a list": (lambda f: (f / "manifest.json").write_text("[1]"), "is damaged"),
    "deeply nested manifest": (
        lambda f: (f / "manifest.json").write_text("[" * 100_000),
        "is damaged",
    ),
    "unlisted file of the format": (
        lambda f: (f / "rank-00007.safetensors").write_text("x"),
        "does not list rank-00007.safetensors",
    ),
    "symbolic link": (
        lambda f: (
            (f / "state.json").rename(f.parent / "elsewhere"),
            (f / "state.json").symlink_to(f.parent / "elsewhere"),
        ),
        "state.json: is missing or not a plain file",
    ),
}


@pytest.mark.parametrize("case", DAMAGE)
def test_a_damaged_checkpoint_is_reported_and_the_previous_one_is_used(tmp_path, case):
    damage, message = DAMAGE[case]
    write(tmp_path, 2, [1, 2])
    damage(tmp_path / "step-00000002")
    loaded = manifest.find_latest_checkpoint(tmp_path)
    assert loaded.step == 1
    assert [refusal.name for refusal in loaded.rejected] == ["step-00000002"]
    assert message in loaded.rejected[0].reason
    assert is_bitwise_equal(
        load_checkpoint_states(loaded.path, 1, 2)["exchange"].tensors["moment"].tensor,
        full_vector(1)[6:],
    )


def test_a_flipped_bit_in_any_file_is_detected(tmp_path):
    write(tmp_path, 1, [1])
    folder = tmp_path / "step-00000001"
    for path in folder.iterdir():
        good = path.read_bytes()
        for position in range(0, len(good), max(1, len(good) // 25)):
            bad = bytearray(good)
            bad[position] ^= 0x10
            if path.name == "manifest.json" and bytes(bad).split() == good.split():
                continue
            path.write_bytes(bad)
            with pytest.raises(DataError):
                manifest.verify_checkpoint(folder)
        path.write_bytes(good)
    manifest.verify_checkpoint(folder)


def test_having_only_damaged_checkpoints_is_an_error_and_not_a_fresh_start(tmp_path):
    write(tmp_path, 1, [1, 2])
    for name in ("step-00000001", "step-00000002"):
        (tmp_path / name / "state.json").unlink()
    with pytest.raises(DataError, match=r"none of its 2 checkpoints(.|\n)*state.json: is missing"):
        manifest.find_latest_checkpoint(tmp_path)
    assert manifest.find_latest_checkpoint(tmp_path / "absent") is None


def test_a_manifest_cannot_name_files_outside_its_checkpoint(tmp_path):
    write(tmp_path, 1, [1])
    folder = tmp_path / "step-00000001"
    (tmp_path / "secret.json").write_text("{}")
    content = json.loads((folder / "manifest.json").read_text())
    files = content["files"] | {"../secret.json": manifest.hash_file(tmp_path / "secret.json")}
    manifest.write_manifest(folder, 1, 1, files)
    with pytest.raises(DataError, match="not part of the format"):
        manifest.verify_checkpoint(folder)


class MaliciousPickle:
    def __init__(self, target: str) -> None:
        self.target = target

    def __reduce__(self):
        return os.system, (f"touch {self.target}",)


@pytest.mark.parametrize("name", ["model.pt", "rank-00000.safetensors", "state.json", "extra.pkl"])
def test_a_pickle_is_never_run(tmp_path, name):
    write(tmp_path / "run", 1, [1, 2])
    target = tmp_path / "pwned"
    pickled = pickle.dumps(MaliciousPickle(str(target)))
    folder = tmp_path / "run" / "step-00000002"
    (folder / name).write_bytes(pickled)
    loaded = manifest.find_latest_checkpoint(tmp_path / "run")
    load_checkpoint_states(loaded.path, 0, 1)
    is_part_of_the_format = not name.endswith(("pt", "pkl"))
    assert loaded.step == (1 if is_part_of_the_format else 2)
    # Even with a manifest that vouches for it, nothing runs it.
    files = json.loads((folder / "manifest.json").read_text())["files"]
    files[name] = manifest.hash_file(folder / name)
    manifest.write_manifest(folder, 2, 1, files)
    # It may be refused again or fail to parse; what matters is what does not happen.
    with contextlib.suppress(DataError, ValueError, SafetensorError):
        load_checkpoint_states(manifest.find_latest_checkpoint(tmp_path / "run").path, 0, 1)
    assert not target.exists()
    pickle.loads(pickled)
    assert target.exists(), "the pickle was harmless, so this test proved nothing"


def test_a_write_failure_on_one_rank_discards_the_checkpoint_and_keeps_the_old_one(
    tmp_path, monkeypatch
):
    write(tmp_path, 3, [1])
    real = checkpoint.write_snapshot

    def full_disk(used, folder):
        if used.rank == 2:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        real(used, folder)

    monkeypatch.setattr(checkpoint, "write_snapshot", full_disk)
    outcomes = write(tmp_path, 3, [2])
    assert [outcome.ok for outcome in outcomes] == [False] * 3
    assert {outcome.reason for outcome in outcomes} == {"rank 2: No space left on device"}
    assert [path.name for path in tmp_path.iterdir()] == ["step-00000001"]
    monkeypatch.setattr(checkpoint, "write_snapshot", real)
    assert all(outcome.ok for outcome in write(tmp_path, 3, [2]))
    assert manifest.find_latest_checkpoint(tmp_path).step == 2


def test_a_failed_commit_discards_the_new_checkpoint(tmp_path, monkeypatch):
    write(tmp_path, 2, [1])

    def refuse(*arguments):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    monkeypatch.setattr(manifest, "write_manifest", refuse)
    outcomes = write(tmp_path, 2, [2])
    assert {outcome.reason for outcome in outcomes} == {"rank 0: Permission denied"}
    assert [path.name for path in tmp_path.iterdir()] == ["step-00000001"]


def test_on_error_stop_raises_on_all_ranks_alike(tmp_path):
    blocked = tmp_path / "file"
    blocked.write_text("not a folder")
    ranks = Ranks(2)

    def rank_main(rank: int):
        config = CheckpointConfig(on_error="stop")
        saver = Checkpointer(blocked / "deeper", config, rank=rank, size=2, attempt=1)
        saver.save(4, make_states(rank, 2, 4))
        reduce = ranks.reduce_max(rank)
        for _ in range(5000):
            vector = np.array(saver.status_for_allreduce())
            reduce(vector)
            saver.update_save_state(vector.tolist())
        return "went on"

    errors = ranks.run(rank_main)
    assert [type(error) for error in errors] == [WriteError] * 2
    assert str(errors[0]) == str(errors[1])
    assert "step 4" in str(errors[0])
    assert "Not a directory" in str(errors[0])
    assert errors[0].exit_code == 73


def test_ranks_agree_on_saves_although_their_status_arrives_a_step_late(tmp_path):
    """The control all-reduce lags by one step, and no rank may act on a stale status."""
    ranks = Ranks(3)
    config = CheckpointConfig(every_steps=5, keep=100)

    def rank_main(rank: int):
        saver = Checkpointer(tmp_path, config, rank=rank, size=3, attempt=1)
        reduce = ranks.reduce_max(rank)
        late = None
        events, step = [], 0
        while step < 60 or saver.phase != "idle":
            step += 1
            posted = np.array(saver.status_for_allreduce())
            if late is not None:
                outcome = saver.update_save_state(late)
                if outcome:
                    events.append((step, "ok" if outcome.ok else "failed", outcome.step))
            if step <= 60 and saver.should_save(step):
                events.append((step, "save", step))
                saver.save(step, make_states(rank, 3, step))
            reduce(posted)
            late = posted.tolist()
        return events

    events = ranks.run(rank_main)
    assert events[0] == events[1] == events[2]
    saved = [step for _, event, step in events[0] if event == "save"]
    done = [step for _, event, step in events[0] if event == "ok"]
    assert saved
    assert saved == done == sorted(set(saved))
    for step in done:
        loaded = manifest.verify_checkpoint(tmp_path / manifest.step_folder_name(step))
        tensors = load_checkpoint_states(loaded.path, 1, 3)["exchange"].tensors
        assert tensors["random"].tensor.tolist() == [1, step]


def test_a_due_checkpoint_is_postponed_while_another_is_being_written(tmp_path, monkeypatch):
    go = threading.Event()
    real = checkpoint.write_snapshot
    monkeypatch.setattr(checkpoint, "write_snapshot", lambda *a: (go.wait(10), real(*a)))
    saver = single_rank_saver(tmp_path, every_steps=2)
    assert [saver.should_save(step) for step in (1, 2)] == [False, True]
    saver.save(2, make_states(0, 1, 2))
    assert [saver.should_save(step) for step in (3, 4, 5)] == [False, False, False]
    go.set()
    saver.wait_for_save(reduce_single_rank)
    assert saver.should_save(7)  # overdue since step 4
    saver.save(7, make_states(0, 1, 7))
    saver.wait_for_save(reduce_single_rank)
    assert not saver.should_save(7)


@pytest.fixture
def now(monkeypatch):
    """Return a list whose only element is the time that the checkpointer sees."""
    seconds = [0.0]
    fake_time = SimpleNamespace(monotonic=lambda: seconds[0])
    monkeypatch.setattr("hpctrain.runs.checkpoint.checkpointer.time", fake_time)
    return seconds


@pytest.mark.parametrize(("options", "after_s"), [({}, 600.0), ({"every_steps": 50}, None)])
def test_the_default_checkpoint_interval_is_ten_minutes(options, after_s, tmp_path, now):
    config = CheckpointConfig(**options)
    saver = Checkpointer(tmp_path, config, rank=0, size=1, attempt=1)
    for now[0] in (599.0, 600.0, 1e6):
        saver.update_save_state(saver.status_for_allreduce())
        assert saver.should_save(1) == (after_s is not None and now[0] >= after_s)


def test_the_time_interval_uses_rank_0s_clock_and_fires_once(tmp_path, now):
    config = CheckpointConfig(every_s=10.0)
    savers = [Checkpointer(tmp_path, config, rank=rank, size=2, attempt=1) for rank in range(2)]

    def step_all(stale: list[float] | None = None) -> list[bool]:
        reduced = (
            stale or np.max([saver.status_for_allreduce() for saver in savers], axis=0).tolist()
        )
        for saver in savers:
            saver.update_save_state(reduced)
        return [saver.should_save(1) for saver in savers]

    assert step_all() == [False, False]
    now[0] = 11.0
    stale = np.max([saver.status_for_allreduce() for saver in savers], axis=0).tolist()
    assert step_all() == [True, True]
    for rank, saver in enumerate(savers):
        saver.save(1, make_states(rank, 2, 1))
    while any(saver.phase != "idle" for saver in savers):
        step_all()
    assert step_all(stale) == [False, False]
    assert step_all() == [False, False]


@pytest.mark.parametrize(("stopped", "at_end", "due"), [
    (True, False, True), (False, True, True), (False, False, False),
])  # fmt: skip
def test_a_final_checkpoint_is_due_on_a_stop_or_with_at_end_but_never_twice(
    tmp_path, stopped, at_end, due
):
    saver = single_rank_saver(tmp_path, at_end=at_end)
    saver.save(3, make_states(0, 1, 3))
    saver.wait_for_save(reduce_single_rank)
    assert saver.should_save_final(5, stopped=stopped) == due
    assert not saver.should_save_final(3, stopped=stopped), (
        "a step that is on disk is not saved twice"
    )
    saver.raise_if_last_save_failed()


@pytest.mark.parametrize("keep", [1, 2, 3])
def test_the_final_checkpoint_frees_space_by_deleting_those_it_replaces(
    tmp_path, monkeypatch, keep
):
    write(tmp_path, 2, [1, 2, 3, 4], keep=keep)
    n_kept = max(keep - 1, 1)
    real = checkpoint.write_snapshot

    def full_disk(used, folder):
        if len(manifest.list_checkpoints(tmp_path)) > n_kept - (keep == 1):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        real(used, folder)

    monkeypatch.setattr(checkpoint, "write_snapshot", full_disk)
    ranks = Ranks(2)

    def rank_main(rank: int):
        config = CheckpointConfig(keep=keep)
        saver = Checkpointer(tmp_path, config, rank=rank, size=2, attempt=2, saved_step=4)
        tries = 0
        while saver.should_save_final(5, stopped=False):
            saver.save(5, make_states(rank, 2, 5))
            saver.wait_for_save(ranks.reduce_max(rank))
            tries += 1
        return tries, saver.saved_step

    saved = keep > 1
    assert ranks.run(rank_main) == [(2, 5 if saved else 4)] * 2
    remaining = [int(path.name.split("-")[1]) for path in manifest.list_checkpoints(tmp_path)]
    assert remaining == ([5, 4, 3, 2, 1][:keep] if saved else [4]), (
        "never fewer than the newest good one"
    )


def test_a_postponed_checkpoint_is_written_at_the_end(tmp_path):
    saver = single_rank_saver(tmp_path, every_steps=2, at_end=False)
    assert saver.should_save(2)
    saver.save(2, make_states(0, 1, 2))
    assert not saver.should_save(4), "step 2 is under way"
    saver.wait_for_save(reduce_single_rank)
    assert saver.should_save_final(4, stopped=False)


def test_a_failed_final_checkpoint_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "_RETRY_WAIT_S", 0)
    real = checkpoint.write_snapshot

    def refuse(*arguments):
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    monkeypatch.setattr(checkpoint, "write_snapshot", refuse)
    saver = single_rank_saver(tmp_path, at_end=False, on_error="continue")
    saver.save(5, make_states(0, 1, 5))
    assert not saver.wait_for_save(reduce_single_rank).ok
    with pytest.raises(WriteError, match=r"step 5 .*quota exceeded. No checkpoint is on disk"):
        saver.raise_if_last_save_failed()
    assert saver.should_save_final(6, stopped=False), "once more, though at_end is off"
    monkeypatch.setattr(checkpoint, "write_snapshot", real)
    saver.save(6, make_states(0, 1, 6))
    assert saver.wait_for_save(reduce_single_rank).ok
    saver.raise_if_last_save_failed()
    monkeypatch.setattr(checkpoint, "write_snapshot", refuse)
    saver.save(7, make_states(0, 1, 7))
    saver.wait_for_save(reduce_single_rank)
    with pytest.raises(WriteError, match=r"step 7 .*step 6 is good on disk") as caught:
        saver.raise_if_last_save_failed()
    assert caught.value.exit_code == 73


def test_leftovers_of_dead_attempts_are_removed(tmp_path):
    write(tmp_path, 1, [1])
    for name in ("step-00000002.tmp-1", "step-00000001.del-3", "step-00000001.old-2"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "state.json").write_text("{}")
    (tmp_path / "mine").mkdir()
    manifest.remove_partial_checkpoints(tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["mine", "step-00000001"]


def test_a_checkpoint_being_replaced_stays_usable_until_its_successor_exists(tmp_path):
    write(tmp_path, 1, [4])
    (tmp_path / "step-00000004").rename(tmp_path / "step-00000004.old-2")
    manifest.remove_partial_checkpoints(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["step-00000004.old-2"]
    assert manifest.find_latest_checkpoint(tmp_path).step == 4


def test_rejected_checkpoints_are_neither_counted_nor_pruned(tmp_path):
    write(tmp_path, 1, [1, 2, 3], keep=5)
    (tmp_path / "step-00000003" / "state.json").unlink()
    loaded = manifest.find_latest_checkpoint(tmp_path)
    saver = Checkpointer(
        tmp_path, CheckpointConfig(keep=1), rank=0, size=1, attempt=2, saved_step=2,
        refused=[refusal.name for refusal in loaded.rejected],
    )  # fmt: skip
    saver.save(4, make_states(0, 1, 4))
    assert saver.wait_for_save(reduce_single_rank).ok
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step-00000003", "step-00000004"]
