"""Escapes user-provided text for single-line output and for CSV cells."""

from __future__ import annotations

import re

from hpctrain.errors import printable

_FORMULA = re.compile(r"(^|;)(?=[\s\"]*[=+\-@\uff1d\uff0b\uff0d\uff20])")
"""Matches where a spreadsheet would start a formula. In many locales it splits lines at `;`."""


def one_line(text: object) -> str:
    """Return text with line breaks, tabs and control characters as symbols, such as ^J. Local."""
    return printable(str(text)).replace("\n", "^J").replace("\t", "^I")


def spreadsheet_text(text: str) -> str:
    """Return a CSV cell that a spreadsheet does not evaluate: `'=1+1` for `=1+1`. Local."""
    return _FORMULA.sub(r"\1'", one_line(text))
