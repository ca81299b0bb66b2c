"""What people type instead of TOML, and the line that they meant."""

from __future__ import annotations

import re
import sys

from hpctrain.config.limits import shortened

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

_NO_BREAK = "\u00a0"
_SLIPS = [
    ("quotes are straight", "[“”„‟«»]", '"'),
    ("quotes are straight", "[‘’‚‛]", "'"),  # noqa: RUF001 - these are what it is about
    ("the bracket is open", r"^(\[\w+)$", r"\1]"),
    ("a table is named in brackets", r"^(\w+):$", r"[\1]"),
    ("a table's name stands alone on its line", r"^(\[\w+\]) *(?=\w)", r"\1\n"),
    ("it is one =", r"(?<=[\w ])[:=]=", "="),
    ("keys and values are joined by =", r"^([\w.]+) *: *(?=\S)", r"\1 = "),
    ("keys and values are joined by =", r"^([\w.]+) +(?=[^\s=])", r"\1 = "),
    ("remarks begin with #", r"\s//\s", " # "),
    ("no sign ends a line", r"[,;]$", ""),
    ("true and false are small letters", r"= *(?:True|TRUE|yes|Yes|on|On)$", "= true"),
    ("true and false are small letters", r"= *(?:False|FALSE|no|No|off|Off)$", "= false"),
    ("numbers have no comma between thousands", r"(?<=[1-9]),(?=\d\d\d$)", ""),
    ("numbers have no comma between thousands", r"(?<=[1-9]\d),(?=\d\d\d$)", ""),
    ("numbers have a decimal point, and lists stand in brackets", r"(?<=\d),(?=\d+$)", "."),
    ("a digit stands on both sides of the point", r"(?<=[ =])\.(?=\d)", "0."),
    ("a digit stands on both sides of the point", r"(?<=\d)\.(?=$|e)", ".0"),
    ("lists stand in brackets", r"= *(\d[\d., ]*)$", r"= [\1]"),
    ("the last quote is missing", r'^([^"]*"[^"]*)$', r'\1"'),
    ("text with \\ stands in single quotes", r'"([^"\']*\\[^"\']*)"', r"'\1'"),
    ("text stands in quotes", r"= *([\w~$/.][\w~$/.:@-]*)$", r'= "\1"'),
]
"""What is right, what people type, and what to put there; tried in this order, one on another."""
_LONGEST = 200


def meant(text: str, error: str) -> str:
    """Where a text is no TOML, and what to write there. Local, pure.

    Args:
        text: What was parsed.
        error: What the parser said.
    """
    lines = text.splitlines()
    found = re.search(r"\(at line (\d+)", error)
    number = int(found[1]) if found and len(found[1]) < 9 else len(lines)
    line = lines[number - 1].strip() if 0 < number <= len(lines) else ""
    shown = shortened(line)
    if (blank := _blank_that_is_none(lines)) or not line:
        return f": not valid TOML: {error}{blank}"
    start = f", line {number}: "
    if len(line) > _LONGEST:
        return f": not valid TOML: {shortened(error)}: {shown}"
    if "twice" in error or "overwrite" in error:
        heads = [one.partition("=")[0].strip() for one in lines[:number]]
        first = heads.index(heads[-1]) + 1 if line[0] == "[" else _last(heads)
        return f"{start}{heads[-1]} stands there twice, first on line {first}: keep one"
    if re.search(r"= *(?:None|none|null|nil)$", line):
        return f"{start}{shown}: there is no such value; leave the key out"
    if repair := _repaired(line):
        what, better = repair
        better = better.replace("\n", "\n           ")
        return f"{start}{what}\n    now:   {line}\n    write: {better}"
    if re.search(r"= *[\d.][\d.e ]*[-+*/]", line):
        return f"{start}{shown}: TOML does not compute; write the result"
    return f": not valid TOML: {error}: {shown}"


def _last(heads: list[str]) -> int:
    """The line, from 1, before the last one that begins like it; that one where there is none."""
    return next((n for n in range(len(heads) - 1, 0, -1) if heads[n - 1] == heads[-1]), len(heads))


def _repaired(line: str) -> tuple[str, str] | None:
    """What is right, and the line so; None where it cannot be told."""
    told: list[str] = []
    code, mark, remark = line.partition(" #")
    code = code.rstrip()
    for what, typed, right in _SLIPS:
        better = re.sub(typed, right, code)
        if better == code:
            continue
        code, told = better, [*told, *({what} - {*told})]
        try:
            tomllib.loads(code)
        except ValueError:
            continue
        return "; ".join(told), f"{code}{mark}{remark}"
    return None


def _blank_that_is_none(lines: list[str]) -> str:
    """What cannot be seen in an editor."""
    for number, line in enumerate(lines, start=1):
        key = line.partition("#")[0]
        if _NO_BREAK in key and '"' not in key.partition(_NO_BREAK)[0]:
            return f". Line {number} has a no-break space, as web pages do: type that blank again"
    return ""
