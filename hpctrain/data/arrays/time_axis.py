"""Time coordinates: converts their units, formats them, and advances them by time steps."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from hpctrain.data.arrays.stored_array import import_reader
from hpctrain.errors import BackendError

_UNDECODABLE = (ValueError, OverflowError, TypeError)
_DATE_PARTS = ("year", "month", "day", "hour", "minute", "second", "microsecond")
_STEP_TOLERANCE = 0.2
"""The fraction by which time steps may differ, as months of 28 and 31 days do."""


class Times(NamedTuple):
    """The float64 values (N,) of a time coordinate, in units such as "days since 2000-01-01"."""

    values: np.ndarray
    units: str = ""
    calendar: str = "standard"

    @property
    def has_dates(self) -> bool:
        """False for a plain number, such as the time since the start of a simulation."""
        return " since " in self.units

    def convert(self, units: str) -> np.ndarray:
        """Return the values in other units, or NaN if they cannot be converted."""
        if units == self.units:
            return self.values
        if self.has_dates and " since " in units:
            with suppress(*_UNDECODABLE):
                origin, unit_s = _parse_units(self.units, self.calendar)
                new_origin, new_unit_s = _parse_units(units, self.calendar)
                offset_s: float = (origin - new_origin).total_seconds()
                return (self.values * unit_s + offset_s) / new_unit_s
        return np.full(len(self.values), np.nan)

    def convert_like(self, other: Times) -> np.ndarray:
        """Return the values in another coordinate's units and calendar, or NaN."""
        if self.calendar == other.calendar or not (self.has_dates and other.has_dates):
            return self.convert(other.units)
        with suppress(*_UNDECODABLE):
            origin, unit_s = _parse_units(other.units, other.calendar)
            dates = [
                origin.replace(**{part: getattr(date, part) for part in _DATE_PARTS})
                for date in self.to_dates()
            ]
            return np.array([(date - origin).total_seconds() / unit_s for date in dates])
        return np.full(len(self.values), np.nan)

    def decode_digits(self) -> Times:
        """Turn dates that are written as numbers, like 20011231, into days. Other times stay."""
        has_eight_digits = ((self.values > 1e7) & (self.values < 3e7)).all()
        if has_eight_digits and re.search("^$|yyyymmdd|%y%m%d", self.units.lower()):
            texts = [
                f"{n // 10000}-{n // 100 % 100:02}-{n % 100:02}" for n in map(int, self.values)
            ]
            with suppress(ValueError):
                days = np.array(texts, "datetime64[D]").astype(float) + self.values % 1
                return Times(days, "days since 1970-01-01", "proleptic_gregorian")
        return self

    def may_be_digits_of_dates(self) -> bool:
        """Return True if the numbers begin with a year, like 200112 or 2001123118.

        They jump at the end of a day or a year, but could also be counters, so they stay numbers.
        """
        if self.values.min() < 1e5 or not re.search("^$|yyyy|%y", self.units.lower()):
            return False
        years = self.values / 10 ** (np.floor(np.log10(self.values)) - 3)
        return bool(((years >= 1800) & (years < 2400)).all())

    def in_seconds(self) -> Times:
        """Return dates as seconds, rounded so that sums of fractional days become exact."""
        units = re.sub(r"^\w+", "seconds", self.units)
        return self._replace(values=self.convert(units).round(3), units=units)

    def to_dates(self) -> Any:
        """Return an array of cftime's dates."""
        seconds, units, calendar = self.in_seconds()
        if not np.isfinite(seconds).all():
            raise ValueError(f'the times in "{self.units}" are not dates')
        return _import_cftime(units).num2date(seconds, units, calendar)

    def format(self, row: int) -> str:
        """Return one time as a date, or else as a number with its units."""
        with suppress(BackendError, *_UNDECODABLE):
            (date,) = self._replace(values=self.values[[row]]).to_dates()
            return str(date).removesuffix(" 00:00:00")
        return f"{self.values[row]:.10g} {self.units}".strip()

    def format_duration(self, duration: float) -> str:
        """Return a difference of two values as a text such as "6 hours"."""
        return f"{duration:.6g} {self.units.partition(' since ')[0]}".strip()


@dataclass(frozen=True)
class TimeStep:
    """The usual time from one row of a series to the next."""

    length: float
    units: str
    calendar: str
    is_regular: bool
    examples: tuple[float, ...]
    """The first times of the series, which show whether it counts calendar months."""
    target_shift: float = 0
    """The time by which a row of the targets is later than that row of the inputs."""

    def length_in(self, units: str) -> float:
        """Return the length in the units of another time coordinate, or NaN if it is unknown."""
        start, end = Times(np.array([0, self.length]), self.units, self.calendar).convert(units)
        return float(end - start)

    def advance(self, times: Times, steps: np.ndarray) -> np.ndarray:
        """Return each time (N,) plus its number of `steps` (N,), by the calendar for months."""
        later: np.ndarray = times.values + steps * self.length_in(times.units)
        months = self._count_months()
        return self._move(times, months * steps) if months and np.isfinite(later).all() else later

    def shift_to_targets(self, times: Times) -> Times:
        """Return the times of the targets that lie in the same rows as inputs of these times."""
        later = times.values + self.target_shift * self.length_in(times.units) / self.length
        if self._count_months() and np.isfinite(later).all():
            days = self.target_shift * _parse_units(self.units, self.calendar)[1] / 86400
            months = days / (30 if self.calendar == "360_day" else 365.25 / 12)
            if round(months) and abs(months - round(months)) < _STEP_TOLERANCE:
                later = self._move(times, np.full(len(later), round(months)))
        times = times._replace(values=later)
        return times.in_seconds() if times.has_dates and (later % 1).any() else times

    def _move(self, times: Times, months: np.ndarray) -> np.ndarray:
        origin, unit_s = _parse_units(times.units, times.calendar)
        moved: np.ndarray = times.values.copy()
        rows = np.flatnonzero(months)
        for row, date in zip(rows, times._replace(values=moved[rows]).to_dates(), strict=True):
            moved[row] = (
                self._add_months(date, int(months[row])) - origin
            ).total_seconds() / unit_s
        return moved

    def _example_dates(self) -> Any:
        return Times(np.array(self.examples), self.units, self.calendar).to_dates()

    def _count_months(self) -> int:
        """Return the number of calendar months in a step, or 0 if it is a fixed duration."""
        try:
            dates = self._example_dates()
        except _UNDECODABLE:
            return 0
        days = [date.day for date in dates]
        if max(days) - min(days) > 3:  # the last day of a month varies from 28 to 31
            return 0
        return max(0, int(np.diff([12 * date.year + date.month for date in dates]).min()))

    def _add_months(self, date: Any, count: int) -> Any:
        """Return the same place in a later month: its middle, its last day, or the same day."""
        year, month = divmod(12 * date.year + date.month - 1 + count, 12)
        first = date.replace(year=year, month=month + 1, day=1)
        examples = [date, *self._example_dates()]
        if all(example == _middle_of_month(example) for example in examples):
            return _middle_of_month(first)
        if all(example.day == example.daysinmonth for example in examples):
            return first.replace(day=first.daysinmonth)
        return first.replace(day=min(date.day, first.daysinmonth))


def is_one_step(duration: Any, step: Any) -> Any:
    """Return whether durations equal a time step, within the variation of months. NaN does not."""
    return abs(duration - step) < _STEP_TOLERANCE * step


def _middle_of_month(date: Any) -> Any:
    days, halves = divmod(date.daysinmonth, 2)
    return date.replace(day=1 + days, hour=12 * halves, minute=0, second=0, microsecond=0)


@lru_cache(maxsize=16)
def _parse_units(units: str, calendar: str) -> tuple[Any, float]:
    """Return the date from which a coordinate counts, and the length of its unit in seconds."""
    if units.startswith("nanoseconds"):  # xarray writes these, but cftime does not know them
        return _parse_units(units.removeprefix("nano"), calendar)[0], 1e-9
    origin, later = _import_cftime(units).num2date([0, 1], units, calendar)
    return origin, (later - origin).total_seconds()


def _import_cftime(units: str) -> Any:
    return import_reader("cftime", f'a time coordinate in "{units}"')
