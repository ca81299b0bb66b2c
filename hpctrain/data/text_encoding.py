"""Tells the encoding of a user's text file: UTF-8, UTF-16 or UTF-32.

Code pages such as Windows-1252 are not guessed. A short file fits several of them, and a wrong
guess would change a table's categories without an error.
"""

from __future__ import annotations

import json


def find_encoding(start: bytes) -> str:
    """Return the codec for a text that begins with `start`. It drops a byte-order mark. Pure."""
    if start[:4].count(0) == 1:
        # This is a NUL in UTF-8, as between documents. Latin text in UTF-16 would have two zeros.
        start = start[:4].replace(b"\0", b" ")
    # Despite its module, this function looks only at the mark and at zeros in the first four bytes.
    return json.detect_encoding(start)
