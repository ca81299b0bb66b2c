"""Where hpctrain has been seen: this place as a row of docs/seen-on.md."""

from __future__ import annotations

import time

import hpctrain

INVITATION = "Not on docs/seen-on.md yet? Send this row, with what you saw, as an issue:"


def row(machine: str, gpus: str, launcher: str, ranks: str) -> str:
    """Local. As Markdown, with today's date.

    Args:
        machine: Its name, if it has a public one, or its processors.
        gpus: Number and kind; "" for none.
        launcher: With the MPI library.
        ranks: Their number, on how many nodes.
    """
    words = (machine, gpus or "none", launcher, ranks, hpctrain.__version__)
    return f"| {' | '.join(words)} | {time.strftime('%Y-%m-%d')} |"
