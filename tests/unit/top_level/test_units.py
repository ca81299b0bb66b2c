"""Sizes and durations in words, and back."""

from __future__ import annotations

import datetime

import pytest

from hpctrain.errors import UsageError
from hpctrain.units import (
    clock_text,
    limit_seconds,
    memory_text,
    option_seconds,
    seconds,
    size_text,
    time_text,
)


def test_sizes_for_people():
    said = [size_text(n) for n in (0, 999, 1000, 12_345_678, 1.5e15, float("nan"))]
    assert said == ["0 B", "999 B", "1 kB", "12.3 MB", "1,500 TB", "-"]
    assert [memory_text(n) for n in (8, 1 << 20, 3.5 * 2**40)] == ["8 B", "1 MiB", "3.5 TiB"]


def test_durations_for_people():
    said = [time_text(s) for s in (5e6, 9000, 600, 90, 35.2, 0.0042, 12e-6, 0, float("nan"))]
    assert said == ["57.9 d", "2.5 h", "10 min", "90 s", "35.2 s", "4.2 ms", "12 us", "0 s", "-"]
    assert [clock_text(3725.4), clock_text(180_000)] == ["01:02:05", "50:00:00"]
    assert [clock_text(s, days=True) for s in (3600, 180_000)] == ["01:00:00", "2-02:00:00"]


@pytest.mark.parametrize(
    ("given", "found"),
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
def test_durations_as_people_write_them(given, found):
    assert seconds(given) == found


@pytest.mark.parametrize("given", ["", "ten", "-5", -5, "5 weeks", "10:30", True, None])
def test_what_is_no_duration_is_refused(given):
    with pytest.raises(ValueError, match=f'"{given}" is not a duration; write 90, "90s"'):
        seconds(given)
    with pytest.raises(UsageError, match=f"^--limit {given}: "):
        option_seconds("--limit", given)


def test_times_of_schedulers():
    said = ["1-02:03:04", "2:03:04", "5:00", "1-02", "1-02:30"]
    assert [limit_seconds(text) for text in said] == [93_784, 7384, 300, 93_600, 95_400]
    with pytest.raises(ValueError, match="UNLIMITED"):
        limit_seconds("UNLIMITED")
