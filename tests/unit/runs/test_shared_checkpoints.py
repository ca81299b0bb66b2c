"""Ranks write shared tensors once, verify a share each, and read each byte once."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from hpctrain.errors import DataError
from hpctrain.runs.checkpoint import flat_vectors, tensor_reader, writers
from hpctrain.runs.checkpoint.restore import load_checkpoint_states, load_unsharded_component
from hpctrain.runs.checkpoint.size_estimate import CheckpointSize
from hpctrain.runs.checkpoint.tensor_reader import CheckpointReader
from hpctrain.runs.lock.open_run import find_and_broadcast_checkpoint
from hpctrain.state import Placed, State, StridedRange, shard_bounds
from tests.support.shared_checkpoints import N, make_states, on_ranks, save, vector

LAZY = ("model", "table")


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """Make tiny states behave like large ones."""
    monkeypatch.setattr(writers, "FILE_BYTES", 40)
    monkeypatch.setattr(flat_vectors, "BLOCK_ELEMENTS", 7)
    monkeypatch.setattr(tensor_reader, "_MAX_OPEN_FILES", 2)


def values(parts: dict[str, State]) -> dict[str, list]:
    return {f"{p}/{n}": t.tensor.tolist() for p, s in parts.items() for n, t in s.tensors.items()}


def load(path: Path, size: int, states) -> list[dict[str, list]]:
    return on_ranks(
        size,
        lambda c: values(load_checkpoint_states(path, c.rank, size, states(c.rank), LAZY, c)),
    )


def stored_elements(path: Path, prefix: str) -> dict[str, int]:
    """Return how many elements each file holds of the tensors whose keys begin with `prefix`."""
    counts = {
        file.stem: sum(t.numel() for key, t in load_file(file).items() if key.startswith(prefix))
        for file in sorted(path.glob("*.safetensors"))
    }
    return {name: count for name, count in counts.items() if count}


@pytest.fixture
def read_elements(monkeypatch) -> list[int]:
    counts, real = [], CheckpointReader.read

    def counting(*args):
        tensor = real(*args)
        counts.append(tensor.numel())
        return tensor

    monkeypatch.setattr(CheckpointReader, "read", counting)
    return counts


def test_equal_tensors_are_written_once_by_different_nodes_and_read_once(tmp_path, read_elements):
    def states(rank):
        return make_states(rank, 6, 2)

    path = save(tmp_path, 6, states)
    for key in ("sync/center", "hybrid/w"):
        assert sum(stored_elements(path, key).values()) == N
    writers_in_turn = ["replicated", "rank-00002", "rank-00004", "rank-00001", "rank-00003"]
    assert stored_elements(path, "table/") == dict.fromkeys(writers_in_turn, N)
    assert list(stored_elements(path, "model/").values()) == [2 * N] * 6
    assert load(path, 6, states) == [values(states(rank)) for rank in range(6)]
    assert sum(read_elements) == sum(stored_elements(path, "").values())


@pytest.mark.slow
@pytest.mark.parametrize("key", ["hybrid/w", "sync/center", "table/0", "table/3"])
@pytest.mark.parametrize("odd_rank", [0, 3])
def test_a_shared_tensor_that_differs_on_one_rank_is_restored_exactly(tmp_path, key, odd_rank):
    def states(rank):
        parts = make_states(rank, 6, 2)
        part, name = key.split("/")
        parts[part].tensors[name].tensor.add_(rank == odd_rank)
        return parts

    path = save(tmp_path, 6, states)
    assert load(path, 6, states) == [values(states(rank)) for rank in range(6)]


@pytest.mark.slow
@pytest.mark.parametrize(("size", "width"), [(6, 2), (8, 4), (3, 3), (2, 1), (12, 3), (1, 1)])
def test_resharding_averages_or_sums_state_and_reads_each_byte_once(
    tmp_path, read_elements, size, width
):
    path = save(tmp_path, 8, lambda rank: make_states(rank, 8, 2))
    loaded = load(path, size, lambda rank: make_states(rank, size, width))
    assert sum(read_elements) <= sum(stored_elements(path, "").values())
    for rank, found in enumerate(loaded):
        own = slice(*shard_bounds(N, rank % width, width))
        groups = range(rank // width, 4, size // width)
        expected = {
            "model/param.3": sum(vector(10 * replica + 3) for replica in range(4)) / 4,
            "table/4": vector(504),
            "hybrid/w": vector(600)[own],
            "sync/center": vector(200)[own],
            "sync/memory": sum(vector(300 + replica) for replica in range(4))[own] / 4,
            "exchange/residual": sum((vector(100 + g) for g in groups), torch.zeros(N))[own]
            * (size // width / 4),
        }
        assert {key: found[key] for key in expected} == {k: t.tolist() for k, t in expected.items()}
        alone = load_checkpoint_states(path, rank, size, make_states(rank, size, width))
        assert values(alone) == found


@pytest.mark.slow
@pytest.mark.parametrize(("size", "width"), [(8, 2), (6, 3), (1, 1)])
def test_a_compact_checkpoint_holds_each_vector_once(tmp_path, size, width):
    def states(rank):
        return make_states(rank, 8, 2)

    exact, path = save(tmp_path / "a", 8, states), save(tmp_path / "b", 8, states, compact=True)
    assert sum(stored_elements(path, "").values()) == (4 + 1 + 2 + 5 + 1) * N
    resized = load(exact, 1, lambda rank: make_states(rank, 1, 1))[0]
    assert "sync/leader" not in resized
    for rank, found in enumerate(load(path, size, lambda rank: make_states(rank, size, width))):
        own = slice(*shard_bounds(N, rank % width, width))
        assert found == {
            key: whole if key.startswith(LAZY) else whole[own] for key, whole in resized.items()
        }
    models = [values({"": load_unsharded_component(p, "model")}) for p in (exact, path)]
    assert models[0] == models[1]


def test_strided_and_overlapping_pieces_add_up_in_any_block():
    rng = random.Random(0)
    for _ in range(50):
        spans = []
        for _ in range(3):
            start, block = rng.randrange(N), rng.randint(1, 4)
            spans.append(
                StridedRange(start, rng.randint(start, N), block, block + rng.randrange(3))
            )
        indices = torch.cat([span.indices() for span in spans])
        piece = torch.arange(len(indices), dtype=torch.float64)
        expected = torch.zeros(N, dtype=torch.float64).index_add_(0, indices, piece) * 2
        total, back = flat_vectors.PieceSum([(spans, piece.__getitem__, 2)]), piece * 0
        for block in flat_vectors.split_into_blocks(0, N):
            assert total.compute(block).equal(expected[block])
            flat_vectors.copy_block_to_piece(back, spans, block, expected[block])
        assert back.equal(expected[indices])


@pytest.mark.slow
@pytest.mark.parametrize("size", [4, 3])
@pytest.mark.parametrize(
    "name",
    ["manifest.json", "state.json", "replicated.safetensors", "rank-00003.json",
     "rank-00002.safetensors"],
)  # fmt: skip
def test_all_ranks_fall_back_to_the_same_checkpoint(tmp_path, name, size):
    for step in (1, 2):
        newest = save(tmp_path, 4, lambda rank: make_states(rank, 4, 2), step=step)
    content = bytearray((newest / name).read_bytes())
    content[-3] ^= 1
    (newest / name).write_bytes(content)
    found = on_ranks(size, lambda comm: find_and_broadcast_checkpoint(tmp_path, comm))
    assert found == [found[0]] * size
    assert found[0].step == 1
    assert f"{name}: is damaged" in found[0].rejected[0].reason


def test_every_rank_learns_that_a_shared_tensor_could_not_be_read(tmp_path):
    path = save(tmp_path, 4, lambda rank: make_states(rank, 4, 2))
    file = path / "replicated.safetensors"
    file.write_bytes(file.read_bytes()[:-1])

    def body(comm):
        parts = load_checkpoint_states(path, comm.rank, 4, make_states(comm.rank, 4, 2), LAZY, comm)
        with pytest.raises(DataError, match="table/0") as caught:
            _ = parts["table"].tensors["0"].tensor
        return "truncated" in str(caught.value)

    assert on_ranks(4, body) == [True, False, False, False]


@pytest.mark.parametrize(
    ("exact", "compact", "advises"), [(5e12, 2e10, True), (5e9, 2e7, False), (6e10, 2e10, False)]
)
def test_a_compact_checkpoint_is_suggested_only_where_it_saves_much(exact, compact, advises):
    assert ("checkpoint.compact = true" in CheckpointSize(exact, compact).advice()) == advises


@pytest.mark.slow
@pytest.mark.parametrize(("size", "width"), [(1, 1), (3, 1), (6, 3)])
def test_resizing_loads_tensors_lazily_with_the_same_result(size, width, tmp_path, read_elements):
    def states(rank, size, width):
        parts = make_states(rank, size, width)
        shard = Placed(vector(700)[slice(*shard_bounds(N, rank, size))], "shard")
        del parts["sync"].tensors["leader"]
        return parts | {"table": State({"shard": shard})}

    def body(comm):
        initial = states(comm.rank, size, width)
        lazy = load_checkpoint_states(path, comm.rank, size, initial, initial, comm)
        assert not read_elements
        comm.barrier()
        for placed in (placed for state in lazy.values() for placed in state.tensors.values()):
            assert placed.shape == placed.tensor.shape
        eager = load_checkpoint_states(path, comm.rank, size, initial, (), comm)
        assert values(lazy) == values(eager)
        return values(lazy)["model/param.0"]

    path = save(tmp_path, 6, lambda rank: states(rank, 6, 2))
    mean = (vector(0) + vector(10) + vector(20)) / 3
    assert on_ranks(size, body) == [mean.tolist()] * size


def test_ranks_that_request_different_tensors_get_an_error(tmp_path):
    def body(comm):
        parts = load_checkpoint_states(path, comm.rank, 2, make_states(comm.rank, 2, 1), LAZY, comm)
        with pytest.raises(RuntimeError, match="others another tensor"):
            parts["model"].tensors[f"param.{comm.rank}"].tensor.sum()

    path = save(tmp_path, 3, lambda rank: make_states(rank, 3, 1))
    on_ranks(2, body)
