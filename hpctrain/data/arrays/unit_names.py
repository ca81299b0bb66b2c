"""Tells whether two `units` attributes mean the same, such as "m/s" and "m s-1"."""

from __future__ import annotations

import math
import re
from collections import Counter

_DEGREES = "(°|deg(rees?)?)?[ _]?"
_TEMPERATURES = {
    "K": f"{_DEGREES}(k|kelvins?)",
    "degC": f"{_DEGREES}(c|celsius)",
    "degF": f"{_DEGREES}(f|fahrenheit)",
}
# Mass counts as a volume of water, because rain in "kg m-2" and in "mm" has the same numbers.
_SYMBOLS: dict[str, tuple[float, dict[str, int]]] = {
    "1|fraction": (1, {}),
    "%|percent": (0.01, {}),
    "ppmv?": (1e-6, {}),
    "ppbv?": (1e-9, {}),
    "K": (1, {"K": 1}),
    "m|gpm|met(er|re)s?": (1, {"m": 1}),
    "km|kilomet(er|re)s?": (1e3, {"m": 1}),
    "cm|centimet(er|re)s?": (1e-2, {"m": 1}),
    "mm|millimet(er|re)s?": (1e-3, {"m": 1}),
    "ft|feet": (0.3048, {"m": 1}),
    "in|inch(es)?": (0.0254, {"m": 1}),
    "s|sec|seconds?": (1, {"s": 1}),
    "min|minutes?": (60, {"s": 1}),
    "h|hr|hours?": (3600, {"s": 1}),
    "d|days?": (86400, {"s": 1}),
    "kts?|knots?": (1852 / 3600, {"m": 1, "s": -1}),
    "kg": (1e-3, {"m": 3}),
    "g": (1e-6, {"m": 3}),
    "mg": (1e-9, {"m": 3}),
    "[uµ]g": (1e-12, {"m": 3}),
    "Pa|[Pp]ascals?": (1e-3, {"m": 2, "s": -2}),
    "hPa|mb|mbar|millibars?": (0.1, {"m": 2, "s": -2}),
    "kPa": (1, {"m": 2, "s": -2}),
    "bar": (100, {"m": 2, "s": -2}),
    "N": (1e-3, {"m": 4, "s": -2}),
    "J": (1e-3, {"m": 5, "s": -2}),
    "W": (1e-3, {"m": 5, "s": -3}),
}
"""The size of each known unit, and its powers of the base units."""
_FACTOR = re.compile(r"(/?)(1|\D+?)(-?\d)?")


def are_same_unit(first: str, second: str) -> bool | None:
    """Return whether two units are equal, or None if the spelling of one is unknown."""
    if first == second:
        return True
    one = _parse(first)
    other = _parse(second)
    if one is None or other is None:
        return None
    return math.isclose(one[0], other[0]) and one[1] == other[1]


def _parse(text: str) -> tuple[float, Counter[str]] | None:
    """Return a unit's size and its powers of the base units, or None if it is unknown."""
    for scale, pattern in _TEMPERATURES.items():
        if re.fullmatch(pattern, text.lower()):
            return 1, Counter([scale])
    text = re.sub(r"\*\*|\^", "", text)
    text = re.sub("/ ?| per ", " /", text)
    size = 1.0
    powers: Counter[str] = Counter()
    for word in re.split(r"[\s.*]+", text.strip()):
        factor = _FACTOR.fullmatch(word)
        known = [
            unit for name, unit in _SYMBOLS.items() if factor and re.fullmatch(name, factor[2])
        ]
        if not factor or not known:
            return None
        exponent = int(factor[3] or 1) * (-1 if factor[1] else 1)
        symbol_size, symbol_powers = known[0]
        size *= symbol_size**exponent
        powers.update({base: power * exponent for base, power in symbol_powers.items()})
    return size, powers
