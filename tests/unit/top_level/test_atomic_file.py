"""A file is replaced whole or not at all, and no temporary file stays behind."""

import os

import pytest

from hpctrain.atomic_file import replace_atomically


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "file"
    path.write_text("old")
    return path


@pytest.mark.parametrize("name", [None, ".part"])
def test_the_new_content_appears_when_the_block_ends(name, path):
    with replace_atomically(path, name and path.with_name(name)) as temporary:
        assert temporary.name == (name or f"file.tmp-{os.getpid()}")
        temporary.write_text("new")
        assert path.read_text() == "old"
    assert path.read_text() == "new"
    assert not temporary.exists()


def test_an_interruption_keeps_the_old_content(path):
    temporary = path.with_suffix(".part")
    temporary.write_text("half")
    with pytest.raises(KeyboardInterrupt), replace_atomically(path, temporary):
        raise KeyboardInterrupt
    assert path.read_text() == "old"
    assert not temporary.exists()


def test_a_failed_rename_removes_the_temporary_file(tmp_path):
    (tmp_path / "folder").mkdir()
    with pytest.raises(IsADirectoryError), replace_atomically(tmp_path / "folder") as temporary:
        temporary.touch()
    assert not temporary.exists()


def test_a_failed_cleanup_does_not_hide_the_first_error(path):
    with pytest.raises(ValueError, match="first"), replace_atomically(path / "below a file"):
        raise ValueError("first")
