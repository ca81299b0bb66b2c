"""Copy the docstrings of configuration fields into the JSON schema as descriptions.

pydantic can read them when it builds the models, but that costs every rank 0.4 s at every start.
"""

from __future__ import annotations

import ast
import functools
import inspect
import textwrap
from collections.abc import Iterator
from typing import Any

from hpctrain.config_base import Table


def add_field_descriptions(schema: dict[str, Any], table: type[Table]) -> None:
    """Add each field's docstring to a JSON schema as its description, in place.

    Args:
        schema: The result of `table.model_json_schema()`.
        table: The outermost model; nested models are under `$defs`, by their class names.
    """
    by_name = {cls.__name__: cls for cls in _iter_subclasses(Table)}
    for name, part in {**schema.get("$defs", {}), table.__name__: schema}.items():
        for key, text in _read_field_docstrings(by_name[name]).items():
            if (entry := part["properties"].get(key)) is not None:
                part["properties"][key] = dict(sorted({**entry, "description": text}.items()))


def _iter_subclasses(table: type[Table]) -> Iterator[type[Table]]:
    yield table
    for subclass in table.__subclasses__():
        yield from _iter_subclasses(subclass)


def _read_field_docstrings(table: type[Table]) -> dict[str, str]:
    """Return the docstring of each field of a configuration class, inherited ones included."""
    by_field: dict[str, str] = {}
    for base in reversed(table.__mro__):
        if issubclass(base, Table):
            by_field |= _read_own_field_docstrings(base)
    return by_field


@functools.cache  # `getsource` parses the whole module, and most tables share their base classes
def _read_own_field_docstrings(table: type[Table]) -> dict[str, str]:
    """Return the docstring of each field that a configuration class defines itself."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(table))).body[0]
    assert isinstance(tree, ast.ClassDef)
    by_field = {}
    for before, after in zip(tree.body, tree.body[1:], strict=False):
        # A field's docstring is the string that follows its annotated assignment.
        match before, after:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(ast.Constant(str(text))):
                by_field[name] = inspect.cleandoc(text)
    return by_field
