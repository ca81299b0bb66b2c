"""How parameters are reconciled now and then: the tables `[[sync]]`, one file per `kind`."""

from __future__ import annotations

from hpctrain.sync.config import (
    Average,
    Downpour,
    Elastic,
    FedAware,
    Gossip,
    Leader,
    Qsparse,
    RuleTable,
    SyncConfig,
)
from hpctrain.sync.outer_optimiser import Nesterov, SlowMo

__all__ = [
    "Average",
    "Downpour",
    "Elastic",
    "FedAware",
    "Gossip",
    "Leader",
    "Nesterov",
    "Qsparse",
    "RuleTable",
    "SlowMo",
    "SyncConfig",
]
