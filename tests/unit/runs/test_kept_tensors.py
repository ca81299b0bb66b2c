"""A resume keeps tensors from the verification, but never unverified ones."""

import pytest

from hpctrain.errors import DataError
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.kept_tensors import TensorKeeper
from hpctrain.runs.checkpoint.restore import load_checkpoint_states
from hpctrain.runs.lock.open_run import open_and_lock_run_folder
from hpctrain.transport.threads import run_threads
from tests.support.checkpoints import make_states, write


def verify(comm, out):
    keeper = TensorKeeper()
    with open_and_lock_run_folder("run", out, "auto", comm, keeper=keeper) as run:
        return run.checkpoint.path, keeper.kept


@pytest.mark.parametrize(
    "damaged", [manifest.REPLICATED_FILE, manifest.STATE_FILE, "rank-00001.safetensors"]
)
def test_tensors_read_during_verification_are_reused_for_loading(tmp_path, damaged):
    write(tmp_path / "checkpoints", 2, [1, 2])
    file = tmp_path / "checkpoints/step-00000002" / damaged
    file.write_bytes(file.read_bytes()[:-1] + b"?")

    def resume(comm):
        path, kept = verify(comm, tmp_path)
        memory = {key: tensor for (_, key), tensor in kept.items()}
        loaded = load_checkpoint_states(path, comm.rank, 2, comm=comm, kept=kept)
        assert not kept
        for part, state in make_states(comm.rank, 2, 1).items():
            for name, placed in state.tensors.items():
                tensor = loaded[part].tensors[name].tensor
                assert tensor.equal(placed.tensor)
                if comm.rank == 0 or placed.placement != "replicated":
                    assert tensor.data_ptr() == memory[f"{part}/{name}"].data_ptr()

    run_threads(2, resume)


@pytest.mark.parametrize("size", [1, 3])
def test_no_tensors_are_kept_from_verification_at_another_world_size(tmp_path, size):
    write(tmp_path / "checkpoints", 2, [1])
    assert run_threads(size, lambda comm: verify(comm, tmp_path)[1]) == [{}] * size


@pytest.mark.parametrize("name", [manifest.REPLICATED_FILE, "rank-00000.safetensors"])
def test_damage_to_any_byte_is_found(tmp_path, name):
    write(tmp_path, 1, [1])
    file = tmp_path / "step-00000001" / name
    files = {name: manifest.hash_file(file)}
    content = file.read_bytes()
    manifest.check_files(file.parent, files, TensorKeeper().hash_file)
    for index, byte in enumerate(content):
        file.write_bytes(content[:index] + bytes([byte ^ 1]) + content[index + 1 :])
        with pytest.raises(DataError, match="is damaged"):
            manifest.check_files(file.parent, files, TensorKeeper().hash_file)
