"""hpctrain's exchanges and rules in a script that keeps its `DistributedDataParallel` wrapper.

checks.py       refuses unsupported combinations, and warns of methods without an effect
comm_hook.py    DDP's communication hook, which hands its buckets to an exchange
flat_model.py   the flat vectors, whose gradients come from those buckets
lone_rank.py    skips the buckets if each rank is a replica
setup.py        puts exchange, replicas and rules together
"""
