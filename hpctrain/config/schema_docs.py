"""What the docstrings below the keys of tables say, brought into a JSON schema.

pydantic can read them while it makes the tables, which costs every rank 0.4 s at every start.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Iterator
from typing import Any

from hpctrain.config_base import Table


def describe(schema: dict[str, Any], table: type[Table]) -> None:
    """Add the descriptions of all keys, in place. Local.

    Args:
        schema: `table.model_json_schema()`.
        table: The outermost table; those inside it stand under `$defs`, by the names of classes.
    """
    named = {one.__name__: one for one in _tables(Table)}
    for name, part in {**schema.get("$defs", {}), table.__name__: schema}.items():
        for key, text in _docstrings(named[name]).items():
            found = part["properties"].get(key)
            if found is not None:
                part["properties"][key] = dict(sorted({**found, "description": text}.items()))


def _tables(table: type[Table]) -> Iterator[type[Table]]:
    yield table
    for below in table.__subclasses__():
        yield from _tables(below)


def _docstrings(table: type[Table]) -> dict[str, str]:
    """Key -> the string below it, of this table and those that it derives from."""
    found: dict[str, str] = {}
    for base in reversed(table.__mro__):
        if not issubclass(base, Table):
            continue
        tree = ast.parse(textwrap.dedent(inspect.getsource(base))).body[0]
        assert isinstance(tree, ast.ClassDef)
        for before, after in zip(tree.body, tree.body[1:], strict=False):
            if (
                isinstance(before, ast.AnnAssign)
                and isinstance(before.target, ast.Name)
                and isinstance(after, ast.Expr)
                and isinstance(after.value, ast.Constant)
                and isinstance(after.value.value, str)
            ):
                found[before.target.id] = inspect.cleandoc(after.value.value)
    return found
