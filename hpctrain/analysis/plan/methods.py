"""The methods that `hpctrain plan` compares, and their costs per parameter as formulas.

With M nodes, a node sends these bytes per parameter in one exchange:

    ring all-reduce      2 (M - 1) / M * bytes per value    Thakur, Rabenseifner, Gropp 2005
    4 bits, top-k        the same, as an all-to-all and an all-gather
    top-k rounds         (M - 1) * density * 4              an all-gather
    Leader SGD           (M - 1) / M * 4                    a broadcast

NCCL's ring passes through all GPUs, so there M is the number of ranks. The other figures are from
docs/benchmarks: the GPU times from overhead.md, and the steps and CPU times from slow-networks.md
at commit 508f9c27. Top-k's CPU times are those of benchmarks/results/real_model_step.json, and the
memory is that of docs/guides/gpus.md.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from hpctrain.exchange.topk.node_defaults import MAX_RANK, choose_dense_steps, choose_density

OPTIMIZERS = ("adamw", "sgd", "muon")
_FLOAT32_BYTES = 4
_SPARSE_ENTRY_BYTES = 4
"""The bytes of an entry that top-k sends. A method's `wire_bytes` are this times its density."""
_COMPACT_ENTRY_BYTES = 1.5
"""The same in the formats that top-k chooses for Adam."""
_FACTOR_BYTES = 0.03
_FACTOR_CPU_NS = 1.8
"""What the low-rank part adds for each parameter, in matrices about a thousand elements wide."""
_ENTRY_CPU_NS = 60.0
"""What such an entry adds to top-k's time."""
_INT4_BYTES = 0.51
"""The bytes of a 4-bit value, with its share of a block's scale."""
_ANY_OPTIMIZER = (*OPTIMIZERS, "other")
_SAME_STEPS = dict.fromkeys(_ANY_OPTIMIZER, 1.0)
_EXCHANGE_WITHIN_NODES = 'exchange={scope="node"}'

LAUNCH_S = 20e-6
"""The host's time for one launch of a kernel, a copy or a collective, as measured with an H200."""
_GPU_BYTES_PER_NS = 1500.0
# What `benchmarks.gpu.counts` counts in a step. Top-k's figures are those of Adam's defaults.
_TOPK_LAUNCHES = 335
_TOPK_BYTES_WITH_ONE_GPU = 49.0
_TOPK_BYTES_WITH_FOUR_GPUS = 37.0
_TOPK_NODE_BYTES = (_TOPK_BYTES_WITH_ONE_GPU - _TOPK_BYTES_WITH_FOUR_GPUS) / (1 - 1 / 4)
"""The part of that traffic which the GPUs of a node divide among them."""
_SHARDED_TOPK_MEMORY = 9.6
"""Two residuals and temporaries, per element of a shard. No matrix of such a model is dominant."""
_INT4_LAUNCHES = 487
_INT4_GPU_BYTES = 35.0


@dataclass(frozen=True)
class Method:
    """A way to communicate between nodes. Bytes and nanoseconds are per parameter."""

    name: str
    settings: tuple[str, ...]
    """The overrides that select the method in a configuration."""
    argument: str
    """The argument that selects the method in a call of `track`."""
    pattern: Literal["ring", "slices", "gather", "broadcast"]
    wire_bytes: float
    steps: Mapping[str, float] = field(default_factory=dict)
    """The steps needed to reach dense training's loss, as a multiple of dense training's steps, by
    optimizer.
    """
    cpu_ns: float = 0.0
    """One core's time to prepare and apply an exchange, which the ranks of a node share."""
    gpu_ns: float = 0.0
    """Each GPU's time to prepare and apply an exchange, from its memory traffic at 1.5 TB/s."""
    node_gpu_ns: float = 0.0
    """Further such time, which the GPUs of a node divide among them."""
    gpu_launches: int = 0
    """The launches of a whole exchange, each of which takes `LAUNCH_S`."""
    node_memory: float = 0.0
    """The memory needed beyond that of dense training. The ranks of a node divide it among them."""
    rank_memory: float = 0.0
    """Each rank's further memory, such as an exchange's flat gradient beside DDP's buckets."""
    uses_groups: bool = False
    """True if the method can sum inside groups of nodes first (multi-leader groups)."""
    max_nodes: Mapping[str, int] = field(default_factory=dict)
    """The largest node count for which `steps` is valid, for each optimizer with such a limit."""
    group_memory: float = 0.0
    """The memory for the error-feedback residual of the exchange between groups, and for its
    rollback copy. The nodes of a group divide it among them.
    """
    configured_cpu_ns: float | None = None
    """Replaces `cpu_ns` in `hpctrain train`, if the method costs less there than in a script."""

    @property
    def has_rounds(self) -> bool:
        """True if the method synchronizes replicas periodically instead of exchanging gradients."""
        return self.argument.startswith("sync=")

    def for_job(self, optimizer: str, nodes: int, steps: float) -> Method:
        """Return the method with the costs of the settings that it chooses for a job."""
        if self.name != "topk" or optimizer != "adamw" or nodes == 1:
            return self
        density = choose_density(nodes, MAX_RANK)
        dense_share = choose_dense_steps(steps) / steps
        sparse_bytes = (1 - dense_share) * (density * _COMPACT_ENTRY_BYTES + _FACTOR_BYTES)
        added_cpu_ns = density * _ENTRY_CPU_NS + _FACTOR_CPU_NS
        assert self.configured_cpu_ns is not None
        return replace(
            self,
            wire_bytes=sparse_bytes + dense_share * _INT4_BYTES,
            cpu_ns=self.cpu_ns + added_cpu_ns,
            configured_cpu_ns=self.configured_cpu_ns + added_cpu_ns,
            rank_memory=self.rank_memory + 1.0,  # the low-rank part's mask of received elements
        )

    def for_sharded_model(self, nodes: int, *, has_groups: bool) -> Method:
        """Return the method with its costs for a model that FSDP2 shards within each node."""
        if nodes == 1:
            return self
        if self.has_rounds:  # each synchronization copies the shard
            return replace(self, node_memory=self.node_memory + _FLOAT32_BYTES)
        # Each GPU exchanges only its shard, and the exchange's vector replaces FSDP2's gradients.
        method = replace(
            self, gpu_ns=0.0, node_gpu_ns=self.gpu_ns + self.node_gpu_ns, rank_memory=0
        )
        if self.name != "topk":
            return method
        if has_groups:
            return replace(method, node_memory=_SHARDED_TOPK_MEMORY)
        # Without leaders, a node keeps the sums of only the slice that it owns.
        memory = _SHARDED_TOPK_MEMORY + self.group_memory / nodes
        return replace(method, node_memory=memory, group_memory=0.0)

    def node_bytes(self, nodes: int, ring_members: int) -> float:
        """Return the bytes that a node sends in one exchange, as a mean over the nodes."""
        if self.pattern == "gather":
            return (nodes - 1) * self.wire_bytes
        members = ring_members if self.pattern == "ring" else nodes
        passes = 1 if self.pattern == "broadcast" else 2
        return passes * (members - 1) / members * self.wire_bytes

    def uplink_bytes(self, nodes: int, ring_members: int, group_nodes: int) -> float:
        """Return the bytes that leave a group of consecutive nodes in one exchange."""
        sent = self.node_bytes(nodes, ring_members)
        if self.pattern in ("ring", "broadcast"):
            return sent
        if self.uses_groups:
            groups = math.ceil(nodes / group_nodes)
            return self.node_bytes(groups, groups)
        # Each node sends equally to all others, and only those outside its group count.
        return group_nodes * sent * (nodes - group_nodes) / (nodes - 1)


METHODS = (
    Method(
        "dense",
        ("exchange={}", "sync=[]"),
        argument="",
        pattern="ring",
        wire_bytes=4.0,
        steps=_SAME_STEPS,
        cpu_ns=0.9,
    ),
    Method(
        "bfloat16",
        ('exchange={wire_dtype="bfloat16"}', "sync=[]"),
        'exchange=Dense(wire_dtype="bfloat16")',
        pattern="ring",
        wire_bytes=2.0,
        steps=_SAME_STEPS,
        cpu_ns=2.5,
        gpu_ns=0.01,
        node_memory=2.0,
        rank_memory=4.0,
    ),
    Method(
        "int4",
        ('exchange={wire_dtype="int4"}', "sync=[]"),
        'exchange=Dense(wire_dtype="int4")',
        pattern="slices",
        wire_bytes=_INT4_BYTES,
        steps=dict.fromkeys(_ANY_OPTIMIZER, 1.02),
        cpu_ns=6.3,  # from a profile of distilgpt2 under DDP
        gpu_ns=_INT4_GPU_BYTES / _GPU_BYTES_PER_NS,
        gpu_launches=_INT4_LAUNCHES,
        node_memory=8.0,
        rank_memory=4.0,
        uses_groups=True,
    ),
    Method(
        "topk",
        ('exchange={kind="topk"}', "sync=[]"),
        "exchange=Topk()",
        pattern="slices",
        wire_bytes=0.01 * _SPARSE_ENTRY_BYTES,
        steps={"sgd": 1.0, "adamw": 1.0},
        cpu_ns=5.7,
        configured_cpu_ns=2.0,  # the sum stays sparse, and DDP makes no copy
        gpu_ns=(_TOPK_BYTES_WITH_ONE_GPU - _TOPK_NODE_BYTES) / _GPU_BYTES_PER_NS,
        node_gpu_ns=_TOPK_NODE_BYTES / _GPU_BYTES_PER_NS,
        gpu_launches=_TOPK_LAUNCHES,
        node_memory=14.0,  # two residuals, and 6 to select in a matrix of half the parameters
        group_memory=8.0,
        rank_memory=6.0,  # the flat gradient, and 2 for that matrix's squares in the rule for Adam
        uses_groups=True,
        # A GPT stayed close to the loss of dense training on 48 nodes, the most that were tried.
        max_nodes={"adamw": 48},
    ),
    Method(
        "ortholoco",
        (_EXCHANGE_WITHIN_NODES, 'sync=[{kind="ortholoco"}]'),
        "sync=[OrthoLoCo()]",
        pattern="slices",
        wire_bytes=_INT4_BYTES,
        steps={"adamw": 1.0},
        cpu_ns=8.0,
        gpu_ns=0.07,
        node_memory=10.0,
        uses_groups=True,
        # OrthoLoCo matched the loss of dense training on 24 nodes, and fell behind on 32.
        max_nodes=dict.fromkeys(_ANY_OPTIMIZER, 24),
    ),
    Method(
        "sparseloco",
        (_EXCHANGE_WITHIN_NODES, 'sync=[{kind="sparseloco"}]'),
        "sync=[SparseLoCo()]",
        pattern="gather",
        wire_bytes=_SPARSE_ENTRY_BYTES / 64,
        cpu_ns=4.0,
        gpu_ns=0.05,
        node_memory=12.0,
        max_nodes=dict.fromkeys(_ANY_OPTIMIZER, 8),
    ),
    Method(
        "qsparse",
        (_EXCHANGE_WITHIN_NODES, 'sync=[{kind="qsparse", every=8, density=0.03}]'),
        "sync=[Qsparse(every=8, density=0.03)]",
        pattern="gather",
        wire_bytes=0.03 * _SPARSE_ENTRY_BYTES,
        steps={"sgd": 1.09},
        cpu_ns=4.0,
        gpu_ns=0.05,
        node_memory=12.0,
        max_nodes=dict.fromkeys(_ANY_OPTIMIZER, 4),
    ),
    Method(
        "leader",
        (_EXCHANGE_WITHIN_NODES, 'sync=[{kind="leader", every=32, pull=0.5}]'),
        "sync=[Leader(every=32, pull=0.5)]",
        pattern="broadcast",
        wire_bytes=4.0,
        steps={"sgd": 1.34},
        cpu_ns=2.0,
        gpu_ns=0.01,
        node_memory=4.0,
        max_nodes=dict.fromkeys(_ANY_OPTIMIZER, 4),
    ),
)
"""The methods, ordered from the one that changes training least to the one that changes it most."""
ADVISED_METHODS = ("dense", "bfloat16", "int4", "ortholoco", "topk")
"""The methods of docs/methods/choosing.md. Of two that are equally fast, the earlier one is chosen.

OrthoLoCo precedes top-k, because it ended at lower losses in pretraining with AdamW.
"""
