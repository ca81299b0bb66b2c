"""Extracts and validates the categories of a table's text columns."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

from hpctrain.errors import DataError

MAX_CATEGORIES = 1000
_ALWAYS_CATEGORICAL = 20
"""A text column with at most this many distinct values is always categorical.

A column with more distinct values could hold identifiers or dates.
"""
_ROWS_PER_CATEGORY = 4
_LISTED_SPELLINGS = 3
_NUMBER = re.compile(r"[-+]?(\d+(?:[.,]\d*)?|[.,]\d+)(e[-+]?\d{1,3})?", re.ASCII)
_PLAIN_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.0|\.\d*[1-9])?|True|False")


def to_unicode_nfc(text: str) -> str:
    """Return the text in Unicode's NFC form, where a letter and its accent are one character."""
    return unicodedata.normalize("NFC", text)


def unify_unicode_forms(column: Any, known: Sequence[str] = ()) -> Any:
    """Give texts that differ only in the Unicode form of their accents the same spelling.

    Args:
        column: A pandas Series of texts.
        known: Categories from the configuration. They keep their spelling, since a trained model
            has an input or output for each. Other texts are composed.
    """
    exact = set(known)
    by_form = {to_unicode_nfc(text): text for text in known}
    forms = ((text, to_unicode_nfc(text)) for text in column.unique())
    spellings = {text: text if text in exact else by_form.get(nfc, nfc) for text, nfc in forms}
    return column.map(spellings)


def parse_code(text: str) -> Decimal | None:
    """Return the value of a category such as 01, 1.0 or True; None for a word. Pure."""
    number = {"true": "1", "false": "0"}.get(text.lower(), text.lower())
    return Decimal(number.replace(",", ".")) if _NUMBER.fullmatch(number) else None


def is_spelled_as_number(text: str) -> bool:
    """Return True if parsing the text as a number keeps its spelling: "1", but not "01"."""
    return bool(_PLAIN_NUMBER.fullmatch(text))


def match_categories(column: Any, known: Sequence[str], *, by_value: bool = False) -> Any:
    """Return a column's cells as texts, spelled like the known category that each matches.

    Training and prediction both encode a table with this function.

    Args:
        column: A pandas Series. An empty cell becomes "".
        known: The categories or classes.
        by_value: Match an unknown cell to the first category of equal value, such as 01 to 1.
    """
    cells = column.astype(str).where(column.notna(), "")
    texts = unify_unicode_forms(cells.str.strip(), known)
    if not by_value:
        return texts
    exact = set(known)
    # Iterate in reverse, so that the first of several categories with equal numeric value wins.
    of_value = {parse_code(text): text for text in reversed(known)}
    of_value.pop(None, None)  # Categories that are words have no numeric value.
    spellings = {
        text: text if text in exact else of_value.get(parse_code(text), text)
        for text in texts.unique()
    }
    return texts.map(spellings)


def needs_matching_by_value(training_cells: Any, known: Sequence[str]) -> bool:
    """Return True if the configuration and the file spell numeric categories differently.

    An example is 1 in the configuration and 01 in the file. The result is False if matching by
    numeric value would merge two of the file's categories, such as 1.1 and 1.10.
    """
    spellings = match_categories(training_cells.drop_duplicates(), known).drop_duplicates()
    matched = match_categories(spellings, known, by_value=True)
    return bool(matched.is_unique and (matched != spellings).any())


def describe_unlisted_rows(name: str, training_texts: Any, known: Sequence[str]) -> str:
    """Return a warning about training rows that are in no known category, or ""."""
    unlisted = training_texts[~training_texts.isin(known)]
    if not len(unlisted):
        return ""
    examples = ", ".join(f'"{text[:40]}"' for text in unlisted.unique()[:_LISTED_SPELLINGS])
    return (
        f"{name} is in none of the categories of data.words in {len(unlisted):,} of "
        f"{len(training_texts):,} training rows, as with {examples}. The model cannot tell these "
        "rows apart; list their categories too"
    )


def list_column_categories(path: Path, column: Any) -> list[str]:
    """Return the sorted distinct values of a text column's training rows.

    Raises:
        DataError: There are too many, or they look like identifiers, dates or quantities.
    """
    texts = sorted(column.unique())
    if len(texts) > MAX_CATEGORIES:
        reason = f"the limit is {MAX_CATEGORIES:,} categories"
    elif len(texts) > max(_ALWAYS_CATEGORICAL, len(column) // _ROWS_PER_CATEGORY):
        reason = "they repeat too rarely to be categories, unless data.words lists them"
    elif len(texts) > _ALWAYS_CATEGORICAL and all(re.search(r"\d", text) for text in texts):
        reason = "they look like dates or quantities, not categories, unless data.words lists them"
    else:
        return texts
    raise DataError(
        f"{path}: {column.name} holds {len(texts):,} different texts in training rows, as "
        f'"{texts[0][:40]}"; {reason}. data.leave_out = ["{column.name}"] uses the other columns'
    )


def describe_similar_spellings(name: str, texts: Iterable[str]) -> str:
    """Return a warning about categories that look like variant spellings, or "".

    Variants differ only in case, width, spaces, invisible characters or a final period, or are
    the same number.
    """
    groups: dict[Decimal | str, list[str]] = {}
    for text in sorted(set(texts)):
        plain = " ".join(unicodedata.normalize("NFKC", text).casefold().split())
        plain = "".join(filter(str.isprintable, plain)).rstrip(".")
        number = parse_code(plain)
        groups.setdefault(plain if number is None else number, []).append(text)
    similar = [group for group in groups.values() if len(group) > 1]
    if not similar:
        return ""
    shown = similar[:_LISTED_SPELLINGS]
    listed = ", ".join(" and ".join(repr(text[:40]) for text in group) for group in shown)
    return f"check the spelling in {name}: {listed} count as different categories"
