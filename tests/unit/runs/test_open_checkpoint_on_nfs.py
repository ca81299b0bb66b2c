"""A reader that has a checkpoint open on NFS does not make a save fail."""

from hpctrain.runs.checkpoint import manifest
from tests.support.nfs import delete_like_nfs


def test_a_checkpoint_replaces_one_of_the_same_step_that_is_still_open(tmp_path, monkeypatch):
    final = tmp_path / manifest.step_folder_name(4)
    temporary = tmp_path / f"{final.name}.tmp-2"
    for folder, text in ((final, "old"), (temporary, "new")):
        folder.mkdir()
        (folder / "weights").write_text(text)
    delete_like_nfs(monkeypatch)
    with open(final / "weights"):
        manifest.finalize_checkpoint_folder(temporary, 4, attempt=2)
    assert (final / "weights").read_text() == "new"
    manifest.remove_partial_checkpoints(tmp_path)
    assert list(tmp_path.iterdir()) == [final]
