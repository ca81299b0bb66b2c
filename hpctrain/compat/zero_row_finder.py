"""How top-k with Adam found lookup tables in 0.9.0, which its runs keep at every resume."""

from __future__ import annotations

import numpy as np

from hpctrain.exchange.topk.lookup_tables import ROWS, LookupTableFinder, find_untouched_share
from hpctrain.transport.communicator import Communicator


class ZeroRowFinder(LookupTableFinder):
    """Knows a lookup table only by rows whose gradient is zero."""

    finds_rare_inputs = False

    def _list_candidates(self) -> list[tuple[int, int]]:
        return [(position, kind) for position, kind in self._norms if kind == ROWS]

    def _measure_shares(self, comm: Communicator, norms: list[np.ndarray]) -> np.ndarray:
        return np.array([find_untouched_share(norms_L, norms_L) for norms_L in norms])
