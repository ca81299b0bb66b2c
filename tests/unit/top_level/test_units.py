"""Formatting and parsing of sizes and durations."""

from __future__ import annotations

import datetime

import pytest

from hpctrain.errors import UsageError
from hpctrain.units import (
    format_bytes,
    format_duration,
    format_hms,
    format_memory,
    parse_duration_option,
    parse_duration_s,
    parse_walltime,
)


def test_sizes_are_formatted():
    texts = [format_bytes(n) for n in (0, 999, 1000, 12_345_678, 1.5e15, float("nan"))]
    assert texts == ["0 B", "999 B", "1 kB", "12.3 MB", "1,500 TB", "-"]
    assert [format_memory(n) for n in (8, 1 << 20, 3.5 * 2**40)] == ["8 B", "1 MiB", "3.5 TiB"]


def test_durations_are_formatted():
    texts = [format_duration(s) for s in (5e6, 9000, 600, 90, 35.2, 0.0042, 12e-6, 0, float("nan"))]
    assert texts == ["57.9 d", "2.5 h", "10 min", "90 s", "35.2 s", "4.2 ms", "12 us", "0 s", "-"]
    assert [format_hms(3725.4), format_hms(180_000)] == ["01:02:05", "50:00:00"]
    assert [format_hms(s, days=True) for s in (3600, 180_000)] == ["01:00:00", "2-02:00:00"]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (90, 90),
        (0.5, 0.5),
        ("90", 90),
        ("1.5h", 5400),
        (" 30m ", 1800),
        ("2d", 172_800),
        ("26:00:00", 93_600),
        ("2-01:30:00", 178_200),
        (datetime.time(1, 30), 5400),
    ],
)
def test_durations_are_parsed(value, expected):
    assert parse_duration_s(value) == expected


@pytest.mark.parametrize("value", ["", "ten", "-5", -5, "5 weeks", "10:30", True, None])
def test_invalid_durations_are_rejected(value):
    with pytest.raises(ValueError, match=f'"{value}" is not a duration; write 90, "90s"'):
        parse_duration_s(value)
    with pytest.raises(UsageError, match=f"^--limit {value}: "):
        parse_duration_option("--limit", value)


def test_scheduler_walltimes_are_parsed():
    texts = ["1-02:03:04", "2:03:04", "5:00", "1-02", "1-02:30"]
    assert [parse_walltime(text) for text in texts] == [93_784, 7384, 300, 93_600, 95_400]
    with pytest.raises(ValueError, match="UNLIMITED"):
        parse_walltime("UNLIMITED")
