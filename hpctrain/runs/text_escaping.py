"""Escapes user-provided text for single-line output and for CSV cells."""

from __future__ import annotations

import re

from hpctrain.errors import escape_control_chars

# The four escaped characters are the full-width forms of =, +, - and @.
_FORMULA_START = re.compile(r";(?=[\s\"]*[=+\-@\uff1d\uff0b\uff0d\uff20])")
"""Matches where a spreadsheet would start a formula. In many locales it splits lines at `;`."""


def escape_to_single_line(text: object) -> str:
    """Escape line breaks, tabs and control characters, so that text prints on one line.

    They are shown as symbols, such as ^J for a line break.
    """
    return escape_control_chars(str(text)).replace("\n", "^J").replace("\t", "^I")


def escape_csv_cell(text: str) -> str:
    """Escape a CSV cell so that a spreadsheet does not run it as a formula.

    For example, `=1+1` becomes `'=1+1`.
    """
    return _FORMULA_START.sub(";'", f";{escape_to_single_line(text)}")[1:]
