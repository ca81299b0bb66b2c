"""Quantized dense all-reduce with error feedback over NCCL, without copies to the host.

The algorithm is that of `int4_allreduce.py`. The ranks of a node first reduce-scatter their
gradients in full precision, so each GPU sends its own shard between nodes. All work is queued on a
side stream during the backward pass. Slices are aligned to quantization chunks, so the results are
not bitwise identical to those over MPI. All nodes must have equally many ranks.

Consecutive buckets are interleaved, so that kernels run during the transfers between nodes:

    transfers   reduce-scatter i | all-gather i - 1 | all-to-all i |
    kernels                      | encode i         | decode i - 1 | sum and encode i

Only one collective is in flight at a time, since NCCL's communicators could block each other.
With groups of nodes, a bucket instead takes its four hops in turn.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator, Sequence
from typing import Literal

from torch import Tensor
from torch.nn.functional import pad

from hpctrain.compress.int4.allreduce import QuantizedAllreduce
from hpctrain.compress.int4.codec import Bfloat16Codec, Codec, Feedback
from hpctrain.compress.int4.fused import choose_int4_codec
from hpctrain.compress.int4.slices import Slices
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.compressed_base import check_float32_model
from hpctrain.exchange.int4_allreduce import QuantizationResidual
from hpctrain.transport import nccl_network
from hpctrain.transport.communicator import AsyncOpHandle, GpuReducer
from hpctrain.transport.communicator_base import time_communication
from hpctrain.transport.multi_leader.slice_routers import GpuRouter, PausingGpuRouter, Router
from hpctrain.transport.multi_leader.slice_routes import plan_hops

_DIVISOR_TIMEOUT_S = 0.002
"""Seconds that a bucket waits for the ranks to agree on the number to divide gradients by.

After this time, the bucket is deferred and the backward pass continues.
"""


class GpuQuantizedReducer(QuantizationResidual):
    """All-reduces gradient buckets in 4 or 16 bits over NCCL during backward, with error feedback.

    It implements `DenseReducer`. Construction is collective.

    Args:
        formats: The candidate bits per element.
        buckets: The buckets of the entire flat gradient.
        context: The model and its ranks.
        reducer: The NCCL reducer that carries the messages.
        groups: The ranks of each sender, which sum their gradients before quantizing.
        gpu_kernel: The configured implementation of the 4-bit codec.
    """

    name = "quantized all-reduce"
    awaited_bucket_index = -1

    def __init__(
        self,
        formats: Sequence[int],
        buckets: Sequence[GradientBucket],
        context: ExchangeContext,
        reducer: GpuReducer,
        groups: Sequence[Sequence[int]],
        gpu_kernel: Literal["auto", "torch", "triton"] = "auto",
    ) -> None:
        flat = context.flat
        self._comm = context.comm
        check_float32_model("dense", flat)
        self._reducer = reducer
        self._divisor = context.divisor
        self._divided_by = 1
        self._links = links = reducer.make_two_level_collectives(groups)
        self._padded_slices: list[slice] = []
        """This rank's shard of each bucket in the residual, including the padding to full chunks.
        """
        # A bucket has one shard per rank of a sender. Each shard is padded, so that it
        # splits into one slice of whole chunks per group.
        regions = []
        residual_length = 0
        for bucket in buckets:
            n = bucket.stop - bucket.start
            slices = Slices.of_whole_chunks(n, links.group_size * links.n_groups)
            shard_length = links.n_groups * slices.width
            start = min(n, links.local_rank * shard_length)
            stop = min(n, (links.local_rank + 1) * shard_length)
            in_gradient = slice(bucket.start + start, bucket.start + stop)
            in_residual = slice(residual_length, residual_length + stop - start)
            regions.append((in_gradient, in_residual))
            self._padded_slices.append(slice(residual_length, residual_length + shard_length))
            residual_length += shard_length
        group_index_and_count = links.group_index, links.n_groups
        device = flat.grads_P.device
        super().__init__(
            formats, self._comm, regions, residual_length, group_index_and_count, device
        )
        self._in_flight = False
        levels = context.gather_group_levels(links.local_rank, links.group_index)
        hops = plan_hops(links.n_groups, links.group_index, levels)
        self._router: Router
        if len(hops) > 1:
            self._router = GpuRouter(hops, *group_index_and_count, self._exchange_rows, device)
        else:
            self._router = PausingGpuRouter(hops, links)
        with links.use_comm_stream():
            int4 = choose_int4_codec(
                self._comm, device, flat.n_params, gpu_kernel=gpu_kernel, min_blocks=1
            )
        self._codecs: dict[int, Codec] = {16: Bfloat16Codec(), 4: int4}
        self._unfinished: Iterator[object] = iter(())
        """The last bucket's task, whose sum is still to be all-gathered and decoded."""
        widths = " or ".join(f"{bits} ({self._codecs[bits].kernel})" for bits in formats)
        self.algorithm = f"{widths} bits per element, all-to-all and all-gather, by {reducer.name}"
        if len(hops) > 1:
            self.algorithm += ", with leaders in groups"
        self.algorithm += nccl_network.describe_internode_network(context.comm.topology.n_nodes)
        if int4.failure:
            self.algorithm += f"; {int4.failure}"
        self._deferred: list[tuple[int, Tensor]] = []
        """Buckets that are ready, but whose divisor has not arrived."""
        self._divisor_task: Generator[AsyncOpHandle, None, int] | None = None
        """The all-reduce that gives this step's divisor, until it is complete."""
        self._handle: AsyncOpHandle | None = None
        self._warm_up_nccl(formats, buckets)

    def start_bucket_reduce(self, index: int, bucket: Tensor) -> None:
        """Start the quantized all-reduce of the next gradient bucket. Collective.

        It is deferred while the ranks are still agreeing on the number to divide gradients by.

        This runs inside backward and must not block: a rank without a loss sends its count only
        after the backward pass of the other ranks has ended.
        """
        if not self._in_flight:
            self._select_bits_and_buffer()
            self._in_flight = True
            self._divisor_task = self._divisor() if self._divisor else None
        self._deferred.append((index, bucket))
        if self._poll_gradient_divisor(wait=False):
            self._launch_deferred_allreduces()

    def wait_for_all_buckets(self) -> None:
        """Launch the remaining all-reduces, and make later GPU work wait for all. Collective."""
        self._poll_gradient_divisor(wait=True)
        self._launch_deferred_allreduces()
        with self._links.use_comm_stream():
            self._finish_last_bucket()
        with time_communication(self._comm.ledger):
            self._links.wait_for_comm_stream()
        self._in_flight = False

    def close(self) -> None:
        """Close the NCCL reducer, unless an exception left all-reduces in flight. Collective."""
        if not self._in_flight:
            self._reducer.close()

    def _warm_up_nccl(self, formats: Sequence[int], buckets: Sequence[GradientBucket]) -> None:
        """Set up NCCL's connections by all-reducing zeros once before training. Collective.

        This is done for each bucket size and bit width. The error-feedback residual stays zero.

        NCCL connects an algorithm, and the peers of an all-to-all, at their first use and blocks
        until all ranks have come. That must not happen inside backward.
        """
        by_size = {bucket.stop - bucket.start: index for index, bucket in enumerate(buckets)}
        with self._links.use_comm_stream():
            for bits in formats:
                self._bits = bits
                for size, index in by_size.items():
                    self._advance_pipeline(index, self.residual_N.new_zeros(size))
                    self._finish_last_bucket()
        self._links.wait_for_comm_stream()
        self._bits = formats[0]

    def _poll_gradient_divisor(self, *, wait: bool) -> bool:
        """Return True once the ranks have agreed on the number to divide this step's gradient by.

        Each call advances the non-blocking all-reduce that computes it. Collective.
        """
        deadline = time.perf_counter() + _DIVISOR_TIMEOUT_S
        while self._divisor_task is not None:
            if self._handle is not None and wait:
                self._handle.wait()
            elif self._handle is not None and not self._handle.test():
                if time.perf_counter() > deadline:
                    return False
                continue
            try:
                self._handle = next(self._divisor_task)
            except StopIteration as end:
                self._divided_by = int(end.value)
                self._divisor_task = None
                self._handle = None
        return True

    def _launch_deferred_allreduces(self) -> None:
        """Launch the all-reduces of all waiting gradient buckets on the side stream. Collective.

        They are launched in bucket order.
        """
        for index, bucket in self._deferred:
            with self._links.use_comm_stream():
                self._advance_pipeline(index, bucket)
            self._record_bytes_sent(index)
        self._deferred.clear()

    def _advance_pipeline(self, index: int, bucket: Tensor) -> None:
        """Sum this rank's slice of a bucket, and complete the previous bucket. Collective."""
        shard = self._padded_slices[index]
        padding = self._links.group_size * (shard.stop - shard.start) - len(bucket)
        part_N = self._links.reduce_scatter(pad(bucket, (0, padding)) if padding else bucket)
        feedback = Feedback(self.residual_N[shard], part_N, 1 / self._divided_by)
        task = self._sum_between_nodes(feedback, self._next_N[shard], bucket)
        # The two buckets take turns, as the module's docstring shows.
        for _ in range(3):
            next(self._unfinished, None)
            next(task, None)
        self._unfinished = task

    def _sum_between_nodes(
        self, feedback: Feedback, error_N: Tensor, bucket: Tensor
    ) -> Iterator[object]:
        """Overwrite a bucket with its sum, pausing between kernels and transfers. Collective."""
        codec = self._codecs[self._bits]
        allreduce = QuantizedAllreduce(self._router, codec)
        sums_MB = yield from allreduce.sum_into_messages(error_N, feedback)
        sums_MB = self._links.all_gather_inside(sums_MB)
        yield None
        codec.decode(sums_MB, Slices.of_whole_chunks(len(bucket), len(sums_MB)), bucket)

    def _exchange_rows(self, rows_RB: Tensor, sent: list[int], received: list[int]) -> Tensor:
        """Send each node its number of rows, and return those that arrive. Collective."""
        wait_for_rows = self._links.start_all_to_all(rows_RB, sent, received)
        return wait_for_rows()

    def _finish_last_bucket(self) -> None:
        """All-gather and decode the sums of the last bucket in the pipeline. Collective."""
        for _ in self._unfinished:
            pass

    def _record_bytes_sent(self, index: int) -> None:
        """Add the bytes that this rank sent for one gradient bucket to the traffic statistics.

        Bytes within a node and between nodes are counted separately.
        """
        links = self._links
        part_N = self.residual_N[self._padded_slices[index]]
        message_bytes = self._codecs[self._bits].message_bytes(len(part_N) // links.n_groups)
        between = self._router.n_messages * message_bytes
        inside = (links.group_size - 1) * (part_N.nbytes + links.n_groups * message_bytes)
        if self._comm.topology.n_nodes == 1:
            inside += between
            between = 0
        self._comm.ledger.add(intra=inside, inter=between, source="formula")
