"""Records the signatures of a release's promised names, and finds calls that no longer fit them.

    PYTHONPATH=../released .venv/bin/python tests/released/signatures.py

This writes `signatures.txt` into the folder of the release that it imports, and needs the libraries
of `make test-frameworks`. Run it before modules are added: an editable installation supplies those
that the release lacks. A signature is written as in Python, but without annotations, and with a
bare `=` for a default.
"""

from __future__ import annotations

import importlib
import inspect
import re
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
HANDLES = {"GradSyncHandle", "LocalSgdHandle", "LoopHandle", "SubmittedJob", "TrainingResult"}
"""Classes that users never import, but whose methods the API reference shows."""


def parameters_of(function: Any) -> list[str]:
    """Return the parameters as words, such as ["run", "*", "check="]."""
    if hasattr(function, "model_fields"):  # pydantic shows these only after a class's first use
        keys = function.model_fields.items()
        return ["*", *(name if key.is_required() else f"{name}=" for name, key in keys)]
    bare = [
        each.replace(annotation=each.empty, default=each.empty if each.default is each.empty else 0)
        for each in inspect.signature(function).parameters.values()
    ]
    return re.findall(r"[^(), ]+", str(inspect.Signature(bare)).replace("=0", "="))


def incompatibilities(old: list[str], new: list[str]) -> list[str]:
    """Return the reasons why a call that fits `old` may fail with `new`, or mean something else."""
    old_order, new_order = _positional(old), _positional(new)
    moved = [name for n, name in enumerate(old_order) if new_order[n : n + 1] != [name]]
    if "*args" in _accepted(old) and len(new_order) > len(old_order):
        moved.append("*args")
    gone = _accepted(old) - _accepted(new)
    required = [word for word in new if word.isidentifier() and word not in old]
    return [
        *(f"{name} has moved" for name in moved if name not in gone),
        *(f"{name} is gone" for name in sorted(gone)),
        *(f"{name} is now required" for name in required),
    ]


def _positional(words: list[str]) -> list[str]:
    before_star = takewhile(lambda word: not word.startswith("*"), words)
    return [word.rstrip("=") for word in before_star if word != "/"]


def _accepted(words: list[str]) -> set[str]:
    """Return the names that a call can use, and `*args` and `**args` under whichever name."""
    first = words.index("/") + 1 if "/" in words else 0
    return {re.sub(r"\*\w+", "*args", word).rstrip("=") for word in words[first:] if word != "*"}


def _promised() -> Iterator[tuple[str, Any]]:
    """Yield the promised objects that the imported release has, and their promised methods."""
    for file in ("names.txt", "import_paths.txt"):
        for module, names in re.findall(r"^(hpctrain.*):(.*)", (HERE / file).read_text(), re.M):
            for name in names.split():
                try:
                    value = getattr(importlib.import_module(module), name, None)
                except ModuleNotFoundError as error:
                    if not str(error.name).startswith("hpctrain"):
                        raise
                    continue  # a module of a later release
                yield f"{module}:{name}", value
                if hasattr(value, "model_fields") and not name.endswith("Table"):
                    continue  # of a built-in method's settings, the manual shows only the keys
                if inspect.isclass(value) and (file == "names.txt" or name in HANDLES):
                    for method, function in inspect.getmembers(value, inspect.isroutine):
                        if not method.startswith("_"):
                            yield f"{module}:{name}.{method}", function


def main() -> None:
    lines: dict[Any, str] = {}  # by object, so that one with several paths gets one line
    for path, value in _promised():
        is_own = str(getattr(value, "__module__", "")).startswith("hpctrain")
        if is_own and callable(value) and not getattr(value, "_is_protocol", False):
            try:
                line = f"{path}({', '.join(parameters_of(value))})\n"
            except ValueError:  # an exception that has no constructor of its own
                continue
            lines.setdefault(getattr(value, "__func__", value), line)
    version = importlib.import_module("hpctrain").__version__
    (HERE / version / "signatures.txt").write_text("".join(sorted(lines.values())))


if __name__ == "__main__":
    main()
