"""Format this machine as a row of the tested platforms in docs/reference/support-matrix.md."""

from __future__ import annotations

import time

import hpctrain

INVITATION = (
    "Not on docs/reference/support-matrix.md yet? Send this row, with what you saw, as an issue:"
)


def format_markdown_table_row(machine: str, gpus: str, launcher: str, ranks: str) -> str:
    """Return a Markdown table row that describes a tested platform, with today's date.

    Args:
        machine: The machine's name if it has a public one, or else its CPU model.
        gpus: Number and model of the GPUs; "" for none.
        launcher: The launcher and the MPI library.
        ranks: The numbers of ranks and nodes.
    """
    cells = (machine, gpus or "none", launcher, ranks, hpctrain.__version__)
    return f"| {' | '.join(cells)} | {time.strftime('%Y-%m-%d')} |"
