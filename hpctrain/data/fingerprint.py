"""The fingerprint of a run's data, by which a resume notices that they have changed.

It holds summaries of the decoded samples, which prove a change, and hashes of the files. A hash
also changes if the same samples are written anew, but may catch an edit that the summaries miss.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Any

from hpctrain.data import config
from hpctrain.data.file_hashes import hash_data_files
from hpctrain.data.sample_summaries import summarize_data
from hpctrain.data.spec import DataSets
from hpctrain.data.value_summary import Summary
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.shared_errors import run_on_rank_zero

_SUMMARIES = "summaries"


@dataclass(frozen=True)
class Fingerprint:
    """What a checkpoint knows about the data on which it was trained. Any entry may be missing."""

    files: dict[str, Any] = field(default_factory=dict)
    """The hashes of the files, by their key in [data]."""
    summaries: dict[str, Summary] = field(default_factory=dict)
    """The summaries of the samples, by names such as "training inputs"."""

    @classmethod
    def parse(cls, text: str) -> Fingerprint:
        """Read a result of `fingerprint_data`."""
        files = json.loads(text or "{}")
        summaries = files.pop(_SUMMARIES, {})
        return cls(files, {part: Summary(**entry) for part, entry in summaries.items()})

    def find_changed_parts(self, before: Fingerprint) -> list[str]:
        """Return the names of the summaries that prove a change."""
        return [
            part
            for part, summary in self.summaries.items()
            if part in before.summaries and summary.differs_from(before.summaries[part])
        ]


def fingerprint_data(source: config.Source, data: DataSets, comm: Communicator) -> str:
    """Return the fingerprint of the data as JSON, or "" if their settings define them. Collective.

    Rank 0 reads small data whole, and evenly spaced rows of large data.
    """
    if isinstance(source, config.Digits | config.Synthetic):
        return ""

    def summarize() -> dict[str, Any]:
        return {part: asdict(summary) for part, summary in summarize_data(source, data).items()}

    if isinstance(source, config.CustomData):
        # What already differs between two ranks, such as unseeded noise, is no sign of a change.
        summaries = comm.allgather_json(summarize() if comm.rank < 2 else None)
        first, second = summaries[0], summaries[min(1, comm.size - 1)]
        common = {part: entry for part, entry in first.items() if second.get(part) == entry}
        return json.dumps({_SUMMARIES: common})
    return json.dumps(
        run_on_rank_zero(comm, lambda: hash_data_files(source, data) | {_SUMMARIES: summarize()})
    )
