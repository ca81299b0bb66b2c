"""What a table [exchange] may say: a class per `kind`, whose fields are its keys.

A table loads no torch. It imports what it builds when it builds it; what that does is told there.
"""

from __future__ import annotations

import math
import re
from abc import abstractmethod
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, get_args

from pydantic import BeforeValidator, Field, model_validator
from pydantic_core import PydanticKnownError

from hpctrain.config_base import Kinds, Method, Table, Train
from hpctrain.optimiser import AdamW, Sgd

if TYPE_CHECKING:
    from collections.abc import Hashable, Sequence

    import torch

    from hpctrain.compress.sparse_codec import Coding
    from hpctrain.exchange.base import Exchange
    from hpctrain.exchange.context import ExchangeContext
    from hpctrain.exchange.topk.dense_fallback import Switch
    from hpctrain.exchange.topk.density_cost import Cost, SecondCost
    from hpctrain.optimiser import OptimiserConfig
    from hpctrain.transport.communicator import Communicator


FIRST_STAGE = 0.25
"""Density of the first stage of warm-up, and what each stage's is of the one before."""

_Level = Literal["world", "switch", "group", "node", "numa"]
_SIZE = r"^size:[1-9]\d{0,8}$"


def _known_scope(given: object) -> object:
    """Return a valid `scope`, and refuse others with one list of both of its forms. Local."""
    if given in get_args(_Level) or (isinstance(given, str) and re.fullmatch(_SIZE, given)):
        return given
    expected = ", ".join([*get_args(_Level), "size:N"])
    raise PydanticKnownError("literal_error", {"expected": expected})


class ExchangeSettings(Method):
    """What the loop asks of every [exchange] table."""

    @property
    def exact(self) -> bool:
        """Whether `finish` leaves the mean gradient of the step on every rank, inf and NaN too.

        Then `apply` has nothing to undo.
        """
        return False

    @property
    def steps_late(self) -> int:
        """Steps between taking a gradient and applying it."""
        return 0

    def horovod_groups(
        self, replica_of: Sequence[int], node_of: Sequence[int]
    ) -> Sequence[Hashable]:
        """Return a label per rank, equal for the ranks that sum together through Horovod. Local.

        The result is empty unless the table asks for Horovod by name.
        """
        return ()

    def comes_last(self, shape: torch.Size) -> bool:
        """Whether a parameter of this shape stands behind the others in the flat vector. Local."""
        return False

    def require_fit(self, train: Train, optimiser: OptimiserConfig) -> None:
        """Check the tables [train] and [optimiser] against this one. Local.

        Raises:
            ValueError: with what is allowed.
        """

    @abstractmethod
    def build(self, context: ExchangeContext) -> Exchange:
        """Collective. The running exchange."""


class Scoped(ExchangeSettings):
    """Keys of every [exchange] table that exchanges something."""

    scope: Annotated[
        _Level | Annotated[str, Field(pattern=_SIZE)], BeforeValidator(_known_scope)
    ] = "world"
    """Over which ranks gradients are summed: all, those at one switch, those of a group of
    [topology], those of a node or of a NUMA domain, or "size:N" for N consecutive ranks. Narrower
    than world, [[sync]] rules reconcile the rest."""


class ExchangeTable(Scoped):
    """What most exchanges derive from, and all of your own."""

    gives: ClassVar[Literal["gradient", "update"]] = "gradient"
    """What the running exchange leaves: the summed gradient, or the update, already applied."""


def require_float32(kind: str, dtype: str) -> None:
    """Refuse another number format of the model. Local.

    Raises:
        ValueError: `dtype` is not "float32".
    """
    if dtype != "float32":
        raise ValueError(
            f'exchange.kind = "{kind}" sends float32 gradients, but train.dtype = "{dtype}"; use '
            '"float32", or exchange.kind = "dense"'
        )


class Dense(ExchangeTable):
    """Settings of the dense exchange."""

    kind: Literal["dense"] = "dense"
    """Sum the whole gradient over all ranks at every step."""
    dense_backend: Literal["auto", "horovod", "mpi", "nccl"] = "auto"
    """What carries the buckets: Horovod's background thread, mpi4py, or NCCL between GPUs; auto
    takes NCCL where every rank has a GPU of its own, else Horovod where it is installed and the
    sum is over all ranks, else MPI. Named, Horovod works with every scope."""
    wire_dtype: Literal["native", "float32", "float16", "bfloat16", "int4", "auto"] = "native"
    """Number format on the network; native is the gradient's own (float32, or float64 with
    train.dtype = "float64"). Half formats halve the bytes and round once in each direction. int4
    sends an eighth between nodes, and what rounding loses with the next steps. auto: 16 or 4 bits,
    by measured time."""
    bucket_mib: float | None = None
    """Largest bucket in MiB: small ones start earlier, large ones use the network better, up to
    what a link takes at once (2 MiB times the number of ranks, over TCP). Default: 4, and 25
    between GPUs."""

    @property
    def exact(self) -> bool:
        """Whether no step waits for what an earlier one lost by rounding."""
        return not self.wire_bits

    @property
    def wire_bits(self) -> tuple[int, ...]:
        """Bits per entry where what rounding loses is kept: one number, or what to choose from."""
        return {"int4": (4,), "auto": (16, 4)}.get(self.wire_dtype, ())

    def horovod_groups(
        self, replica_of: Sequence[int], node_of: Sequence[int]
    ) -> Sequence[Hashable]:
        """Return the replicas, unless the format is bfloat16, which Horovod lacks. Local."""
        named = self.dense_backend == "horovod" and self.wire_dtype != "bfloat16"
        return replica_of if named else ()

    @model_validator(mode="after")
    def _bucket_holds_something(self) -> Dense:
        if self.bucket_mib is not None and self.bucket_mib <= 0.0:
            raise ValueError(
                f"bucket_mib = {self.bucket_mib:g} leaves no room for an entry; leave it out, or "
                "set a size in MiB, such as 4"
            )
        return self

    def require_fit(self, train: Train, optimiser: OptimiserConfig) -> None:
        """Check the tables [train] and [optimiser] against this one. Local.

        Raises:
            ValueError: with what is allowed.
        """
        if train.dtype == "float64" and self.wire_dtype != "native":
            raise ValueError(
                f'exchange.wire_dtype = "{self.wire_dtype}" would round train.dtype = "float64"; '
                'use "native"'
            )
        if self.wire_bits and self.dense_backend == "horovod":
            raise ValueError(
                f'exchange.wire_dtype = "{self.wire_dtype}" travels over NCCL or MPI; got '
                'dense_backend = "horovod": use "auto"'
            )
        if self.dense_backend == "horovod" and optimiser.sharded:
            raise ValueError(
                "optimiser.sharded = true needs parts of the sums, which exchange.dense_backend = "
                '"horovod" does not give; use "auto" or "mpi"'
            )
        if self.dense_backend == "nccl" and train.device == "cpu":
            raise ValueError(
                'exchange.dense_backend = "nccl" moves GPU memory, but train.device = "cpu"; '
                'use dense_backend = "horovod" or "mpi"'
            )

    def build(self, context: ExchangeContext) -> Exchange:
        """Collective. The running exchange."""
        from hpctrain.exchange.dense import make_exchange

        return make_exchange(self, context)


class Tuned(Table):
    """[exchange.tune]: choose the density from the gradient itself."""

    cost: Literal["seconds", "bits", "packets"] = "seconds"
    """What descent is weighed against: measured seconds of the step, bits, or network packets."""
    lowest: float = Field(default=1e-4, gt=0.0, le=1.0)
    """Least density."""
    highest: float = Field(default=0.1, gt=0.0, le=1.0)
    """Largest density; messages have room for it."""
    header_bytes: int = Field(default=64, ge=0)
    """Bytes that a message ("bits") or a packet ("packets") costs besides its content."""
    packet_bytes: int = Field(default=512, ge=1)
    """Content of a packet."""

    @model_validator(mode="after")
    def _range(self) -> Tuned:
        if self.lowest > self.highest:
            raise ValueError(
                f"lowest = {self.lowest:g} is above highest = {self.highest:g}; swap them"
            )
        return self

    def cost_of(self, seconds: SecondCost) -> Cost:
        """The cost that `cost` names; `seconds` holds what was measured. Local."""
        from hpctrain.exchange.topk.density_cost import BitCost, PacketCost

        header_bits = 8.0 * self.header_bytes
        if self.cost == "bits":
            return BitCost(1.0, header_bits)
        if self.cost == "packets":
            packet_bits = 8 * self.packet_bytes
            return PacketCost(packet_bits + header_bits, header_bits, packet_bits)
        return seconds


class TopkSettings(Scoped):
    """What `topk` and `auto` have in common."""

    density: float = Field(default=0.01, gt=0.0, le=1.0)
    """Fraction of the entries of each bucket that each node sends per step."""
    warmup_steps: int = Field(default=0, ge=0)
    """So many steps lead from 25 % down to `density`, by a factor of 4 per stage; stages that would
    send as much as a dense sum are dense."""
    tune: Tuned | None = None
    """Choose the density at every step by the most descent per cost; `density` holds at first."""
    algorithm: Literal["auto", "gather", "exclusive", "owner"] = "auto"
    """What travels: everybody's entries to all (gather), values at positions that one node picks
    (exclusive), entries to the owner of their part and sums back (owner). auto: gather for two
    nodes or without feedback, else owner."""
    index: Literal["uint32", "block16"] = "block16"
    """Coding of positions, 4 or 2 bytes each."""
    values: Literal["float32", "float16", "bfloat16", "sign"] = "float16"
    """Coding of values; the rounding error stays in the residual."""
    gives: Literal["update", "gradient"] = "update"
    """update: each node's own [optimiser] (sgd or adamw) comes before selection, its clipping too,
    and the result is subtracted from the parameters. gradient: the selected gradient entries go to
    any optimiser."""
    feedback: bool = True
    """Keep what was not sent for later steps. Owners always keep what they do not pass on."""
    masking: bool = True
    """Set the velocity of sent entries to zero, as Deep Gradient Compression does, where there is a
    velocity: with gives = "update" and the momentum of sgd. What is summed whole keeps its
    velocity."""
    hierarchy: bool = True
    """Sum over the ranks of a node first; false, and for gradients on GPUs: every rank sends its
    own entries."""
    dense_backend: Literal["auto", "horovod", "mpi"] = "auto"
    """What sums over the ranks of a node: MPI's shared memory (mpi, which auto takes), or Horovod's
    all-reduce. Horovod needs `hierarchy` and gradients on CPUs."""
    xi_every: int = Field(default=0, ge=0)
    """Measure the convergence assumption of Alistarh et al. every so many steps; 0 = never."""
    kernel: Literal["auto", "numpy", "numba"] = "auto"
    """The implementation of top-k selection on CPUs. Both give the same result, and numba takes a
    fifth to a third less time. "auto" uses numba from 262,144 elements, and warns if it cannot."""
    dense_below: int = Field(default=16384, ge=0)
    """Parameters with fewer entries, and those of one dimension, are summed whole."""
    bucket_mib: float = Field(default=16.0, gt=0.0)
    """Largest bucket in MiB: small ones start earlier, large ones cost fewer messages."""

    @model_validator(mode="after")
    def _what_goes_together(self) -> TopkSettings:
        if self.warmup_steps and self.density >= FIRST_STAGE:
            raise ValueError(
                f"warmup_steps = {self.warmup_steps} leads down from {FIRST_STAGE:.0%} and density "
                f"is {self.density:g}; set warmup_steps = 0"
            )
        if not self.feedback and self.values != "float32":
            raise ValueError(
                f'values = "{self.values}" rounds, and without feedback the error is lost; set '
                'values = "float32" or feedback = true'
            )
        if self.dense_backend == "horovod" and not self.hierarchy:
            raise ValueError(
                'dense_backend = "horovod" sums over the ranks of a node, and with hierarchy = '
                "false there is no such sum; drop one of the two"
            )
        return self

    def horovod_groups(
        self, replica_of: Sequence[int], node_of: Sequence[int]
    ) -> Sequence[Hashable]:
        """Return the part of each replica on each node. Local."""
        named = self.dense_backend == "horovod"
        return list(zip(replica_of, node_of, strict=True)) if named else ()

    def require_host(self, *, on_host: bool) -> None:
        """Refuse Horovod for gradients on GPUs, where every rank sends its own entries. Local.

        Raises:
            ValueError: with what is allowed.
        """
        if self.dense_backend == "horovod" and not on_host:
            raise ValueError(
                'exchange.dense_backend = "horovod" sums over the ranks of a node before top-k, '
                'and on GPUs every rank sends its own entries; drop it, or set train.device = "cpu"'
            )

    @property
    def sends_all(self) -> bool:
        """Whether every step sums all entries: the density is 1 and nothing tunes it."""
        return self.density == 1.0 and self.tune is None

    def count(self, n: int, density: float) -> int:
        """Entries that a shard of n sends per step at that density. Local."""
        # 0.07 * 100 is a little more than 7.
        return min(n, max(1, math.ceil(round(density * n, 6))))

    def comes_last(self, shape: torch.Size) -> bool:
        """Whether a parameter is summed whole. Local."""
        return len(shape) < 2 or shape.numel() < self.dense_below

    def require_fit(self, train: Train, optimiser: OptimiserConfig) -> None:
        """Check the tables [train] and [optimiser] against this one. Local.

        Raises:
            ValueError: with what is allowed.
        """
        if train.dtype != "float32":
            raise ValueError(
                f"this exchange sends float32 gradients, but train.dtype = "
                f'"{train.dtype}"; use "float32", or exchange.kind = "dense"'
            )
        self.require_host(on_host=train.device != "cuda")
        if self.gives == "gradient":
            return
        if not isinstance(optimiser, Sgd | AdamW):
            raise ValueError(
                f'exchange.gives = "update" needs optimiser.kind = "sgd" or "adamw", whose moments '
                f'can come before selection; got "{optimiser.kind}": set exchange.gives = '
                '"gradient"'
            )
        if isinstance(optimiser, AdamW) and optimiser.group:
            raise ValueError(
                'exchange.gives = "update" applies one optimiser to all parameters, and '
                "[[optimiser.group]] gives some another: drop the groups, or set exchange.gives = "
                '"gradient"'
            )
        if optimiser.half_life_batch is not None:
            raise ValueError(
                'optimiser.half_life_batch does not reach the moments of exchange.gives = "update"'
                '; drop it, or set exchange.gives = "gradient"'
            )

    @property
    def coding(self) -> Coding:
        """How entries travel."""
        from hpctrain.compress.sparse_codec import Coding

        return Coding(self.index, self.values)

    def make_switch(self, n_buckets: int, comm: Communicator) -> Switch | None:
        """What chooses between sparse and dense, bucket by bucket; None: always sparse. Local."""
        return None


class Topk(TopkSettings):
    """[exchange] kind = "topk": the largest entries with error feedback."""

    kind: Literal["topk"] = "topk"
    """Send the largest accumulated entries."""

    def build(self, context: ExchangeContext) -> Exchange:
        """Collective. The running exchange."""
        from hpctrain.exchange.topk.exchange import TopkExchange

        return TopkExchange(self, context)


class Auto(TopkSettings):
    """[exchange] kind = "auto": what is faster here, of what trains as fast by steps.

    With `sgd` that is top-k or dense for each bucket, and with `gives = "gradient"`. With any other
    optimiser, which learns later from top-k, it is `Dense(wire_dtype="auto")`.
    """

    kind: Literal["auto"] = "auto"
    """Choose by measured time: with sgd between sparse and dense (see `switch`), else in how many
    bits dense sums travel."""
    hysteresis: float = Field(default=1.1, ge=1.0)
    """A form in use is given up only for one so many times faster."""
    retry_share: float = Field(default=0.01, gt=0.0, lt=1.0)
    """Most of the steps' time that trying the slower form again may take."""

    def require_fit(self, train: Train, optimiser: OptimiserConfig) -> None:
        """Local. ValueError where the tables [train] and [optimiser] do not fit this one."""
        if not self._chooses_bits(optimiser):
            super().require_fit(train, optimiser)
            return
        require_float32(self.kind, train.dtype)
        self._choosing_bits(f'optimiser.kind = "{optimiser.kind}"')

    def make_switch(self, n_buckets: int, comm: Communicator) -> Switch:
        """What chooses. Local."""
        from hpctrain.exchange.topk.dense_fallback import Switch

        return Switch(self.hysteresis, self.retry_share, n_buckets, comm)

    def build(self, context: ExchangeContext) -> Exchange:
        """Collective. The running exchange."""
        if context.optimiser and self._chooses_bits(context.optimiser):
            return self._choosing_bits(context.optimiser.kind).build(context)
        from hpctrain.exchange.topk.exchange import TopkExchange

        return TopkExchange(self, context)

    def for_loop(self, optimiser: str) -> ExchangeConfig:
        """Local. The same for a loop of one's own, whose optimizer is of a class of this name.

        ValueError where a key has no part in it.
        """
        if self.gives == "gradient":
            return self
        if optimiser == "SGD":
            return self.model_copy(update={"gives": "gradient"})
        return self._choosing_bits(optimiser)

    def _chooses_bits(self, optimiser: OptimiserConfig) -> bool:
        return self.gives == "update" and not isinstance(optimiser, Sgd)

    def _choosing_bits(self, optimiser: str) -> Dense:
        given = self.model_dump(exclude_defaults=True)
        changed = given.keys() - {"kind", "scope", "bucket_mib"}
        if self.dense_backend == "mpi":
            changed -= {"dense_backend"}
        if changed:
            raise ValueError(
                f'with {optimiser} exchange.kind = "auto" chooses in how many bits dense sums '
                f"travel, and exchange.{min(changed)} has no part in that: drop it, or set "
                'exchange.kind = "topk"'
            )
        return Dense(**given | {"kind": "dense", "wire_dtype": "auto"})


class PowerSgd(ExchangeTable):
    """[exchange] kind = "powersgd": low-rank factors of every weight matrix."""

    kind: Literal["powersgd"] = "powersgd"
    """Sum low-rank factors of the gradient's matrices, with error feedback and warm start."""
    matrix_rank: int = Field(default=2, ge=1)
    """Columns of the factors: more keep more of the gradient and send more."""
    start_step: int = Field(default=10, ge=0)
    """Steps that sum the whole gradient before compression begins."""
    min_compression_rate: float = Field(default=2.0, gt=0.0)
    """Matrices whose factors are not smaller by more than this factor stay dense."""

    def require_fit(self, train: Train, optimiser: OptimiserConfig) -> None:
        """Local. ValueError where the tables [train] and [optimiser] do not fit this one."""
        require_float32(self.kind, train.dtype)

    def build(self, context: ExchangeContext) -> Exchange:
        """Collective. The running exchange; ConfigError where the model is not float32."""
        from hpctrain.exchange.powersgd import PowerSgdExchange

        return PowerSgdExchange(self, context.flat, context.comm)


class Quantise(ExchangeTable):
    """[exchange] kind = "quantise": few bits per entry of the gradient."""

    kind: Literal["quantise"] = "quantise"
    """Gather quantised gradients from all ranks and add them up, with error feedback."""
    scheme: Literal["sign", "qsgd"] = "sign"
    """Signs with the mean magnitude, or levels drawn at random between zero and the largest."""
    bits: Literal[1, 2, 4, 8] = 1
    """Per entry: 1 with scheme "sign"; 2, 4 or 8 with "qsgd"."""
    chunk: int = Field(default=512, ge=32, multiple_of=32)
    """Entries that share a scale; 4 bytes each."""
    feedback: bool = True
    """Keep what is rounded away for later steps; without it, it is lost."""

    @model_validator(mode="after")
    def _bits_of_scheme(self) -> Quantise:
        if (self.scheme == "sign") != (self.bits == 1):
            allowed = "bits = 1" if self.scheme == "sign" else "bits = 2, 4 or 8"
            raise ValueError(f'scheme = "{self.scheme}" takes {allowed}; got bits = {self.bits}')
        return self

    def require_fit(self, train: Train, optimiser: OptimiserConfig) -> None:
        """Local. ValueError where the tables [train] and [optimiser] do not fit this one."""
        require_float32(self.kind, train.dtype)

    def build(self, context: ExchangeContext) -> Exchange:
        """Collective. The running exchange; ConfigError where the model is not float32."""
        from hpctrain.exchange.quantise import QuantiseExchange

        return QuantiseExchange(self, context.flat, context.comm)


class Delayed(ExchangeTable):
    """[exchange] kind = "delayed"."""

    kind: Literal["delayed"] = "delayed"
    """Apply the sum of an earlier step, so that nobody waits for this one's."""
    delay: int = Field(default=1, ge=1)
    """Steps between taking a gradient and applying it."""

    @property
    def steps_late(self) -> int:
        """`delay`."""
        return self.delay

    def build(self, context: ExchangeContext) -> Exchange:
        """Collective. The running exchange."""
        from hpctrain.exchange.delayed import DelayedExchange

        return DelayedExchange(context.flat, context.comm.duplicate(), self.delay)


class NoExchange(ExchangeSettings):
    """[exchange] kind = "none": gradients stay on their rank."""

    kind: Literal["none"] = "none"
    """Every rank is a replica of its own."""

    gives: ClassVar[Literal["gradient"]] = "gradient"
    scope: ClassVar[Literal["rank"]] = "rank"

    def build(self, context: ExchangeContext) -> Exchange:
        """Local. The running exchange."""
        from hpctrain.exchange.no_exchange import OwnGradient

        return OwnGradient(context.flat)


ExchangeConfig = Annotated[
    Dense | Topk | Auto | PowerSgd | Quantise | Delayed | NoExchange | ExchangeTable,
    Kinds("exchange", default="dense"),
]
"""The table [exchange]."""
