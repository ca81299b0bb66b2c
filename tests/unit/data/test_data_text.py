"""Tests byte- and character-level text datasets."""

from __future__ import annotations

import bz2
import gzip
import lzma

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.data import Text, file_io
from hpctrain.data.sources.text_corpus import TokenWindowDataset
from hpctrain.data.spec import Spec
from hpctrain.errors import DataError
from tests.support.data_files import load, load_on

PROSE = "".join(f"Zeile {i}: größer als π, kleiner als {i * 7}.\n" for i in range(60))


def decode(data, vocabulary: str) -> str:
    """The validation text as the windows have it."""
    inputs, targets = data.test.batch(np.arange(len(data.test)), 0)
    tokens = [*inputs.flatten().tolist(), int(targets[-1, -1])]
    return "".join(vocabulary[token] for token in tokens)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["", ".gz", ".bz2", ".xz"])
@pytest.mark.parametrize("tokens", ["byte", "char"])
@pytest.mark.parametrize("piece_bytes", [7, 1 << 20])
def test_windows_are_slices_of_the_text_with_targets_shifted_by_one(
    tmp_path, monkeypatch, ending, tokens, piece_bytes
):
    monkeypatch.setattr(file_io, "CHUNK_BYTES", piece_bytes)
    pack = {"": bytes, ".gz": gzip.compress, ".bz2": bz2.compress, ".xz": lzma.compress}[ending]
    (tmp_path / f"prose.txt{ending}").write_bytes(pack(PROSE.encode()))
    config = Text(
        root=str(tmp_path), train="prose.txt", tokens=tokens, context=8, test_fraction=0.25
    )
    data = load(config)
    text = PROSE.encode().decode("latin-1") if tokens == "byte" else PROSE
    vocabulary = "".join(map(chr, range(256))) if tokens == "byte" else "".join(sorted({*PROSE}))
    assert data.spec == Spec("language", (8,), "int64", len(vocabulary))
    border = len(text) - int(len(text) * 0.25)
    test_text = text[border:]
    assert decode(data, vocabulary) == test_text[: len(data.test) * 8 + 1]
    assert len(data.test) == (len(test_text) - 1) // 8
    shift = data.train.first_window_offset(3)
    inputs, targets = data.train.batch(np.array([5, 0]), 3)
    for row, start in enumerate((shift + 5 * 8, shift)):
        assert "".join(vocabulary[t] for t in inputs[row]) == text[start : start + 8]
        assert "".join(vocabulary[t] for t in targets[row]) == text[start + 1 : start + 9]
    assert data.nbytes == len(text)


def test_an_uncompressed_file_of_byte_tokens_is_memory_mapped(tmp_path):
    (tmp_path / "a.txt").write_bytes(PROSE.encode())
    data = load(Text(root=str(tmp_path), train="a.txt", test="a.txt", context=8))
    assert isinstance(data.train.tokens, np.memmap)
    assert isinstance(data.test.tokens, np.memmap)
    assert data.train.nbytes == data.test.nbytes == len(PROSE.encode())


@given(n=st.integers(1, 200), context=st.integers(1, 20), epoch=st.integers(0, 5))
def test_windows_never_overlap_or_leave_the_text(n, context, epoch):
    for seed in (None, 4):
        samples = TokenWindowDataset(np.arange(n, dtype=np.uint16), context, seed)
        if not len(samples):
            continue
        inputs, targets = samples.batch(np.arange(len(samples)), epoch)
        assert np.array_equal(targets, inputs + 1)
        start = samples.first_window_offset(epoch)
        assert 0 <= start < context
        flat = inputs.flatten().tolist()
        assert flat == list(range(start, start + len(samples) * context))
        assert int(targets[-1, -1]) < n
        if seed is None:
            assert n - 1 - len(flat) < context  # nothing more would fit


def test_the_window_offset_varies_between_epochs():
    samples = TokenWindowDataset(np.zeros(1000, np.uint8), 64, 0)
    assert len({samples.first_window_offset(epoch) for epoch in range(50)}) > 20


@pytest.mark.parametrize("context", [8, 9])
def test_sample_limits_count_windows(tmp_path, context):
    (tmp_path / "a.txt").write_bytes(PROSE.encode())
    config = Text(root=str(tmp_path), train="a.txt", context=context, limit_train=5, limit_test=3)
    data = load(config)
    assert (len(data.train), len(data.test)) == (5, 3)


def test_more_than_256_distinct_characters_use_16_bit_tokens(tmp_path):
    many = "".join(chr(0x4E00 + i % 700) for i in range(5000))
    (tmp_path / "a.txt").write_text(many, encoding="utf-8")
    data = load(Text(root=str(tmp_path), train="a.txt", tokens="char", context=10))
    assert data.spec.n_outputs == 700
    assert data.train.tokens.dtype == np.uint16
    assert decode(data, "".join(sorted({*many}))) == many[4500 : 4500 + len(data.test) * 10 + 1]


def test_an_unknown_character_in_the_held_out_text_is_named(tmp_path):
    (tmp_path / "train.txt").write_text("abc " * 50, encoding="utf-8")
    (tmp_path / "valid.txt").write_text("abc " * 5 + "aé", encoding="utf-8")
    config = Text(root=str(tmp_path), train="train.txt", test="valid.txt", tokens="char", context=4)
    with pytest.raises(DataError, match=r"valid.txt: character 'é' \(U\+00E9\) at character 21"):
        load_on(2, config)


def test_the_vocabulary_includes_the_validation_part_of_a_single_file(tmp_path):
    (tmp_path / "a.txt").write_text("abc " * 50 + "xyz " * 5 + "never " * 3, encoding="utf-8")
    config = Text(
        root=str(tmp_path),
        train="a.txt",
        tokens="char",
        context=4,
        test_fraction=0.17,
        limit_test=4,
    )
    assert load(config).spec.n_outputs == len("abc xyz"), "and not those that nobody reads"


def test_characters_beyond_the_training_limit_are_still_valid_in_the_test_file(tmp_path):
    (tmp_path / "a.txt").write_text("abc " * 50 + "xyz", encoding="utf-8")
    (tmp_path / "b.txt").write_text("abx " * 5, encoding="utf-8")
    config = Text(
        root=str(tmp_path), train="a.txt", test="b.txt", tokens="char", context=4, limit_train=3
    )
    assert load(config).spec.n_outputs == len("abc x")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_every_unicode_encoding_gives_the_same_characters(tmp_path, monkeypatch, encoding):
    monkeypatch.setattr(file_io, "CHUNK_BYTES", 7)
    (tmp_path / "a.txt").write_text(PROSE, encoding=encoding)
    data = load(Text(root=str(tmp_path), train="a.txt", test="a.txt", tokens="char", context=1))
    assert decode(data, "".join(sorted({*PROSE}))) == PROSE


@pytest.mark.parametrize("start", ["\0", "a\0"])
def test_a_nul_at_the_start_does_not_make_utf_8_another_encoding(tmp_path, start):
    text = start + PROSE
    (tmp_path / "a.txt").write_text(text, encoding="utf-8")
    data = load(Text(root=str(tmp_path), train="a.txt", test="a.txt", tokens="char", context=1))
    assert decode(data, "".join(sorted({*text}))) == text


def test_utf_16_is_refused_where_bytes_are_the_tokens(tmp_path):
    (tmp_path / "b.txt").write_text("abc " * 50, encoding="utf-16")
    (tmp_path / "b.gz").write_bytes(gzip.compress((tmp_path / "b.txt").read_bytes()))
    for name in ("b.txt", "b.gz"):
        with pytest.raises(DataError, match=rf"{name}: is UTF-16 .* iconv"):
            load(Text(root=str(tmp_path), train=name, tokens="byte", context=4))


@pytest.mark.parametrize("piece_bytes", [3, 1 << 20])
@pytest.mark.parametrize(("tail", "place"), [(b"\xff abc", 100), (b"abc\xc3", 103)])
def test_invalid_utf_8_is_reported_with_its_byte_offset(
    tmp_path, monkeypatch, tail, place, piece_bytes
):
    monkeypatch.setattr(file_io, "CHUNK_BYTES", piece_bytes)
    (tmp_path / "a.txt").write_bytes("é".encode() * 50 + tail)
    with pytest.raises(DataError, match=f"not UTF-8 at byte {place} "):
        load(Text(root=str(tmp_path), train="a.txt", tokens="char", context=4))


@pytest.mark.parametrize(
    ("content", "keys", "wrong"),
    [
        (b"", {}, "0 bytes for the train part"),
        (b"abcdefg", {"context": 20}, "one window with data.context = 20 needs 40"),
        (b"abcdefg" * 9, {"context": 20}, "for the test part"),
    ],
)
def test_a_text_that_is_too_short_is_refused(tmp_path, content, keys, wrong):
    (tmp_path / "a.txt").write_bytes(content)
    with pytest.raises(DataError, match=wrong):
        load(Text(root=str(tmp_path), train="a.txt", **keys))


@pytest.mark.parametrize("ending", [".gz", ".bz2", ".xz"])
def test_a_truncated_compressed_text_is_refused(tmp_path, ending):
    pack = {".gz": gzip.compress, ".bz2": bz2.compress, ".xz": lzma.compress}[ending]
    noise = np.random.default_rng(0).integers(0, 256, 50_000, dtype=np.uint8).tobytes()
    (tmp_path / f"a.txt{ending}").write_bytes(pack(noise)[:-2000])
    with pytest.raises(DataError, match=rf"a.txt{ending}: truncated after byte \d+"):
        load(Text(root=str(tmp_path), train="a.txt"))


def test_a_folder_is_refused_as_a_text_file(tmp_path):
    (tmp_path / "a.txt").mkdir()
    with pytest.raises(DataError, match=r"a.txt: cannot be read: Is a directory"):
        load(Text(root=str(tmp_path), train="a.txt"))


def test_a_missing_text_error_lists_the_searched_paths(tmp_path):
    (tmp_path / "a.txt").write_bytes(PROSE.encode())
    with pytest.raises(DataError, match=r"the validation text not found(.|\n)*b.txt.xz"):
        load(Text(root=str(tmp_path), train="a.txt", test="b.txt"))


@pytest.mark.slow
@pytest.mark.data
def test_the_real_texts_have_the_known_size_and_vocabulary(data_root):
    data = load(Text(root=str(data_root), train="text/tinyshakespeare.txt", tokens="char"))
    assert data.spec.n_outputs == 65
    assert data.nbytes == 1_115_394
    novels = load(
        Text(
            root=str(data_root),
            train="text/novels-train.txt",
            test="text/novels-valid.txt",
            tokens="char",
        )
    )
    assert novels.spec.n_outputs == 89
    assert (novels.train.nbytes, novels.test.nbytes) == (49_542_232, 1_876_957)


def test_a_text_truncated_during_a_run_raises_a_data_error(tmp_path):
    (tmp_path / "a.txt").write_bytes(PROSE.encode())
    data = load(Text(root=str(tmp_path), train="a.txt", context=8))
    data.train.batch(np.arange(9), 0)
    (tmp_path / "a.txt").write_bytes(PROSE.encode()[:50])
    for part in (data.train, data.test):
        with pytest.raises(DataError, match=r"a.txt: became shorter while the run read it: 50 by"):
            part.batch(np.arange(9), 0)
