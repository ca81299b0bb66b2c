"""Gradient exchange between the replicas of a model that FSDP2 (`fully_shard`) has sharded.

    replica 0   rank 0: shard 0   rank 1: shard 1    within a replica: torch all-gathers parameters
    replica 1   rank 2: shard 0   rank 3: shard 1    and reduce-scatters gradients
                        |                 |
        between replicas, shard by shard: hpctrain's gradient exchange

A replica is usually a node. Each shard has an exchange of its own, so a replica sends the whole
gradient once. `track` and `attach` each have a reducer, and both keep the gradients in the vector
of `params/fsdp_shards.py`.
"""
