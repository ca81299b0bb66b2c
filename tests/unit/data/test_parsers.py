"""Property tests: each file parser reads any input correctly or rejects it with a reason."""

from __future__ import annotations

import json
import math

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from hpctrain.data import CifarBinary, Idx, Libsvm
from hpctrain.errors import HpctrainError
from hpctrain.runs.metrics.jsonl import encode_json_line, read_jsonl
from tests.support.data_files import idx_bytes, load, random_images, write_cifar, write_mnist

pytestmark = pytest.mark.slow

# Each example overwrites what the one before it left in the folder.
some = settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture])

VALUES = st.floats(-1e6, 1e6, allow_subnormal=False).map(lambda v: float(np.float32(v)))
ROWS = st.lists(st.dictionaries(st.integers(1, 40), VALUES, max_size=6), min_size=2, max_size=12)
FORMATS = st.sampled_from([repr, "{:+.9e}".format, "{:.9g}".format])
BETWEEN = st.sampled_from([" ", "  ", "\t"])
ENDS = st.sampled_from(["\n", "\r\n", " \n", " # a comment 3:x\n", "\n\n"])


@some
@given(rows=ROWS, written=FORMATS, between=BETWEEN, end=ENDS, mark=st.sampled_from(["", "\ufeff"]))
def test_libsvm_text_is_parsed_in_any_formatting(tmp_path, rows, written, between, end, mark):
    width = max((index for row in rows for index in row), default=0)
    lines = [
        between.join([str(1 + i % 2), *(f"{j}:{written(row[j])}" for j in sorted(row))]) + end
        for i, row in enumerate(rows)
    ]
    (tmp_path / "a").write_text(mark + "".join(lines), "utf-8", newline="")
    if not width:
        return
    inputs, labels = load(Libsvm(root=str(tmp_path), train="a", test="a")).train.batch(
        np.arange(len(rows)), 0
    )
    expected = [[row.get(j + 1, 0.0) for j in range(width)] for row in rows]
    np.testing.assert_allclose(inputs.numpy(), expected, rtol=1e-6)
    assert labels.tolist() == [i % 2 for i in range(len(rows))]


def read_or_refuse(config):
    """Its training samples; None where it is refused."""
    try:
        return load(config).train
    except HpctrainError:
        return None


def damaged(content: bytes, changes: list[tuple[float, int]], fraction: float) -> bytes:
    """Return the content with some bytes replaced, cut to a fraction of its length."""
    data = bytearray(content)
    for where, byte in changes:
        data[int(where * (len(data) - 1))] = byte
    return bytes(data[: math.ceil(fraction * len(data))])


CHANGES = st.lists(st.tuples(st.floats(0, 1), st.integers(0, 255)), max_size=3)
FRACTION = st.one_of(st.just(1.0), st.floats(0, 1))


@some
@given(changes=CHANGES, fraction=FRACTION)
def test_damaged_libsvm_text_is_refused_or_gives_finite_values(tmp_path, changes, fraction):
    text = b"".join(b"%d 1:0.5 3:-2e1 17:%d\n" % (1 + i % 2, i) for i in range(12))
    (tmp_path / "a").write_bytes(damaged(text, changes, fraction))
    train = read_or_refuse(Libsvm(root=str(tmp_path), train="a", test="a"))
    if train is not None:
        assert train.batch(np.arange(len(train)), 0)[0].isfinite().all()


@some
@given(changes=CHANGES, fraction=FRACTION, part=st.sampled_from(["images-idx3", "labels-idx1"]))
def test_damaged_idx_files_are_refused_or_keep_their_sample_count(
    tmp_path, changes, fraction, part
):
    if not (tmp_path / "mnist").exists():
        write_mnist(tmp_path)
    images, labels = random_images(40, (6, 5)), np.arange(40, dtype=np.uint8) % 10
    for name, array in (("images-idx3", images), ("labels-idx1", labels)):
        (tmp_path / f"mnist/train-{name}-ubyte.gz").unlink(missing_ok=True)
        intact = idx_bytes(array)
        content = damaged(intact, changes, fraction) if name == part else intact
        (tmp_path / f"mnist/train-{name}-ubyte").write_bytes(content)
    train = read_or_refuse(Idx(root=str(tmp_path)))
    assert train is None or len(train) == 40


@some
@given(changes=CHANGES, fraction=FRACTION)
def test_damaged_cifar_files_are_refused_or_give_valid_labels(tmp_path, changes, fraction):
    file = tmp_path / "cifar-10-batches-bin/data_batch_2.bin"
    if not file.exists():
        write_cifar(tmp_path)
        file.with_suffix(".whole").write_bytes(file.read_bytes())
    file.write_bytes(damaged(file.with_suffix(".whole").read_bytes(), changes, fraction))
    sizes = {"train_files": 2, "records_per_file": 7}
    train = read_or_refuse(CifarBinary(root=str(tmp_path), **sizes))
    assert (train is not None) or changes or fraction < 1.0
    if train is not None:
        assert (len(train), set(train.labels()) <= set(range(10))) == (14, True)


@some
@given(
    lines=st.lists(
        st.dictionaries(
            st.text(max_size=5).filter(lambda key: key != "step"),  # which must be an integer
            st.floats() | st.text(max_size=9),
            max_size=4,
        ),
        min_size=1,
        max_size=8,
    ),
    fraction=FRACTION,
)
def test_a_truncated_metrics_file_yields_its_complete_lines(tmp_path, lines, fraction):
    """Every complete line is returned, whatever its text, even with inf or NaN."""
    intact = [(encode_json_line(line) + "\n").encode() for line in lines]
    content = damaged(b"".join(intact), [], fraction)
    path = tmp_path / "metrics.jsonl"
    path.write_bytes(content)
    complete = sum(len(content) >= sum(map(len, intact[: n + 1])) for n in range(len(intact)))
    rows = list(read_jsonl(path))
    assert len(rows) == complete
    for line, written in zip(rows, lines, strict=False):
        json.dumps(line)
        for key, value in written.items():
            if isinstance(value, str) or math.isfinite(value):
                assert line[key] == value
