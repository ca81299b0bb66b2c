"""Reading a file of lines from its end."""

from __future__ import annotations

import io

import pytest

from hpctrain.runs.metrics import reverse_line_reader
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed


@pytest.mark.parametrize("block_bytes", [1, 2, 3, 7, 1000])
@pytest.mark.parametrize("content", [
    b"", b"\n", b"a", b"a\n", b"a\nbb", b"\n\n", b"\na\r\n\nccc\n", b"long" * 10 + b"\nb\n",
])  # fmt: skip
def test_lines_are_read_in_reverse_order_with_their_offsets(
    tmp_path, monkeypatch, block_bytes, content
):
    monkeypatch.setattr(reverse_line_reader, "_BLOCK_BYTES", block_bytes)
    path = tmp_path / "lines"
    path.write_bytes(content)
    lines = list(read_lines_reversed(path))
    assert [line for _, line in lines] == io.BytesIO(content).readlines()[::-1]
    assert all(content[start:].startswith(line) for start, line in lines)
    assert [start for start, _ in lines] == sorted((start for start, _ in lines), reverse=True)


@pytest.mark.parametrize("block_bytes", [1, 3, 8, 1000])
def test_a_search_can_be_limited_to_the_end_of_the_file(tmp_path, monkeypatch, block_bytes):
    monkeypatch.setattr(reverse_line_reader, "_BLOCK_BYTES", block_bytes)
    path = tmp_path / "lines"
    path.write_bytes(b"eval 1\nstep 2\neval 3\nstep 4\nstep 5\n")
    assert list(read_lines_reversed(path, b"eval")) == [(14, b"eval 3\n"), (0, b"eval 1\n")]
    assert (14, b"eval 3\n") in read_lines_reversed(path, b"eval", last_bytes=28)
    if block_bytes < 8:
        assert not list(read_lines_reversed(path, b"eval", last_bytes=8))
