"""Parameter synchronization: local SGD and other methods that let replicas drift apart.

A replica is a set of ranks with identical parameters. Each `[[sync]]` section configures one rule,
which synchronizes a group of replicas every few steps (a synchronization round) or asynchronously.

The methods, one file per `kind`:

    average.py             local SGD (periodic averaging); SlowMo and DiLoCo with outer_optimizer.py
    orthogonal.py          4-bit rounds with an orthogonalized outer step; matrix_owners.py brings
                           each matrix to the rank that owner_assignment.py chooses

Leader SGD and the other methods are in `research/sync/`.

Shared by all methods:

    config.py                     the `[[sync]]` configuration sections
    rule.py                       the `Rule` interface and base classes; start here to add a method
    rule_chain.py                 runs all configured rules at each training step
    rule_order.py                 checks that several rules can be nested
    sync_schedule.py              decides when a synchronization round is due
    replica_layout.py             assigns ranks to replicas, and replicas to groups
    replica_group.py              collectives between the replicas of a group
    hierarchical_allreduce.py     sums the replicas of a node in shared memory
    parameter_payload.py          presents parameters, buffers and momentum as one vector
    payload_shard.py              gives a rule this rank's shard of it, or all of it on the host
    replica_average_for_eval.py   swaps in the averaged weights for evaluation
"""

from __future__ import annotations

from hpctrain.sync.config import (
    Average,
    DiLoCo,
    Downpour,
    Elastic,
    FedAware,
    Gossip,
    Leader,
    OrthoLoCo,
    Qsparse,
    RuleTable,
    SparseLoCo,
    SyncConfig,
)
from hpctrain.sync.outer_optimizer import Nesterov, Orthogonal, SlowMo

__all__ = [
    "Average",
    "DiLoCo",
    "Downpour",
    "Elastic",
    "FedAware",
    "Gossip",
    "Leader",
    "Nesterov",
    "OrthoLoCo",
    "Orthogonal",
    "Qsparse",
    "RuleTable",
    "SlowMo",
    "SparseLoCo",
    "SyncConfig",
]
