"""Configuration of the [exchange] section: one class per `kind`, whose fields are its keys.

A new exchange adds its class here, to the union `ExchangeConfig` at the end, and to
`builders/exchange.py`. This module must not import torch. Each implementation's module describes
its algorithm.
"""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, get_args

from pydantic import BeforeValidator, Field, model_validator
from pydantic_core import PydanticKnownError

from hpctrain.config_base import KindConfig, Table, TaggedConfigUnion, Train
from hpctrain.exchange.config_constraints import (
    WARMUP_STAGE_RATIO,
    check_dtype_is_float32,
    find_quantization_groups,
)
from hpctrain.optimizer import AdamW, Sgd

if TYPE_CHECKING:
    from collections.abc import Hashable, Sequence

    import torch

    from hpctrain.compress.topk.sparse_codec import SparseEncoding
    from hpctrain.optimizer import OptimizerConfig
    from hpctrain.transport.communicator import Communicator

    _Labels = Sequence[Hashable]


_Scope = Literal["world", "switch", "group", "node", "numa"]
_SIZE_REGEX = r"^size:[1-9]\d{0,8}$"
_SizeScope = Annotated[str, Field(pattern=_SIZE_REGEX)]


def _validate_scope(scope: object) -> object:
    """Validate `exchange.scope`, the setting for which ranks sum their gradients. Local.

    It is a name such as "node", or "size:N". An invalid value gives one error that lists both
    forms.
    """
    if scope in get_args(_Scope) or (isinstance(scope, str) and re.fullmatch(_SIZE_REGEX, scope)):
        return scope
    expected = ", ".join([*get_args(_Scope), "size:N"])
    raise PydanticKnownError("literal_error", {"expected": expected})


class ExchangeSettings(KindConfig):
    """Base class of the configurations that choose how gradients are summed across ranks.

    Each subclass is one `kind` of the [exchange] section. The trainer reads these properties.
    """

    @property
    def exact(self) -> bool:
        """True if every rank gets the exact mean gradient of the current step, as with DDP.

        The gradient is available as soon as the exchange's `finish` returns.

        Any inf or NaN reaches all ranks too, and the exchange's `apply` has nothing to roll back.
        """
        return False

    @property
    def steps_late(self) -> int:
        """Number of steps between computing a gradient and applying it."""
        return 0

    @property
    def sums_inside_groups(self) -> bool:
        """True if the all-reduce first sums inside each of `topology.groups`. Local."""
        return False

    @property
    def is_noop_alone(self) -> bool:
        """True if the exchange need not be called in a replica of one rank. Local."""
        return False

    @property
    def widens_bfloat16(self) -> bool:
        """True if bfloat16 gradients are sent as float32 without the user asking for it. Local."""
        return False

    def for_bfloat16_model(self) -> ExchangeSettings:
        """Return the settings for a model whose gradients are mostly bfloat16. Local."""
        return self

    def nccl_groups(self, comm: Communicator) -> Sequence[Sequence[int]]:
        """Return the subgroups of `comm` that the exchange asks its NCCL reducer for. Local.

        Under `hpctrain.track`, all ranks of the job must create these subgroups before any replica
        is built. Subgroups that are passed to `ExchangeContext.connect` need not be listed.
        """
        return ()

    def horovod_groups(self, replica_of: Sequence[int], node_of: Sequence[int]) -> _Labels:
        """Return one label per rank; ranks with equal labels share a Horovod all-reduce. Local.

        The result is empty unless the configuration selects Horovod explicitly.
        """
        return ()

    def comes_last(self, shape: torch.Size) -> bool:
        """Return True to place parameters of this shape at the end of the flat vector. Local.

        Top-k uses this to keep the small parameters, which it does not compress, together.
        """
        return False

    def caution(self, shapes: Sequence[torch.Size]) -> str:
        """Return a warning if the method has no effect on parameters of these shapes. Local."""
        return ""

    def single_node_warning(self, *, on_cpu: bool, share_gpus: bool) -> str:
        """Return a warning if the method has no effect among the ranks of one node. Local."""
        return ""

    def for_device(self, *, on_cpu: bool) -> ExchangeSettings:
        """Return the settings that take effect with gradients on CPUs, or on GPUs. Local."""
        return self

    def for_loop(self, optimiser: str) -> ExchangeSettings:
        """Return the settings to use in a script whose optimizer has this class name. Local.

        Raises:
            ValueError: they do not suit that optimizer; the message says what is allowed.
        """
        return self

    def count_residuals(
        self, optimizer: OptimizerConfig, n_replicas: int, n_nodes: int, n_ranks: int
    ) -> int:
        """Return the job's number of model-sized residuals, to estimate a checkpoint. Local.

        In `n_nodes`, a node counts once for each replica on it.
        """
        return 0

    def keeps_moments(self, optimizer: OptimizerConfig) -> bool:
        """Return True if each residual has its own copy of the optimizer's moments. Local."""
        return False

    def require_fit(self, train: Train, optimiser: OptimizerConfig) -> None:
        """Check that this gradient communication method suits the training and optimizer settings.

        Those are the [train] and [optimizer] sections of the configuration. Local.

        Raises:
            ValueError: they are not; the message says what is allowed.
        """


class Scoped(ExchangeSettings):
    """Base configuration that adds `scope`: the set of ranks over which gradients are summed.

    All gradient exchanges that communicate derive from it.
    """

    scope: Annotated[_Scope | _SizeScope, BeforeValidator(_validate_scope)] = "world"
    """The ranks over which gradients are summed: "world" (all ranks), "switch", "group" (see
    [topology]), "node", "numa", or "size:N" (N consecutive ranks). With a scope narrower than
    "world", [[sync]] methods synchronize the replicas.
    """


class ExchangeTable(Scoped):
    """Base class for the settings of a method that sums gradients across ranks: [exchange].

    Subclass it to add a custom method, whose collective `build(self, context)` creates an
    `Exchange` from an `ExchangeContext`. Most built-in methods derive from it too.
    """

    gives: ClassVar[Literal["gradient", "update"]] = "gradient"
    """The exchange's result: the summed gradient, or the update, already applied."""


class Dense(ExchangeTable):
    """Configuration of the dense gradient all-reduce: [exchange] kind = "dense"."""

    kind: Literal["dense"] = "dense"
    """All-reduce the full gradient over all ranks at every step."""
    dense_backend: Literal["auto", "horovod", "mpi", "nccl"] = "auto"
    """The all-reduce backend: Horovod's background thread, mpi4py, or NCCL between GPUs. "auto"
    uses NCCL if every rank has its own GPU. Otherwise, "auto" uses Horovod if Horovod is installed
    and the scope is "world", and MPI in all other cases. If selected explicitly, Horovod works with
    every scope.
    """
    wire_dtype: Literal["native", "float32", "float16", "bfloat16", "int4", "auto"] = "native"
    """Number format on the network; native is the gradient's dtype: float32, float64 with
    train.dtype = "float64", or bfloat16 if most parameters that a script trains are bfloat16.
    The 16-bit formats halve the bytes and round once in each direction.
    int4 sends an eighth of the bytes between nodes, with error feedback. auto chooses 16 or 4 bits
    by measured step time.
    """
    bucket_mib: float | None = None
    """Maximum bucket size in MiB. The all-reduce of a small bucket starts earlier. Large buckets
    use the network better, up to the amount of data that a link can buffer (over TCP, 2 MiB times
    the number of ranks). The default follows the model's size and the number of ranks.
    """
    gpu_kernel: Literal["auto", "torch", "triton"] = "auto"
    """The implementation of 4-bit quantization over NCCL. "auto" uses fused Triton kernels, which
    are compared with the slower code of "torch" at startup. If they fail on any rank, all ranks use
    that code, and hpctrain prints a warning. "triton" also warns if the gradients do not take NCCL.
    """

    @property
    def exact(self) -> bool:
        """True if every rank gets the exact mean gradient of the current step, as with DDP.

        It is False for quantized formats that carry their rounding errors over to later steps.
        """
        return not self.wire_bits

    @property
    def wire_bits(self) -> tuple[int, ...]:
        """The bits per element to which gradients may be quantized, with error feedback.

        It is (4,) for `wire_dtype = "int4"`, (16, 4) for "auto", and empty for all other formats.
        """
        return {"int4": (4,), "auto": (16, 4)}.get(self.wire_dtype, ())

    @property
    def sums_inside_groups(self) -> bool:
        """True for the quantized all-reduce. Local."""
        return bool(self.wire_bits)

    @property
    def is_noop_alone(self) -> bool:
        """True unless the gradient is rounded, or a subclass builds another exchange. Local."""
        return self.wire_dtype == "native" and not hasattr(self, "build")

    @property
    def widens_bfloat16(self) -> bool:
        """True for the native format over Horovod, which has no bfloat16. Local."""
        return self.wire_dtype == "native" and self.dense_backend == "horovod"

    def for_bfloat16_model(self) -> Dense:
        """Return these settings with bfloat16 as the native format, as DDP sends it. Local."""
        if self.wire_dtype != "native" or self.widens_bfloat16:
            return self
        return self.model_copy(update={"wire_dtype": "bfloat16"})

    def count_residuals(
        self, optimizer: OptimizerConfig, n_replicas: int, n_nodes: int, n_ranks: int
    ) -> int:
        """Count one residual per quantizing node, or per rank if no replica spans nodes. Local."""
        if not self.wire_bits:
            return 0
        return n_nodes if n_nodes > n_replicas else n_ranks

    def nccl_groups(self, comm: Communicator) -> Sequence[Sequence[int]]:
        """Return the groups within and across equal nodes, for the quantized all-reduce. Local."""
        nodes = find_quantization_groups(comm)
        node_sizes = {len(ranks) for ranks in nodes}
        if not self.wire_bits or len(node_sizes) > 1:
            return ()
        across_nodes = list(zip(*nodes, strict=True))  # the ranks with the same local rank
        return nodes + across_nodes

    def horovod_groups(self, replica_of: Sequence[int], node_of: Sequence[int]) -> _Labels:
        """Return one label per rank; ranks with equal labels share a Horovod all-reduce. Local.

        The label is the rank's model replica. The result is empty unless Horovod is selected, and
        with bfloat16, which Horovod does not support.
        """
        uses_horovod = self.dense_backend == "horovod" and self.wire_dtype != "bfloat16"
        return replica_of if uses_horovod else ()

    @model_validator(mode="after")
    def _check_bucket_size(self) -> Dense:
        if self.bucket_mib is not None and self.bucket_mib <= 0.0:
            raise ValueError(
                f"bucket_mib = {self.bucket_mib:g} is not positive; leave it out, or "
                "set a size in MiB, such as 4"
            )
        return self

    @model_validator(mode="after")
    def _check_gpu_kernel(self) -> Dense:
        quantizes_on_gpu = self.wire_bits and self.dense_backend in ("auto", "nccl")
        if self.gpu_kernel == "triton" and not quantizes_on_gpu:
            raise ValueError(
                'gpu_kernel = "triton" needs wire_dtype = "int4" or "auto", and dense_backend = '
                f'"auto" or "nccl"; got "{self.wire_dtype}" and "{self.dense_backend}". Change '
                "these, or leave gpu_kernel out"
            )
        return self

    def require_fit(self, train: Train, optimiser: OptimizerConfig) -> None:
        """Check that the all-reduce backend and dtype suit the training and optimizer settings.

        Those are the [train] and [optimizer] sections of the configuration. Local.

        Raises:
            ValueError: they are incompatible; the message says what is allowed.
        """
        if train.dtype == "float64" and self.wire_dtype != "native":
            raise ValueError(
                f'exchange.wire_dtype = "{self.wire_dtype}" would round the gradients of '
                'train.dtype = "float64"; use "native"'
            )
        if self.wire_bits and self.dense_backend == "horovod":
            raise ValueError(
                f'exchange.wire_dtype = "{self.wire_dtype}" needs NCCL or MPI; got '
                'dense_backend = "horovod": use "auto"'
            )
        if self.dense_backend == "horovod" and optimiser.sharded:
            raise ValueError(
                "optimizer.sharded = true needs a reduce-scatter, which exchange.dense_backend = "
                '"horovod" does not offer; use "auto" or "mpi"'
            )
        if self.dense_backend == "nccl" and train.device == "cpu":
            raise ValueError(
                'exchange.dense_backend = "nccl" works only on GPUs, but train.device = "cpu"; '
                'use dense_backend = "horovod" or "mpi"'
            )


class Tuned(Table):
    """Settings for tuning the fraction of gradient elements that top-k sends: [exchange.tune].

    The fraction (density) is chosen automatically from the gradient at every step.
    """

    cost: Literal["seconds", "bits", "packets"] = "seconds"
    """The cost that the expected loss decrease is weighed against: measured step time, bits, or
    network packets.
    """
    lowest: float = Field(default=1e-4, gt=0.0, le=1.0)
    """Minimum density."""
    highest: float = Field(default=0.1, gt=0.0, le=1.0)
    """Maximum density; message buffers are sized for it."""
    header_bytes: int = Field(default=64, ge=0)
    """Overhead in bytes of each message ("bits") or packet ("packets")."""
    packet_bytes: int = Field(default=512, ge=1)
    """Payload of one packet in bytes."""

    @model_validator(mode="after")
    def _check_density_range(self) -> Tuned:
        if self.lowest > self.highest:
            raise ValueError(
                f"lowest = {self.lowest:g} is above highest = {self.highest:g}; swap them"
            )
        return self


class TopkSettings(Scoped):
    """Settings of top-k gradient sparsification, shared by [exchange] kind "topk" and "auto"."""

    density: float = Field(default=0.01, gt=0.0, le=1.0)
    """Fraction of each bucket's elements that each node sends per step. If it is not set, kind =
    "topk" with Adam or AdamW on several nodes chooses between 2 % and 5 %, and also chooses
    `dense_steps`, `low_rank`, `index` and `values`. For a language model on two nodes, it chooses
    only `dense_steps`.
    """
    dense_steps: int | None = Field(default=None, ge=0)
    """Number of optimizer steps at the start that send all elements: in 4 bits with error feedback,
    or in float32 with gives = "update" or feedback = false. By default there are none, unless top-k
    chooses for Adam. It then takes 30, or a third more than the learning rate's warm-up, but at
    most a tenth of the run.
    """
    dense_share: float | None = Field(default=None, gt=0.0, le=1.0)
    """Share of the run after which `dense_steps` end early, as they may if the batch grows or a
    script accumulates. It is 0.1 if top-k chooses `dense_steps`; otherwise there is no limit.
    """
    low_rank: int | None = Field(default=None, ge=0)
    """Rank of the low-rank part: each matrix's leading directions, which every step sends beside
    top-k's elements. Narrow matrices and tables get a lower rank, and a small head up to twice
    this. 0 turns the part off. By default there is none, unless top-k chooses `density`; it then
    takes 8. The part needs gives = "gradient".
    """
    warmup_steps: int = Field(default=0, ge=0)
    """Number of steps in which the density falls from 25 % to `density`, by a factor of 4 per
    stage. A stage that would send at least as many bytes as a dense all-reduce uses the dense
    all-reduce.
    """
    tune: Tuned | None = None
    """Tune the density at every step to maximize the expected loss decrease per unit of cost,
    starting from `density`. The keys are listed under [exchange.tune]. This is a research feature.
    """
    algorithm: Literal["auto", "gather", "exclusive", "owner"] = "auto"
    """The sparse collective. "gather" all-gathers the selected elements of every node. "exclusive"
    sums the values at indices that are each selected by a single node. "owner" reduce-scatters the
    elements to the nodes that own their indices, and then all-gathers the sums. "auto" uses
    "gather" for two nodes or without error feedback, and "owner" otherwise. With `topology.groups`,
    "gather" and "owner" run between the groups, and "auto" uses "gather" for two groups.
    """
    index: Literal["uint32", "block16", "elias_fano"] = "block16"
    """Encoding of the indices: "block16" uses 2 bytes per index, and "uint32" uses 4 bytes.
    "elias_fano" uses 6.25 bits at a density of 5 %, and 9.4 bits at 1 %.
    """
    values: Literal["float32", "float16", "bfloat16", "log4", "sign"] = "float16"
    """Encoding of the values; the rounding error stays in the residual. "log4" uses 4 bits, and is
    fastest on CPUs together with index = "elias_fano". "sign" trains badly under the rule for Adam,
    which selects elements of very different sizes, so use "log4" there.
    """
    gives: Literal["update", "gradient"] = "update"
    """The quantity that is sparsified. With "update", each node applies its optimizer (sgd or
    adamw) and gradient clipping before the top-k selection, and the result is subtracted from the
    parameters. With "gradient", the selected gradient elements are passed to any optimizer. In a
    custom training loop, "gradient" is the default and the only choice. It is also the default of
    kind = "topk" with an optimizer class, and with adamw if `rule` applies.
    """
    rule: Literal["auto", "plain"] = "auto"
    """With "auto", gradients for Adam or AdamW follow hpctrain's own rule, which weighs the
    selection as Adam does, applies the overdue momentum of delayed gradients at once, and lets the
    residuals decay. It needs `feedback`. "plain" always selects by magnitude. A run that began
    without the rule also resumes without it.
    """
    feedback: bool = True
    """Keep unsent elements in a residual for later steps (error feedback). With algorithm =
    "owner", a node always keeps the summed elements that it does not forward.
    """
    masking: bool = True
    """Zero the momentum of sent elements, as in Deep Gradient Compression. Masking applies with
    gives = "update" and sgd with momentum. Densely all-reduced elements keep their momentum.
    """
    hierarchy: bool = True
    """Sum the gradients within each node before selection. If false, and on GPUs that do not use
    NCCL, every rank selects and sends its own elements.
    """
    dense_backend: Literal["auto", "horovod", "mpi"] = "auto"
    """Backend of the sum within a node: MPI shared memory (mpi, which auto uses), or Horovod's
    all-reduce. Horovod needs `hierarchy`. On GPUs, both auto and horovod use NCCL for all dense
    sums if every rank has its own GPU, and mpi turns NCCL off.
    """
    xi_every: int = Field(default=0, ge=0)
    """Interval in steps for measuring the convergence assumption of Alistarh et al.; 0 = never."""
    kernel: Literal["auto", "numpy", "numba"] = "auto"
    """The implementation of top-k's selection and update on CPUs. Both give the same result, and
    "numba" is faster. "auto" uses numba for a model of 262,144 or more parameters, and warns if
    numba is unavailable. A single node selects nothing, and uses numba only from four times that.
    """
    gpu_kernel: Literal["auto", "torch"] = "auto"
    """The implementation of top-k on GPUs. "auto" uses fused Triton kernels, which are compared
    with the far slower code of "torch" at startup. If they fail on any rank, all use that code.
    """
    dense_below: int = Field(default=16384, ge=0)
    """Parameters with fewer elements than this, and 1-D parameters, are all-reduced densely."""
    bucket_mib: float | None = Field(default=None, gt=0.0)
    """Maximum bucket size in MiB. Small buckets are sent earlier, and large buckets need fewer
    messages. The default follows the model's size and the number of ranks.
    """

    @model_validator(mode="after")
    def _check_key_combinations(self) -> TopkSettings:
        if self.warmup_steps and self.density >= WARMUP_STAGE_RATIO:
            raise ValueError(
                f"warmup_steps = {self.warmup_steps} starts at {WARMUP_STAGE_RATIO:.0%} of the "
                f"elements and lowers that to density, but density is {self.density:g}; set "
                f"warmup_steps = 0, or a density below {WARMUP_STAGE_RATIO:g}"
            )
        if self.warmup_steps and self.dense_steps:
            raise ValueError(
                f"warmup_steps = {self.warmup_steps} and dense_steps = {self.dense_steps} both say "
                "what the first steps send; drop one of the two"
            )
        if self.algorithm == "exclusive" and self.values == "log4":
            raise ValueError(
                'values = "log4" suits only selected elements, and algorithm = "exclusive" also '
                'sends others; use values = "float16", or another algorithm'
            )
        if not self.feedback and self.values != "float32":
            raise ValueError(
                f'values = "{self.values}" rounds the sent values, and with feedback = false the '
                'rounding error is lost; set values = "float32" or feedback = true'
            )
        if self.dense_backend == "horovod" and not self.hierarchy:
            raise ValueError(
                'dense_backend = "horovod" sums over the ranks of a node, and with hierarchy = '
                "false there is no such sum; drop one of the two"
            )
        return self

    def horovod_groups(self, replica_of: Sequence[int], node_of: Sequence[int]) -> _Labels:
        """Return one label per rank; ranks with equal labels share a Horovod all-reduce. Local.

        The label is (replica, node). The result is empty unless Horovod sums within nodes.
        """
        uses_horovod = self.dense_backend == "horovod"
        return list(zip(replica_of, node_of, strict=True)) if uses_horovod else ()

    def nccl_groups(self, comm: Communicator) -> Sequence[Sequence[int]]:
        """Return the ranks of each node, if they sum their gradients over NCCL. Local."""
        return self.summing_nodes(comm)

    def summing_nodes(self, comm: Communicator) -> list[tuple[int, ...]]:
        """Return the ranks of each node, or [] if no node sums its gradients over NCCL. Local."""
        has_one_rank_per_node = comm.topology.n_nodes == comm.size
        if not self.hierarchy or self.dense_backend == "mpi" or has_one_rank_per_node:
            return []
        return list(comm.topology.ranks_by_node)

    def count_residuals(
        self, optimizer: OptimizerConfig, n_replicas: int, n_nodes: int, n_ranks: int
    ) -> int:
        """Count one residual for each node or rank that selects elements. Local."""
        return n_nodes if self.hierarchy else n_ranks

    def keeps_moments(self, optimizer: OptimizerConfig) -> bool:
        """Return True if the optimizer runs before the selection. Local."""
        return self.gives == "update"

    def for_device(self, *, on_cpu: bool) -> TopkSettings:
        """Return these settings, but without Horovod on GPUs, where NCCL sums in a node. Local."""
        if self.dense_backend == "horovod" and not on_cpu:
            return self.model_copy(update={"dense_backend": "auto"})
        return self

    @property
    def takes_node_defaults(self) -> bool:
        """True if the other keys go with the values that `topk/node_defaults.py` chooses."""
        return False

    @property
    def quantizes_dense_steps(self) -> bool:
        """True if `dense_steps` send 4 bits, which needs a residual that holds gradients."""
        return self.gives == "gradient" and self.feedback

    @property
    def sends_all(self) -> bool:
        """True if top-k sends every gradient element at every step: a fixed density of 1."""
        return self.density == 1.0 and self.tune is None

    def choose_collective(self, n_senders: int) -> str:
        """Return the name of the sparse collective for `n_senders` nodes or groups. Local."""
        if self.algorithm != "auto":
            return self.algorithm
        if not self.feedback:
            return "gather"  # "owner" always keeps a residual
        # The all-gather is cheapest for two senders, but its volume grows with more senders.
        return "gather" if n_senders == 2 else "owner"

    def count(self, n: int, density: float) -> int:
        """Return k, how many of n gradient elements top-k sends at this density. Local."""
        # Round first: in floating point, 0.07 * 100 is slightly more than 7.
        return min(n, max(1, math.ceil(round(density * n, 6))))

    def comes_last(self, shape: torch.Size) -> bool:
        """Return True if a parameter of this shape is too small for top-k, or is 1-D. Local.

        Such parameters are all-reduced uncompressed, and go at the end of the flat vector.
        """
        return len(shape) < 2 or shape.numel() < self.dense_below

    def require_fit(self, train: Train, optimiser: OptimizerConfig) -> None:
        """Check that top-k supports the dtype, the device and the optimizer. Local.

        Raises:
            ValueError: it does not; the message says what is allowed.
        """
        if train.dtype != "float32":
            raise ValueError(
                f"this exchange sends float32 gradients, but train.dtype = "
                f'"{train.dtype}"; use "float32", or exchange.kind = "dense"'
            )
        if self.gives == "gradient":
            return
        if self.low_rank:
            raise ValueError(
                f"exchange.low_rank = {self.low_rank} sends a part of the gradient, but with "
                'exchange.gives = "update" top-k sends updates; drop low_rank, or set '
                'exchange.gives = "gradient"'
            )
        if not isinstance(optimiser, Sgd | AdamW):
            raise ValueError(
                'exchange.gives = "update" needs optimizer.kind = "sgd" or "adamw", because top-k '
                f'then applies the optimizer itself; got "{optimiser.kind}": set exchange.gives = '
                '"gradient"'
            )
        if isinstance(optimiser, AdamW) and optimiser.group:
            raise ValueError(
                'exchange.gives = "update" applies one optimizer to all parameters, and '
                "[[optimizer.group]] gives some of them another one: drop the groups, or set "
                'exchange.gives = "gradient"'
            )
        if optimiser.half_life_batch is not None:
            raise ValueError(
                'optimizer.half_life_batch does not apply with exchange.gives = "update"'
                '; drop it, or set exchange.gives = "gradient"'
            )

    @property
    def coding(self) -> SparseEncoding:
        """The number formats in which the indices and values of top-k elements are sent."""
        from hpctrain.compress.topk.sparse_codec import SparseEncoding

        return SparseEncoding(self.index, self.values, self.density)


_TUNING_CAUTION = (
    "with error feedback, a tuned density sent up to 4 times the bits of the best fixed one in our "
    "study; leave out tune and set density, or set feedback = false"
)


class Topk(TopkSettings):
    """Configuration of top-k sparsification with error feedback: [exchange] kind = "topk"."""

    kind: Literal["topk"] = "topk"
    """Send only the largest elements of the accumulated gradient."""

    def caution(self, shapes: Sequence[torch.Size]) -> str:
        """Return a warning if top-k compresses nothing, or tunes its density badly. Local."""
        if not all(map(self.comes_last, shapes)):
            return _TUNING_CAUTION if self.tune and self.feedback else ""
        largest = max((shape.numel() for shape in shapes if len(shape) > 1), default=0)
        if not largest:
            return "top-k compresses nothing: all parameters of this model are one-dimensional"
        return (
            f"top-k compresses nothing: the largest weight tensor has {largest:,} elements, fewer "
            f"than dense_below = {self.dense_below}; set the exchange's dense_below to at most "
            f"{largest}"
        )

    def single_node_warning(self, *, on_cpu: bool, share_gpus: bool) -> str:
        """Return a warning if the node's ranks sum their gradients before the selection. Local."""
        by_nccl = self.dense_backend != "mpi" and not share_gpus
        sums_in_node = self.hierarchy and (on_cpu or by_nccl)
        if not sums_in_node:
            return ""
        also = ' and exchange.dense_backend = "auto"' if self.dense_backend == "horovod" else ""
        return (
            "top-k does nothing here: it acts between nodes, and the ranks that exchange gradients "
            f"share one; set exchange.hierarchy = false{also} to use it between ranks"
        )

    @property
    def takes_node_defaults(self) -> bool:
        """True if the other keys go with the values that `topk/node_defaults.py` chooses."""
        has_adam_rule = self.gives == "gradient" and self.rule == "auto" and self.feedback
        has_owners = self.algorithm in ("auto", "owner")
        has_own_schedule = self.tune is not None or self.warmup_steps > 0
        # A user's subclass may have defaults of its own.
        return type(self) is Topk and has_adam_rule and has_owners and not has_own_schedule

    @property
    def open_keys(self) -> set[str]:
        """The unset keys whose defaults follow the optimizer and the nodes.

        A copy of the configuration must leave them out, because a value would count as the user's.
        """
        return {"gives", "density", "index", "values", "warmup_steps"} - self.model_fields_set

    def with_default_gives(self, gives: Literal["update", "gradient"]) -> Topk:
        """Return these settings with the given `gives`, unless the user has set that key. Local.

        The key is still marked as unset in the result.
        """
        if "gives" in self.model_fields_set:
            return self
        changed = self.model_copy(update={"gives": gives})
        changed.model_fields_set.remove("gives")
        return changed

    def for_loop(self, optimiser: str) -> Topk:
        """Return these settings with "gradient" as the default of `gives`. Local."""
        return self.with_default_gives("gradient")


class Auto(TopkSettings):
    """Configuration of compression chosen by measured step time: [exchange] kind = "auto".

    It chooses only among methods that converge equally fast per step. With `sgd`, or with `gives =
    "gradient"`, it chooses top-k or dense for each bucket. Other optimizers converge more slowly
    with top-k, so for them it is `Dense(wire_dtype="auto")`.
    """

    kind: Literal["auto"] = "auto"
    """Choose by measured time: with sgd between top-k and a dense all-reduce, otherwise between 16
    and 4 bits for a dense all-reduce.
    """
    hysteresis: float = Field(default=1.1, ge=1.0)
    """Switch between sparse and dense only if the other mode is faster by this factor."""
    retry_share: float = Field(default=0.01, gt=0.0, lt=1.0)
    """Maximum fraction of the training time spent on timing the slower mode again."""

    def require_fit(self, train: Train, optimiser: OptimizerConfig) -> None:
        """Check that automatic gradient compression suits the training and optimizer settings.

        It raises ValueError if [train] or [optimizer] is incompatible with it. Local.
        """
        if not self.uses_dense_allreduce(optimiser):
            super().require_fit(train, optimiser)
            return
        check_dtype_is_float32(self.kind, train.dtype)
        # Called only for its error if a top-k key is set.
        self.to_dense_config(f'optimizer.kind = "{optimiser.kind}"')

    def for_loop(self, optimiser: str) -> ExchangeConfig:
        """Return the gradient compression settings that "auto" means in a user's own loop. Local.

        `optimiser` is the class name of the loop's optimizer. SGD gets top-k, and by default all
        others get a quantized dense all-reduce.

        Raises:
            ValueError: a top-k key is set, but the optimizer gets a dense exchange.
        """
        if self.gives == "gradient":
            return self
        if optimiser == "SGD":
            return self.model_copy(update={"gives": "gradient"})
        return self.to_dense_config(optimiser)

    @property
    def sums_inside_groups(self) -> bool:
        """True if the quantized all-reduce may be chosen. Local."""
        return self.gives == "update"

    def count_residuals(
        self, optimizer: OptimizerConfig, n_replicas: int, n_nodes: int, n_ranks: int
    ) -> int:
        """Count the residuals of the method that "auto" chooses for this optimizer. Local."""
        if self.uses_dense_allreduce(optimizer):
            return Dense(wire_dtype="auto").count_residuals(optimizer, n_replicas, n_nodes, n_ranks)
        return super().count_residuals(optimizer, n_replicas, n_nodes, n_ranks)

    def keeps_moments(self, optimizer: OptimizerConfig) -> bool:
        """Return True if this optimizer gets top-k, and runs before the selection. Local."""
        return super().keeps_moments(optimizer) and not self.uses_dense_allreduce(optimizer)

    def uses_dense_allreduce(self, optimizer: OptimizerConfig) -> bool:
        """Return True if this optimizer gets a quantized dense all-reduce instead of top-k."""
        return self.gives == "update" and not isinstance(optimizer, Sgd)

    def to_dense_config(self, optimizer: str) -> Dense:
        """Return the settings of a dense all-reduce that chooses between 16 and 4 bits by timing.

        That is `Dense(wire_dtype="auto")`. It raises ValueError if the user set a top-k key.
        """
        keys = self.model_dump(exclude_defaults=True)
        changed = keys.keys() - {"kind", "scope", "bucket_mib", "gpu_kernel"}
        if self.dense_backend == "mpi":
            # The quantized all-reduce supports MPI too, unlike Horovod.
            changed -= {"dense_backend"}
        if changed:
            raise ValueError(
                f'exchange.kind = "auto" with {optimizer} uses a dense all-reduce in 16 or 4 bits '
                f"and no top-k, so exchange.{min(changed)} has no effect: drop it, or set "
                'exchange.kind = "topk"'
            )
        dense_keys = keys | {"kind": "dense", "wire_dtype": "auto"}
        return Dense(**dense_keys)


class PowerSgd(ExchangeTable):
    """Configuration of low-rank gradient compression: [exchange] kind = "powersgd"."""

    kind: Literal["powersgd"] = "powersgd"
    """All-reduce low-rank factors of the gradient matrices, with error feedback and warm start."""
    matrix_rank: int = Field(default=2, ge=1)
    """Rank of the factors; a higher rank keeps more of the gradient and sends more bytes."""
    start_step: int = Field(default=10, ge=0)
    """Number of steps with a dense all-reduce before compression begins."""
    min_compression_rate: float = Field(default=2.0, gt=0.0)
    """A matrix is sent uncompressed unless its low-rank factors are smaller than the matrix by more
    than this ratio.
    """

    def require_fit(self, train: Train, optimiser: OptimizerConfig) -> None:
        """Raise ValueError unless `train.dtype` is float32. Local."""
        check_dtype_is_float32(self.kind, train.dtype)

    def count_residuals(
        self, optimizer: OptimizerConfig, n_replicas: int, n_nodes: int, n_ranks: int
    ) -> int:
        """Count one residual per rank. Local."""
        return n_ranks


class Quantize(ExchangeTable):
    """Configuration of sign or QSGD gradient quantization: [exchange] kind = "quantize"."""

    kind: Literal["quantise"] = "quantise"
    """All-gather quantized gradients from all ranks and sum them, with error feedback."""
    scheme: Literal["sign", "qsgd"] = "sign"
    """The quantization scheme. "sign" sends the signs of the elements and their mean magnitude.
    "qsgd" rounds each element stochastically to levels between zero and the largest magnitude.
    """
    bits: Literal[1, 2, 4, 8] = 1
    """Bits per element: 1 with scheme "sign"; 2, 4 or 8 with "qsgd"."""
    chunk: int = Field(default=512, ge=32, multiple_of=32)
    """Number of elements that share one 4-byte scale."""
    feedback: bool = True
    """Keep the rounding error for later steps (error feedback). If false, the rounding error is
    discarded.
    """

    @model_validator(mode="after")
    def _check_bits_match_scheme(self) -> Quantize:
        allowed_bits = (1,) if self.scheme == "sign" else (2, 4, 8)
        if self.bits not in allowed_bits:
            allowed = "bits = 1" if self.scheme == "sign" else "bits = 2, 4 or 8"
            raise ValueError(f'scheme = "{self.scheme}" takes {allowed}; got bits = {self.bits}')
        return self

    def require_fit(self, train: Train, optimiser: OptimizerConfig) -> None:
        """Raise ValueError unless `train.dtype` is float32. Local."""
        check_dtype_is_float32(self.kind, train.dtype)

    def count_residuals(
        self, optimizer: OptimizerConfig, n_replicas: int, n_nodes: int, n_ranks: int
    ) -> int:
        """Count one residual per rank. Local."""
        return n_ranks


class Delayed(ExchangeTable):
    """Configuration of an all-reduce with a delayed result: [exchange] kind = "delayed"."""

    kind: Literal["delayed"] = "delayed"
    """Apply an earlier step's summed gradient, so that no rank waits for the current all-reduce."""
    delay: int = Field(default=1, ge=1)
    """Number of steps between computing a gradient and applying it."""

    @property
    def steps_late(self) -> int:
        """Number of steps between computing a gradient and applying it: the key `delay`."""
        return self.delay


class NoExchange(ExchangeSettings):
    """Configuration for training in which ranks share no gradients: [exchange] kind = "none"."""

    kind: Literal["none"] = "none"
    """Exchange no gradients: every rank is a separate replica."""

    gives: ClassVar[Literal["gradient"]] = "gradient"
    scope: ClassVar[Literal["rank"]] = "rank"

    @property
    def is_noop_alone(self) -> bool:
        """True unless a subclass builds another exchange. Local."""
        return not hasattr(self, "build")


ExchangeConfig = Annotated[
    Dense | Topk | Auto | PowerSgd | Quantize | Delayed | NoExchange | ExchangeTable,
    TaggedConfigUnion("exchange", default="dense"),
]
"""The [exchange] section: the union of all configuration classes, selected by `kind`."""
