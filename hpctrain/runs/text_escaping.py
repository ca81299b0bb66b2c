"""Escapes user-provided text for single-line output and for CSV cells."""

from __future__ import annotations

import re

from hpctrain.errors import escape_controls

_FORMULA_START = re.compile(r"(^|;)(?=[\s\"]*[=+\-@\uff1d\uff0b\uff0d\uff20])")
"""Matches where a spreadsheet would start a formula. In many locales it splits lines at `;`."""


def escape_line(text: object) -> str:
    """Return text with line breaks, tabs and control characters as symbols, such as ^J. Local."""
    return escape_controls(str(text)).replace("\n", "^J").replace("\t", "^I")


def escape_csv_cell(text: str) -> str:
    """Return a CSV cell that a spreadsheet does not evaluate: `'=1+1` for `=1+1`. Local."""
    return _FORMULA_START.sub(r"\1'", escape_line(text))
