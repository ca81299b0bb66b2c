"""Pinned buffers that last for a run have their exact size, and are released."""

from __future__ import annotations

import pytest
import torch

from hpctrain.runs.checkpoint.snapshot import CheckpointHostBuffers
from hpctrain.state import Placed, State
from hpctrain.transport.gpu_host_staging import GpuToHostBucketCopier
from hpctrain.transport.pinned_memory import lasting_host_buffer
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_streams import GPU, REGISTERED, is_pinned

SHAPE = (768, 300)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64, torch.bool])
def test_a_checkpoint_pins_its_exact_size(dtype, monkeypatch):
    with one_gpu(monkeypatch):
        weights = torch.ones(2, *SHAPE, dtype=dtype, device=GPU)
        state = State({"weights": Placed(weights, "replicated")})
        snapshot = CheckpointHostBuffers(0, 1).take_snapshot(1, {"model": state})
        copy = snapshot.replicated["model/weights"]
        assert {copy.data_ptr(): weights.nbytes} == REGISTERED
        assert is_pinned(copy)
        assert copy.equal(weights.cpu())


def test_a_staged_bucket_pins_its_exact_size_once(monkeypatch):
    with one_gpu(monkeypatch) as gpu:
        bucket = torch.ones(SHAPE, device=GPU).flatten()
        copier = GpuToHostBucketCopier("native")
        copier.start_copy_to_host(0, bucket)
        copier.start_copy_to_host(0, bucket)
        assert (list(REGISTERED.values()), gpu.pinned) == ([bucket.nbytes], 1)


def test_a_buffer_is_unpinned_after_its_last_view_and_its_copies(monkeypatch):
    with one_gpu(monkeypatch) as gpu:
        row = lasting_host_buffer(SHAPE, torch.float32, GPU)[1]
        assert (len(REGISTERED), gpu.waits) == (1, 0)
        del row
        assert (len(REGISTERED), gpu.waits) == (0, 1)
