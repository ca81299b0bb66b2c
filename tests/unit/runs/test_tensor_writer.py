"""Tensor files are hashed while they are written, and keep the safetensors library's format."""

import hashlib
import os
import threading

import pytest
import safetensors.torch
import torch

from hpctrain.runs.checkpoint import hashing, manifest, snapshot, tensor_writer
from hpctrain.runs.checkpoint.tensor_writer import write_safetensors
from hpctrain.state import Placed, State


def entry_of(content):
    return {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}


@pytest.mark.parametrize("metadata", [None, {"format": "pt"}])
def test_the_file_is_byte_identical_to_that_of_safetensors(disk_path, metadata):
    tensors = {
        "mask": torch.tensor([True, False, True]),
        'größe "a"': torch.arange(3).bfloat16(),
        "several chunks": torch.arange(hashing.CHUNK_BYTES // 2 + 1.0),
        "empty": torch.empty(0, 3),
        "scalar": torch.tensor(7),
    }
    entry = write_safetensors(disk_path / "file", tensors, metadata)
    assert entry == entry_of(safetensors.torch.save(tensors, metadata))
    assert entry == manifest.hash_file(disk_path / "file")


def test_safetensors_reads_a_file_with_different_dtypes_of_equal_size(disk_path):
    dtypes = (torch.complex64, torch.int64, torch.float64, torch.float8_e5m2, torch.int8)
    tensors = {str(dtype): torch.arange(3.0).to(dtype) for dtype in dtypes}
    write_safetensors(disk_path / "file", tensors)
    loaded = safetensors.torch.load_file(disk_path / "file")
    assert safetensors.torch.save(loaded) == safetensors.torch.save(tensors)


def test_a_save_does_not_read_its_tensors_back(disk_path, monkeypatch):
    hashed = []
    monkeypatch.setattr(manifest, "hash_file", lambda path: hashed.append(path.name))
    state = State({"a": Placed(torch.ones(2)), "b": Placed(torch.ones(2), "per_rank", "sum")})
    copy = snapshot.CheckpointHostBuffers(0, 1).take_snapshot(1, {"model": state})
    snapshot.write_snapshot(copy, disk_path)
    assert hashed == ["state.json"]


def test_the_writeback_starts_early_and_the_whole_file_is_fsynced(disk_path, monkeypatch):
    started, synced = [], []
    monkeypatch.setattr(tensor_writer, "_WRITEBACK_BYTES", hashing.CHUNK_BYTES)
    monkeypatch.setattr(tensor_writer, "_start_writeback", lambda f: started.append(os.fstat(f)))
    monkeypatch.setattr(os, "fsync", lambda f: synced.append(os.fstat(f)))
    entry = write_safetensors(disk_path / "file", {"a": torch.ones(hashing.CHUNK_BYTES // 2 + 1)})
    assert started[0].st_size < started[1].st_size < synced[0].st_size == entry["bytes"]


def test_chunks_are_hashed_where_no_thread_can_start(monkeypatch):
    def refuse(_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert hashing.hash_chunks([b"ab"] * 50) == entry_of(b"ab" * 50)
