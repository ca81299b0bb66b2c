"""Aligns the columns of the tables that commands print."""

from __future__ import annotations

from collections.abc import Iterator, Sequence


def align_columns(rows: Sequence[Sequence[str]], sides: str) -> Iterator[str]:
    """Yield a line for each row. `sides` has "<" for each left-aligned column, else ">". Pure."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    formats = [f"{side}{width}" for side, width in zip(sides, widths, strict=True)]
    for row in rows:
        yield "  ".join(map(format, row, formats)).rstrip()
