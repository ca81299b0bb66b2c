"""Read and parse TOML files, with suggested corrections for common syntax errors."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpctrain.config import size_limits
from hpctrain.config.size_limits import TOO_DEEP, check_toml_key_depth, truncate_for_message
from hpctrain.errors import ConfigError
from hpctrain.runs.size_limited_read import OversizedOrSpecialFileError, read_with_size_limit

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

_NO_BREAK_SPACE = "\u00a0"
_SYNTAX_FIXES = [
    ("quotes are straight", "[“”„‟«»]", '"'),
    ("quotes are straight", "[‘’‚‛]", "'"),  # noqa: RUF001 - these are what it is about
    ("the closing bracket is missing", r"^(\[\w+)$", r"\1]"),
    ("a table is named in brackets", r"^(\w+):$", r"[\1]"),
    ("a table's name stands alone on its line", r"^(\[\w+\]) *(?=\w)", r"\1\n"),
    ("a key is followed by a single =", r"(?<=[\w ])[:=]=", "="),
    ("keys and values are joined by =", r"^([\w.]+) *: *(?=\S)", r"\1 = "),
    ("keys and values are joined by =", r"^([\w.]+) +(?=[^\s=])", r"\1 = "),
    ("comments begin with #", r"\s//\s", " # "),
    ("a line does not end in a comma or semicolon", r"[,;]$", ""),
    ("true and false are lowercase", r"= *(?:True|TRUE|yes|Yes|on|On)$", "= true"),
    ("true and false are lowercase", r"= *(?:False|FALSE|no|No|off|Off)$", "= false"),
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
"""Common typos as (rule, pattern, replacement); applied cumulatively in this order."""
_MAX_REPAIRED_LINE_LENGTH = 200
_SEARCH_CHARACTERS = 50_000
"""The number of parsed characters after which `find_key_line` gives up.

The limit is needed because the text is parsed again for each candidate line.
"""


def explain_toml_syntax_error(text: str, error: str) -> str:
    """Return the location of a TOML syntax error and, if possible, the corrected line.

    Args:
        text: The text that failed to parse.
        error: The parser's error message.
    """
    lines = text.splitlines()
    match = re.search(r"\(at line (\d+)", error)
    # An error without a plausible line number is reported for the last line.
    number = int(match[1]) if match and len(match[1]) < 9 else len(lines)
    line = lines[number - 1].strip() if 0 < number <= len(lines) else ""
    shown = truncate_for_message(line)
    space_hint = _no_break_space_hint(lines)
    if space_hint or not line:
        return f": not valid TOML: {error}{space_hint}"
    start = f", line {number}: "
    if len(line) > _MAX_REPAIRED_LINE_LENGTH:
        return f": not valid TOML: {truncate_for_message(error)}: {shown}"
    if "twice" in error or "overwrite" in error:
        heads = [other.partition("=")[0].strip() for other in lines[:number]]
        is_table_heading = line[0] == "["
        first = heads.index(heads[-1]) + 1 if is_table_heading else _find_duplicate_key_line(heads)
        return f"{start}{heads[-1]} is given twice, first on line {first}: keep one"
    if re.search(r"= *(?:None|none|null|nil)$", line):
        return f"{start}{shown}: there is no such value; leave the key out"
    if repair := _suggest_toml_line_fix(line):
        rule, corrected = repair
        corrected = corrected.replace("\n", "\n           ")
        return f"{start}{rule}\n    now:   {line}\n    write: {corrected}"
    if re.search(r"= *[\d.][\d.e ]*[-+*/]", line):
        return f"{start}{shown}: TOML has no arithmetic; write the result"
    return f": not valid TOML: {error}: {shown}"


def _find_duplicate_key_line(heads: list[str]) -> int:
    """Find where a duplicate TOML key was given before, and return that 1-based line number.

    `heads` holds each line's key, and ends with the duplicate. Without a match, the last line's
    number is returned.
    """
    duplicate = heads[-1]
    earlier = [number for number, head in enumerate(heads[:-1], start=1) if head == duplicate]
    return earlier[-1] if earlier else len(heads)


def _suggest_toml_line_fix(line: str) -> tuple[str, str] | None:
    """Try fixes for common typos on an invalid TOML line, to suggest one in an error message.

    Returns the violated syntax rules and the corrected line; None if no fix makes it parse.
    """
    rules: list[str] = []
    code, mark, comment = line.partition(" #")
    code = code.rstrip()
    for rule, pattern, replacement in _SYNTAX_FIXES:
        fixed = re.sub(pattern, replacement, code)
        if fixed == code:
            continue
        code = fixed
        if rule not in rules:
            rules.append(rule)
        try:
            tomllib.loads(code)
        except ValueError:
            continue
        return "; ".join(rules), f"{code}{mark}{comment}"
    return None


def _no_break_space_hint(lines: list[str]) -> str:
    """Return a hint if a key contains a no-break space, which is invisible in an editor."""
    for number, line in enumerate(lines, start=1):
        key = line.partition("#")[0]
        if _NO_BREAK_SPACE in key and '"' not in key.partition(_NO_BREAK_SPACE)[0]:
            return f". Line {number} has a no-break space, as web pages do: type that blank again"
    return ""


def read_config_text(path: Path) -> str:
    """Read a UTF-8 file, without a byte order mark and with Unix line endings.

    Raises:
        FileNotFoundError: The file does not exist.
        ConfigError: It cannot be read, is too large, or has another encoding.
    """
    try:
        text = read_with_size_limit(path, size_limits.MAX_TOML_BYTES, pipe=True).decode("utf-8-sig")
    except FileNotFoundError:
        raise
    except OversizedOrSpecialFileError as error:
        raise ConfigError(str(error)) from None
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: not UTF-8 ({error}); save it in that encoding") from None
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error}") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str, label: str) -> dict[str, Any]:
    """Parse TOML text into a dictionary; `label` names the source in error messages.

    Raises:
        ConfigError: The text is not valid TOML, or exceeds a limit.
    """
    check_toml_key_depth(text, label)
    try:
        tree = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{label}{explain_toml_syntax_error(text, str(error))}") from None
    except RecursionError:
        raise ConfigError(f"{label}: {TOO_DEEP}") from None
    except ValueError:  # Python's own limit on the digits of an integer
        raise ConfigError(f"{label}: {size_limits.TOO_MANY_DIGITS}") from None
    size_limits.check_depth_and_int_size(tree, label)
    return tree


def parse_override_value(raw: str, label: str) -> Any:
    """Parse a `--set` value as a TOML literal, or else return it as a bare string."""
    check_toml_key_depth(raw, label)
    try:
        return tomllib.loads(f"value = {raw}")["value"]
    except RecursionError:
        raise ConfigError(f"{label}: {TOO_DEEP}") from None
    except ValueError:
        return raw


def find_key_line(text: str, key: Sequence[str | int]) -> int:
    """Return the line number of a key in TOML text, or else of its section; 0 if not found.

    Pure.

    Args:
        text: Valid TOML.
        key: The path of names and list indices, from the outermost section on.
    """
    lines = text[:_SEARCH_CHARACTERS].split("\n")
    parsed = 0
    while key:
        word = next((part for part in reversed(key) if isinstance(part, str)), "")
        for number, line in enumerate(lines):
            name, equals, _ = line.partition("=")
            if word not in name or not re.search(rf"(?<!\w){re.escape(word)}(?!\w)", name):
                continue
            # Parse the text up to here. A value may continue on later lines, so 0 replaces it.
            last_line = f"{name}= 0" if equals else name
            start = "\n".join([*lines[:number], last_line])
            parsed += len(start)
            if parsed > _SEARCH_CHARACTERS:
                return 0
            with suppress(ValueError, LookupError, TypeError):
                tree: Any = tomllib.loads(start)
                for part in key:
                    tree = tree[part]
                return number + 1
        # Go on with the enclosing section, unless the key may be in the part that was cut off.
        key = key[:-1] if len(text) <= _SEARCH_CHARACTERS else ()
    return 0


def iter_strings(value: object) -> Iterator[str]:
    """Yield the strings of a TOML value, at any depth."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        yield from iter_strings(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from iter_strings(item)
