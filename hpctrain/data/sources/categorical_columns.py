"""Extracts and validates the categories of a table's text columns."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from hpctrain.errors import DataError

MAX_CATEGORIES = 1000
_ALWAYS_CATEGORICAL = 20
"""Up to this number, any texts count as categories; more could be identifiers or dates."""
_ROWS_PER_CATEGORY = 4
_LISTED_SPELLINGS = 3


def to_unicode_nfc(text: str) -> str:
    """Return the text in Unicode's NFC form, where a letter and its accent are one character."""
    return unicodedata.normalize("NFC", text)


def unify_unicode_forms(column: Any, known: Sequence[str] = ()) -> Any:
    """Give texts that differ only in the Unicode form of their accents the same spelling. Local.

    Args:
        column: A pandas Series of texts.
        known: Categories from the configuration. They keep their spelling, since a trained model
            has an input or output for each. Other texts are composed.
    """
    exact, by_form = set(known), {to_unicode_nfc(text): text for text in known}
    forms = ((text, to_unicode_nfc(text)) for text in column.unique())
    spellings = {text: text if text in exact else by_form.get(nfc, nfc) for text, nfc in forms}
    return column.map(spellings)


def list_column_categories(path: Path, column: Any) -> list[str]:
    """Return the sorted distinct values of a text column's training rows. Local.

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
    """Return a warning about categories that look like variant spellings, or "". Local.

    Variants differ only in case, width, spaces, invisible characters or a final period.
    """
    groups: dict[str, list[str]] = {}
    for text in sorted(set(texts)):
        plain = " ".join(unicodedata.normalize("NFKC", text).casefold().split())
        groups.setdefault("".join(filter(str.isprintable, plain)).rstrip("."), []).append(text)
    similar = [group for group in groups.values() if len(group) > 1]
    if not similar:
        return ""
    shown = similar[:_LISTED_SPELLINGS]
    listed = ", ".join(" and ".join(repr(text[:40]) for text in group) for group in shown)
    return f"check the spelling in {name}: {listed} count as different categories"
