"""Turns the plain text of docstrings and help texts into Markdown."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence

WIDTH = 120
_CODE_WORD = re.compile(
    r"""\$[A-Z_]+                               # $HPCTRAIN_DATA
    | (?<![\w-])--[a-z][a-z-]*(?:=[\w=-]+)?     # --dry-run
    | (?<![\w\]])(?:\[\[[a-z.]+\]\]|\[[a-z.]+\])  # [lr], [[sync]]
    | ~/[\w./-]*\w                              # ~/.cache
    | "[^"\s]*\*[^"\s]*"                        # "*.bias"
    """,
    re.VERBOSE,
)
_PAGE_PATH = re.compile(r"docs/([\w/-]+\.md)")


def inline(text: str) -> str:
    """Return plain text as one line of Markdown, with options as code and page paths as links."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()))
    for index in range(0, len(parts), 2):  # the parts outside of backticks
        part = _CODE_WORD.sub(r"`\g<0>`", parts[index])
        parts[index] = _PAGE_PATH.sub(r"[\1](../\1)", part)
    return "".join(parts)


def wrap(line: str, indent: str = "") -> str:
    """Break a line of Markdown at the page width, indenting all lines but the first."""
    # A line that began with a minus, a plus or a star would become a list item.
    glued = re.sub(r" (?=[-+*] )", "\0", line)
    glued = re.sub(r"`[^`]*`", lambda code: code[0].replace(" ", "\0"), glued)
    lines = textwrap.wrap(
        glued, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
    return "\n".join(lines).replace("\0", " ")


def paragraph(text: str) -> str:
    """Return plain text as a paragraph."""
    return wrap(inline(text))


def bullets(items: Iterable[str]) -> str:
    """Return lines of Markdown as a list."""
    return "\n".join(wrap(f"- {item}", "  ") for item in items)


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table whose cells are Markdown, or "" if there are no rows."""
    lines = [_row(row) for row in rows]
    return "\n".join([_row(heads), "|" + "---|" * len(heads), *lines]) if lines else ""


def code_block(language: str, code: str) -> str:
    """Return a fenced code block."""
    return f"```{language}\n{code}\n```"


def sentence(text: str) -> str:
    """Return a phrase with a capital first letter and a final period."""
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."


def anchor(heading: str) -> str:
    """Return the anchor that GitHub makes from a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"
