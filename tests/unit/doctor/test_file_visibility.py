"""`doctor` waits for its test file on a file system that caches folders."""

from __future__ import annotations

from hpctrain.doctor import storage_checks


def test_a_file_that_appears_only_after_its_folder_is_listed_is_found(tmp_path, monkeypatch):
    file = tmp_path / "probe"
    with monkeypatch.context() as patch:
        patch.setattr(storage_checks, "_BIG_BYTES", 1)
        patch.setattr("os.listdir", lambda _: file.write_bytes(b"x"))
        assert storage_checks._wait_until_file_visible(file)
