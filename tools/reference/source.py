"""Reads signatures and Google-style docstrings from source files, without importing them.

The callbacks cannot be imported without Lightning and transformers. Source text also spells
annotations the same way under every version of Python.
"""

from __future__ import annotations

import ast
import re
import textwrap
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@dataclass
class Docstring:
    """The parts of a docstring."""

    paragraphs: list[str] = field(default_factory=list)
    """The text outside of sections. An indented paragraph is code."""
    sections: dict[str, str] = field(default_factory=dict)
    """The text under each heading, such as "Args"."""

    def items(self, section: str) -> dict[str, str]:
        """Return the `name: text` items of a section."""
        parts = re.split(r"^(\S+): ", self.sections.get(section, ""), flags=re.MULTILINE)
        return dict(zip(parts[1::2], parts[2::2], strict=True))


@dataclass(frozen=True)
class Definition:
    """A function or a class, with the text of its file."""

    node: ast.FunctionDef | ast.ClassDef
    source: str

    @classmethod
    def find(cls, module: str, name: str) -> Definition:
        """Return a top-level definition of a module."""
        source = ROOT.joinpath(*module.split(".")).with_suffix(".py").read_text(encoding="utf-8")
        return _definitions(ast.parse(source).body, source)[name]

    def member(self, name: str) -> Definition:
        """Return a method of this class."""
        return _definitions(self.node.body, self.source)[name]

    @property
    def public_methods(self) -> list[str]:
        """The names of this class's methods and properties that have no leading underscore."""
        return [name for name in _definitions(self.node.body, self.source) if name[0] != "_"]

    @property
    def is_property(self) -> bool:
        return "property" in map(self._text, self.node.decorator_list)

    @property
    def docstring(self) -> Docstring:
        result = Docstring()
        for text in filter(None, (ast.get_docstring(self.node) or "").split("\n\n")):
            if match := re.match(r"(Args|Attributes|Returns|Raises):\n", text):
                result.sections[match[1]] = textwrap.dedent(text[match.end() :])
            else:
                result.paragraphs.append(text)
        return result

    @property
    def fields(self) -> dict[str, tuple[str, str]]:
        """The annotation and the docstring of each public field of this dataclass."""
        fields = {}
        for node, after in pairwise([*self.node.body, None]):
            if isinstance(node, ast.AnnAssign) and (name := self._text(node.target))[0] != "_":
                text = ast.literal_eval(after.value) if isinstance(after, ast.Expr) else ""
                fields[name] = (self._text(node.annotation), text)
        return fields

    @property
    def parameters(self) -> dict[str, str]:
        """The source text of this function's parameters without `self`, by name with its stars."""
        assert isinstance(self.node, ast.FunctionDef)
        args = self.node.args
        defaults = [None] * (len(args.args) - len(args.defaults)) + args.defaults
        listed = [("", arg, default) for arg, default in zip(args.args, defaults, strict=True)]
        listed += [("*", args.vararg, None)] if args.vararg else []
        listed += [("", *pair) for pair in zip(args.kwonlyargs, args.kw_defaults, strict=True)]
        listed += [("**", args.kwarg, None)] if args.kwarg else []
        return {
            stars + arg.arg: stars + self._text(arg) + (f" = {self._text(value)}" if value else "")
            for stars, arg, value in listed
            if arg.arg != "self"
        }

    def signature(self, name: str | None = None) -> str:
        """Return this function's signature as a stub, or as the constructor of class `name`."""
        assert isinstance(self.node, ast.FunctionDef)
        assert self.node.returns is not None
        args, parts = self.node.args, list(self.parameters.values())
        if args.kwonlyargs and not args.vararg:
            parts.insert(list(self.parameters).index(args.kwonlyargs[0].arg), "*")
        returns = self._text(self.node.returns)
        if "contextmanager" in map(self._text, self.node.decorator_list):
            returns = returns.replace("Iterator", "ContextManager")
        if name:
            init = format_call("def __init__", ["self", *parts], " -> None: ...")
            return f"class {name}:\n{textwrap.indent(init, '    ')}"
        return format_call(f"def {self.node.name}", parts, f" -> {returns}: ...")

    def _text(self, node: ast.expr | ast.arg) -> str:
        """Return a node's source on one line; `ast.get_source_segment` is slow before 3.12."""
        lines = self.source.encode().splitlines(keepends=True)[node.lineno - 1 : node.end_lineno]
        lines[-1] = lines[-1][: node.end_col_offset]
        return " ".join(b"".join(lines)[node.col_offset :].decode().split())


def format_call(name: str, parts: list[str], end: str = "") -> str:
    """Return `name(parts)` on one line if it fits, else with one part on each line."""
    line = f"{name}({', '.join(parts)}){end}"
    if len(line) <= 100:
        return line
    return "\n".join([f"{name}(", *(f"    {part}," for part in parts), f"){end}"])


def _definitions(body: list[ast.stmt], source: str) -> dict[str, Definition]:
    nodes = (node for node in body if isinstance(node, ast.FunctionDef | ast.ClassDef))
    return {node.name: Definition(node, source) for node in nodes}
