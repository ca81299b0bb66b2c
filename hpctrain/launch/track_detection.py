"""Tells from a script's source whether it calls `track`, without running it."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path


def calls_track(argv: Sequence[str]) -> bool:
    """Search a command's Python script, and the project's modules that it imports."""
    pending = [Path(word) for word in argv if word.endswith(".py")]
    roots = [Path(), *(script.parent for script in pending)]
    for flag, module in pairwise(argv):
        if flag == "-m":
            pending += _list_module_files(f"{module}.__main__", roots)
    sources: dict[Path, str] = {}
    while pending:
        path = pending.pop().resolve()
        if path in sources:
            continue
        with suppress(OSError, SyntaxError, ValueError):  # most imports are of installed packages
            tree = ast.parse(path.read_bytes())
            sources[path] = ast.unparse(tree)  # without comments
            for module in _list_imports(tree):
                pending += _list_module_files(module, [*roots, path.parent])
    text = "\n".join(sources.values())
    imports_hpctrain = re.search(r"\b(import|from) .*\bhpctrain\b", text)
    return bool(imports_hpctrain and re.search(r"\btrack\(|hpctrain\.callbacks", text))


def _list_imports(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            package = getattr(node, "module", None) or ""
            yield from (f"{package}.{alias.name}".lstrip(".") for alias in node.names)


def _list_module_files(module: str, roots: list[Path]) -> Iterator[Path]:
    """Yield the possible source files of a module and its parent packages, except for hpctrain."""
    if module.partition(".")[0] == "hpctrain":
        return
    for root in roots:
        folder = root
        for name in module.split("."):
            yield folder / f"{name}.py"
            folder /= name
            yield folder / "__init__.py"
