"""Collects the inputs of a forecast. Each input keeps the first value that is offered for it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any


@dataclass
class Inputs:
    """The known fields of a `Workload`, each with its origin, such as "given" or "assumed"."""

    values: dict[str, Any] = field(default_factory=dict)
    origins: dict[str, str] = field(default_factory=dict)

    def offer(self, origin: str, **values: Any) -> None:
        """Take the values that are not None and not known yet."""
        for name, value in values.items():
            if value is not None and name not in self.values:
                self.values[name] = value
                self.origins[name] = origin
