"""A simulated GPU for machines without one: CPU tensors that claim to be on cuda:0.

A call that mixes devices fails as it would on a GPU, and so does `.numpy()`. Every host
synchronization is counted, including copies in both directions, and blocks until the work given to
`FakeGpu.queue` is done. An operation without a CUDA kernel in the oldest supported torch fails too.
Backward hooks run in a separate thread. A thread started by a rank defaults to another GPU, and the
test fails if it creates a CUDA context there. Values are computed on the CPU, so results can be
compared.

Each thread has a current stream and a current device. An access to GPU memory or pinned memory that
no event orders after another stream's fails (see `fake_gpu_streams.py`). After
`torch.cuda.set_device(1)` a thread is like a script that never chose its GPU: the test fails if a
call falls back on the current device.

The fused kernels give way to their torch reference, unless a test asks for Triton's interpreter.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils import dlpack

from hpctrain.compress import triton_launch
from hpctrain.custom_loop.grad_sync.backward_hooks import BackwardCoordinator
from hpctrain.custom_loop.grad_sync.gradient_reducer import GradientReducer
from hpctrain.params.dtensor import is_dtensor
from tests.support.fake_gpu_streams import (
    GPU,
    REGISTERED,
    TICKS,
    Clock,
    FakeEvent,
    FakeStream,
    advance,
    check_accesses,
    find_memory,
    is_pinned,
)

CPU = torch.device("cpu")
WITHOUT_TENSORS = {type(None), bool, int, float, str, torch.dtype, torch.device, torch.Size}
"""Frequent types of arguments and results. `isinstance(value, Tensor)` is slow to reject them."""
MODELS = {
    "simulated": (9, 132),
    "H100": (9, 132),
    "H200": (9, 132),
    "H100 PCIe": (9, 114),
    "A100": (8, 108),
}
"""The major capability and the multiprocessors of some GPUs."""


def describe_gpu(name: str) -> SimpleNamespace:
    """Return what `torch.cuda.get_device_properties` says about one of `MODELS`."""
    major, count = MODELS[name]
    return SimpleNamespace(
        uuid="GPU-fake", name=name, major=major, minor=0, multi_processor_count=count
    )


class OnGpu(torch.Tensor):
    """A CPU tensor that claims to be on the GPU."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def record_stream(self, stream: object) -> None: ...


@dataclass
class Host:
    """What the threads of one rank share."""

    clock: Clock = field(default_factory=dict)
    """The GPU work that they have waited for."""
    streams: list[FakeStream] = field(default_factory=list)


class FakeGpu:
    """The simulated GPU that all ranks of a test share; it counts host synchronizations."""

    def __init__(self) -> None:
        self.waits = 0
        """Number of host synchronizations with the GPU."""
        self._engine = torch.autograd.Variable._execution_engine
        self.pinned = 0
        """Number of pinned host allocations."""
        self.autocasts = 0
        """Number of blocks that have enabled autocast on the GPU."""
        self.strays: set[str] = set()
        """Code locations at which threads created a context on another GPU."""
        self._free_at = 0.0
        self._local = threading.local()
        self._main_host = Host()
        self.default_stream = FakeStream(self, "the default stream")

    @property
    def host(self) -> Host:
        """The state of this thread's rank."""
        return getattr(self._local, "host", self._main_host)

    @property
    def stream(self) -> FakeStream:
        """This thread's current stream on its rank's GPU."""
        return getattr(self._local, "stream", self.default_stream)

    @property
    def free_at(self) -> float:
        """The time at which the GPU's queue will be empty."""
        return max(self._free_at, time.perf_counter())

    @property
    def waits_here(self) -> int:
        """Number of synchronizations of this thread, shared with its backward thread."""
        return self._waits_here[0]

    @property
    def last_wait_here(self) -> int:
        """The tick of the last of these synchronizations."""
        return self._waits_here[1]

    @property
    def _waits_here(self) -> list[int]:
        if not hasattr(self._local, "waits"):
            self._local.waits = [0, 0]
        return self._local.waits

    def start_thread(self, host: Host, *, elsewhere: bool) -> None:
        """Give this thread its rank; with `elsewhere` it defaults to another rank's GPU."""
        self._local.host = host
        self._local.device = None if elsewhere else GPU.index

    def current_device(self) -> int:
        index = getattr(self._local, "device", GPU.index)
        return 1 if index is None else index

    def _device_index(self, device: Any) -> int:
        index = device if device is None or isinstance(device, int) else torch.device(device).index
        return self.current_device() if index is None else index

    def set_device(self, device: Any) -> None:
        self._local.device = self._device_index(device)

    @contextlib.contextmanager
    def use_device(self, device: Any) -> Iterator[None]:
        before = getattr(self._local, "device", GPU.index)
        if device not in (None, -1):
            self.set_device(device)
        try:
            yield
        finally:
            self._local.device = before

    @contextlib.contextmanager
    def use_stream(self, stream: FakeStream | None) -> Iterator[None]:
        self.touch()
        before = self.stream
        self._local.stream = stream or before
        try:
            with self.use_device(stream and GPU):
                yield
        finally:
            self._local.stream = before

    def current_stream(self, device: Any = None) -> FakeStream:
        self.check_device(device)
        return self.stream

    def create_stream(self, device: Any = None, priority: int = 0) -> FakeStream:
        self.check_device(device)
        stream = FakeStream(self, f"side stream {len(self.host.streams)}")
        self.host.streams.append(stream)
        return stream

    def synchronize(self, device: Any = None) -> None:
        self.check_device(device)
        self.wait(*(stream.clock for stream in (self.default_stream, *self.host.streams)))

    def check_device(self, device: Any) -> None:
        """Note a call for another rank's GPU; without an index it means the current device."""
        if self._device_index(device) != GPU.index:
            frame = sys._getframe()
            while frame.f_back and "hpctrain" not in frame.f_globals.get("__name__", ""):
                frame = frame.f_back
            self.strays.add(f"{frame.f_globals['__name__']}:{frame.f_lineno}")

    def touch(self) -> None:
        """Simulate a CUDA call, and note if this thread has not chosen any GPU for it."""
        if getattr(self._local, "device", GPU.index) is None:
            self.check_device(None)

    def register_host_memory(self, address: int, nbytes: int, flags: int) -> int:
        self.check_device(None)
        self.pinned += 1
        REGISTERED[address] = nbytes
        return 0

    def run_backward(self, *args: Any, **kwargs: Any) -> Any:
        """Run a backward pass in a separate thread, as torch does for a GPU."""
        if getattr(self._local, "computes", False):
            return self._engine.run_backward(*args, **kwargs)
        if not hasattr(self._local, "thread"):
            self._local.thread = ThreadPoolExecutor(1, AUTOGRAD)
        waits, with_grad = self._waits_here, torch.is_grad_enabled()
        stream = self.stream

        def run() -> Any:
            self.set_device(GPU)
            self._local.stream = stream
            self._local.reached = set()
            self._local.waits, self._local.computes = waits, True
            with torch.set_grad_enabled(with_grad):
                return self._engine.run_backward(*args, **kwargs)

        return self._local.thread.submit(run).result()

    def note_gradient(self, parameter: Tensor) -> None:
        """Note, once per pass, the write of `.grad`: autograd's own kernels are not intercepted."""
        if id(parameter) not in self._local.reached and parameter.grad is not None:
            self._local.reached.add(id(parameter))
            self.stream.launch("backward", [], [parameter.grad])

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)  # stands in for torch's engine

    def queue(self, seconds: float) -> None:
        """Give the GPU work that the host does not wait for."""
        self._free_at = self.free_at + seconds

    def wait(self, *clocks: Clock) -> None:
        """Block the host until this work is done; by default, that of the current stream."""
        self.touch()
        for clock in clocks or [self.stream.clock]:
            advance(self.host.clock, clock)
        self.waits += 1
        self._waits_here[0] += 1
        self._waits_here[1] = next(TICKS)
        if (remaining_s := self._free_at - time.perf_counter()) > 0:
            time.sleep(remaining_s)


def on_gpu(value: Any) -> bool:
    """Return whether a value is a tensor on the simulated GPU; every DTensor counts as one."""
    if (kind := type(value)) is OnGpu or kind is Tensor:
        return kind is OnGpu
    return isinstance(value, OnGpu) or is_dtensor(value)


def move(value: Any, kind: type[Tensor]) -> Any:
    """Recast tensors, also inside tuples and lists, as another tensor subclass."""
    if type(value) is kind or type(value) in WITHOUT_TENSORS:
        return value
    if type(value) is Tensor:
        return value.as_subclass(kind)
    if type(value) in (tuple, list):
        return type(value)([move(part, kind) for part in value])
    if isinstance(value, Tensor):
        return value if is_dtensor(value) else value.as_subclass(kind)
    if isinstance(value, tuple) and not isinstance(value, torch.Size):  # as torch.topk returns
        return type(value)(move(part, kind) for part in value)
    return value


def collect_tensors(values: Iterable[Any]) -> list[Tensor]:
    """All tensors in nested arguments."""
    result = []
    for value in values:
        if type(value) in WITHOUT_TENSORS:
            continue
        if isinstance(value, Tensor):
            result.append(value)
        elif isinstance(value, (list, tuple)):
            result += collect_tensors(value)
        elif isinstance(value, slice):
            result += collect_tensors([value.start, value.stop])
    return result


SYNCHRONIZING = {Tensor.item, Tensor.tolist, Tensor.__bool__, Tensor.__float__, Tensor.__int__}
SYNCHRONIZING |= {Tensor.__index__, Tensor.nonzero, torch.nonzero, Tensor.equal, torch.equal}
FROM_HOST = {torch.tensor, torch.as_tensor}
"""Functions that copy Python numbers to the GPU, and synchronize for it."""
CROSS_DEVICE = {Tensor.copy_, Tensor.__setitem__, Tensor.__getitem__, Tensor.set_}
"""Functions that accept tensors on two devices."""
CROSS_DEVICE |= {Tensor.view_as, torch._has_compatible_shallow_copy_type}
"""What takes tensors of two devices."""
AUTOGRAD = "autograd"
"""Name prefix of the threads that compute backward passes."""
HOOKS = {Tensor.register_hook, Tensor.register_post_accumulate_grad_hook}
SAME_DEVICE_ONLY = {"cat", "stack", "dot", "mm", "index_add_", "_fused_sgd_", "_fused_adamw_"}
"""Functions that reject a tensor on another device even if it is a scalar."""
WITHOUT_KERNEL = {
    *("_add_relu", "_add_relu_", "_empty_affine_quantized", "_empty_per_channel_affine_quantized"),
    *("_functional_assert_async", "_fused_adagrad_", "_histogramdd_bin_edges", "_spdiags"),
    *("_histogramdd_from_bin_cts", "_histogramdd_from_bin_tensors", "_weight_int8pack_mm"),
    *("from_file", "histogram", "mkldnn_rnn_layer", "narrow_copy", "nonzero_static"),
    *("quantize_per_tensor", "slow_conv3d_forward", "to_mkldnn"),
}
"""Operations that run on a CPU and not on CUDA in torch 2.4, the oldest that is allowed: by its
native_functions.yaml, those with a dispatch key for the one and none for the other."""
METADATA = {Tensor.numel, Tensor.dim, Tensor.size, Tensor.stride, Tensor.__len__, Tensor.data_ptr}
METADATA |= {Tensor.element_size, Tensor.is_complex, Tensor.is_contiguous, Tensor.is_floating_point}
METADATA |= {torch.device, torch._C._nn._parse_to}
"""Frequent calls to which no rule applies."""
GPU_ATTRIBUTES = {"device": GPU, "is_cuda": True, "is_cpu": False}
TO_NUMPY = {Tensor.numpy, Tensor.__array__}
TRANSFERS = {Tensor.to, Tensor.cpu, Tensor.cuda}
IN_PLACE_OPERATORS = {"__setitem__", "__iadd__", "__isub__", "__imul__", "__idiv__", "__itruediv__"}
IN_PLACE_OPERATORS |= {"__iand__", "__ior__", "__ixor__", "__ilshift__", "__irshift__"}
WITHOUT_ACCESS = {"requires_grad_", "detach_", "squeeze_", "unsqueeze_", "set_", "record_stream"}
WITHOUT_ACCESS |= {"view", "detach", "split", "unsqueeze", "squeeze", "expand", "as_strided"}
WITHOUT_ACCESS |= {"empty", "empty_like", "new_empty", "empty_strided"}
"""Functions that launch no kernel."""


def find_accesses(
    func: Any, args: Any, kwargs: Any, inputs: list[Tensor], result: Any
) -> tuple[list[Tensor], list[Tensor]]:
    """Return the tensors that a call has read, and those that it has written.

    `inputs` are all tensors in `args` and `kwargs`.
    """
    name = getattr(func, "__name__", "")
    if name in WITHOUT_ACCESS:
        return [], []
    reads = inputs
    if func is Tensor.__setitem__ and not collect_tensors([args[1]]):
        part = move(args[0].detach()[args[1]], OnGpu if on_gpu(args[0]) else Tensor)
        return reads[1:], [part if find_memory(part) is find_memory(args[0]) else args[0]]
    if name in IN_PLACE_OPERATORS or (name.endswith("_") and not name.endswith("__")):
        writes = collect_tensors(args[:1])
        return reads[len(writes) :], writes
    if kwargs.get("out") is not None:
        return reads, collect_tensors([kwargs["out"]])
    if func in SYNCHRONIZING or func in TO_NUMPY:
        return reads, []
    if not (results := collect_tensors([result])):
        return [], []
    given = {id(find_memory(tensor)) for tensor in reads}
    created = [tensor for tensor in results if id(find_memory(tensor)) not in given]
    reads_values = created and not (name.startswith("new_") or name.endswith("_like"))
    return reads if reads_values else [], created


def select_queued(tensors: list[Tensor]) -> list[Tensor]:
    """Return the tensors that a stream accesses: those on the GPU and those in pinned memory."""
    return [t for t in tensors if type(t) is OnGpu or on_gpu(t) or is_pinned(t)]


def forget_accesses(tensor: Tensor) -> None:
    """Make a blocking copy's result complete for all thread ranks, which may share a cache."""
    if memory := find_memory(tensor):
        memory.accesses.clear()


def pin(tensor: Tensor) -> Tensor:
    find_memory(tensor).is_pinned = True
    return tensor


class FakeGpuMode(TorchFunctionMode):
    """Intercepts every torch call in this thread, and applies the rules of the simulated GPU."""

    def __init__(self, gpu: FakeGpu) -> None:
        super().__init__()
        self._gpu = gpu

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = dict(kwargs) if kwargs else {}
        if func in METADATA:
            return func(*args, **kwargs)
        first = args[0] if args else None
        from_gpu = on_gpu(first)
        name = getattr(func, "__name__", "")
        if name == "__get__" or name == "__set__":
            if not from_gpu:
                return func(*args, **kwargs)
            if (attribute := getattr(func.__self__, "__name__", "")) in GPU_ATTRIBUTES:
                return GPU_ATTRIBUTES[attribute]
            value = func(*args, **kwargs)
            if attribute == "grad" and type(value) is Tensor:
                value.__class__ = OnGpu  # with an alias, each read would give another tensor
            return move(value, OnGpu)
        if func in HOOKS:  # autograd calls them outside any mode
            kind = OnGpu if from_gpu else Tensor
            return func(first, self._wrap_hook(args[1], kind, func is not Tensor.register_hook))
        if from_gpu and func in TO_NUMPY:
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        if func is Tensor.view_as and isinstance(first, OnGpu):
            view = func(*args, **kwargs)
            view.__class__ = OnGpu  # an alias would hide the parameter's node of the graph
            return view
        if func is Tensor.is_pinned:
            return False
        if func is Tensor.pin_memory:
            self._gpu.touch()
            return pin(first.clone())
        if func in TRANSFERS:
            return self._to(func, first, args[1:], kwargs)
        if pins := kwargs.pop("pin_memory", None):
            self._gpu.pinned += 1
            self._gpu.touch()
        inputs = collect_tensors([*args, *kwargs.values()] if kwargs else args)
        on_cpu = [t for t in inputs if type(t) is not OnGpu and not on_gpu(t)]
        uses_gpu = len(on_cpu) < len(inputs)
        if uses_gpu and on_cpu and func not in CROSS_DEVICE:
            is_allowed = name not in SAME_DEVICE_ONLY and not any(t.dim() for t in on_cpu)
            assert is_allowed, f"{name}: tensors on cuda:0 and cpu in one call"
        if uses_gpu and name in WITHOUT_KERNEL:
            raise NotImplementedError(f"{name} has no CUDA kernel in torch 2.4")
        blocks = uses_gpu and (
            func in SYNCHRONIZING or (func is Tensor.copy_ and self._is_blocking_copy(args, kwargs))
        )
        to_gpu = from_gpu if func in (Tensor.copy_, Tensor.view_as) else uses_gpu
        device = kwargs.get("device")
        if device is not None:
            kwargs["device"] = CPU
            if to_gpu := torch.device(device).type == "cuda":
                self._gpu.check_device(device)
                blocks = blocks or func in FROM_HOST
        result = move(func(*args, **kwargs), OnGpu if to_gpu else Tensor)
        if uses_gpu or to_gpu:
            self._launch(name, *find_accesses(func, args, kwargs, inputs, result))
        elif any(map(is_pinned, inputs)):
            reads, writes = find_accesses(func, args, kwargs, inputs, result)
            pinned = filter(is_pinned, reads), filter(is_pinned, writes)
            check_accesses(name, *pinned, self._gpu.host.clock)
        if blocks:
            self._gpu.wait()
            if func in FROM_HOST:
                forget_accesses(result)
        return pin(result) if pins else result

    def _launch(self, name: str, reads: list[Tensor], writes: list[Tensor]) -> None:
        """Queue an operation on the current stream. Unpinned host memory is copied at once."""
        if reads or writes:
            self._gpu.stream.launch(name, select_queued(reads), select_queued(writes))

    def _wrap_hook(
        self, hook: Callable[[Any], Any], kind: type[Tensor], accumulates: bool
    ) -> Callable[[Any], Any]:
        def run(tensor: Tensor) -> Any:
            if accumulates and kind is OnGpu:
                self._gpu.note_gradient(tensor)
            with FakeGpuMode(self._gpu):
                return hook(move(tensor, kind))

        return run

    def _to(self, func: Any, tensor: Tensor, args: Any, kwargs: Any) -> Tensor:
        from_gpu = to_gpu = on_gpu(tensor)
        copies = kwargs.pop("copy", False)
        dtype, order, later = None, None, bool(kwargs.get("non_blocking"))
        if func is not Tensor.to:
            to_gpu = func is Tensor.cuda
        elif args and isinstance(args[0], Tensor):
            to_gpu, dtype = isinstance(args[0], OnGpu), args[0].dtype
        else:
            device, dtype, later, order = torch._C._nn._parse_to(*args, **kwargs)
            to_gpu = from_gpu if device is None else device.type == "cuda"
            if to_gpu and device is not None:
                self._gpu.check_device(device)
        order = order or torch.preserve_format
        result = Tensor.to(tensor, dtype or tensor.dtype, copy=copies, memory_format=order)
        if to_gpu != from_gpu and result.data_ptr() == tensor.data_ptr():
            result = result.clone()
        is_copy = result is not tensor
        if not is_dtensor(result):
            result = result.as_subclass(OnGpu if to_gpu else Tensor)
        if is_copy and (from_gpu or to_gpu):
            self._launch("to", [tensor], [pin(result) if later and not to_gpu else result])
        if from_gpu != to_gpu and not later:
            self._gpu.wait()
            forget_accesses(result)
        return result

    def _is_blocking_copy(self, args: Any, kwargs: Any) -> bool:
        kinds = {isinstance(t, OnGpu) for t in args[:2]}
        return len(kinds) == 2 and not (kwargs.get("non_blocking") or args[2:] == (True,))


class HostGenerator(torch.Generator):
    """Draws on the CPU, whatever device it is asked for."""

    def __new__(cls, device: object = "cpu") -> HostGenerator:
        return super().__new__(cls, "cpu")


def hooked(gpu: FakeGpu, method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a hook in the simulation, since autograd calls hooks outside of any mode."""

    def call(self, *args):
        with FakeGpuMode(gpu):
            return method(self, *(move(arg, OnGpu) for arg in args))

    return call


def interpreted(gpu: FakeGpu, launch: Callable[..., None]) -> Callable[..., None]:
    """Wrap `triton_launch.launch`, so that it works on the host and counts as one GPU operation."""
    lock = threading.Lock()  # the interpreter has global state

    def read_bytes(tensor: Tensor) -> Tensor:
        values = tensor.detach().as_subclass(Tensor).flatten()
        return torch.empty(len(values), dtype=values.dtype).copy_(values).view(torch.uint8)

    def launch_on_host(name: str, grid: tuple[int, ...], *arguments: Any, **constants: int) -> None:
        tensors = collect_tensors(arguments)
        assert all(map(on_gpu, tensors)), f"{name}: a kernel cannot read a tensor on the cpu"
        with lock, torch._C.DisableTorchFunction():
            before = [read_bytes(tensor) for tensor in tensors]
            launch(name, grid, *move(arguments, Tensor), **constants)
            pairs = zip(tensors, before, strict=True)
            changed = [tensor for tensor, old in pairs if not read_bytes(tensor).equal(old)]
        gpu.stream.launch(name, tensors, changed)

    return launch_on_host


@contextlib.contextmanager
def one_gpu(monkeypatch: pytest.MonkeyPatch, *, interprets: bool = False) -> Iterator[FakeGpu]:
    """Simulate one GPU for every rank and for every thread that starts inside the block.

    With `interprets`, the fused kernels are checked and launched as on a real GPU. The process must
    have been started with TRITON_INTERPRET=1, which Triton reads when it is imported.
    """
    gpu = FakeGpu()
    run, start, outside = threading.Thread.run, threading.Thread.start, threading.current_thread()
    origins = {}
    matmul_precision = torch.get_float32_matmul_precision()

    def start_tracked(thread: threading.Thread) -> None:
        host = Host(dict(gpu.host.clock)) if thread.name.startswith("rank-") else gpu.host
        origins[thread] = host, threading.current_thread() is not outside
        start(thread)

    def run_simulated(thread: threading.Thread) -> None:
        host, elsewhere = origins.pop(thread, (gpu.host, False))
        gpu.start_thread(host, elsewhere=elsewhere)
        with contextlib.nullcontext() if thread.name.startswith(AUTOGRAD) else FakeGpuMode(gpu):
            run(thread)

    stubs = {
        "device_count": lambda: 1,
        "get_device_properties": lambda _: describe_gpu("simulated"),
        "get_device_name": lambda _: "simulated",
        "get_device_capability": lambda _: (9, 0),
        "current_device": gpu.current_device,
        "set_device": gpu.set_device,
        "synchronize": gpu.synchronize,
        "Stream": gpu.create_stream,
        "Event": lambda **_: FakeEvent(gpu),
        "device": gpu.use_device,
        "stream": gpu.use_stream,
        "is_current_stream_capturing": lambda: False,
        "current_stream": gpu.current_stream,
        "default_stream": lambda *_: gpu.default_stream,
        "get_rng_state": lambda *_: torch.zeros(16, dtype=torch.uint8),
        "set_rng_state": lambda *_: None,
        "manual_seed_all": lambda _: None,
        "check_error": lambda _: None,
        "cudart": lambda: SimpleNamespace(
            cudaHostRegister=gpu.register_host_memory,
            cudaHostUnregister=lambda address: REGISTERED.pop(address, None),
        ),
    }
    group = torch.optim.Optimizer._group_tensors_by_device_and_dtype

    def grouped(lists, with_indices=False):
        """Group by the simulated device, since torch looks at the real memory."""
        groups = group(lists, with_indices)
        return {(lists[0][0].device, dtype): rest for (_, dtype), rest in groups.items()}

    from_dlpack = dlpack.from_dlpack

    def shared(tensor):
        """Return the same memory in a new storage, on the same simulated device."""
        if on_gpu(tensor) and gpu.current_device() != GPU.index:
            raise BufferError("Can't export tensors on a different CUDA device index")
        with torch._C.DisableTorchFunction():
            alias = from_dlpack(tensor.as_subclass(Tensor)).as_subclass(type(tensor))
            alias.untyped_storage().memory = find_memory(tensor)
        return alias

    class Autocast(torch.autocast):
        """Counts autocast on the GPU and leaves it off, since the values are the CPU's."""

        def __init__(self, device_type, dtype=None, enabled=True, cache_enabled=None):
            if device_type == "cuda" and enabled:
                gpu.autocasts += 1
                enabled = False
            super().__init__(device_type, dtype, enabled, cache_enabled)

    with monkeypatch.context() as patch:
        patch.setattr(torch, "autocast", Autocast)
        for name, value in stubs.items():
            patch.setattr(torch.cuda, name, value)
        patch.setattr(
            torch.optim.Optimizer, "_group_tensors_by_device_and_dtype", staticmethod(grouped)
        )
        if interprets:
            patch.setattr(triton_launch, "launch", interpreted(gpu, triton_launch.launch))
        else:
            patch.setattr(triton_launch, "find_kernel_failure", lambda *_: "the GPU is simulated")
        patch.setattr(torch, "Generator", HostGenerator)
        patch.setattr(torch.autograd.Variable, "_execution_engine", gpu)
        patch.setattr(dlpack, "from_dlpack", shared)
        patch.setattr(threading.Thread, "run", run_simulated)
        patch.setattr(threading.Thread, "start", start_tracked)
        patch.setattr(
            GradientReducer,
            "_accumulate_grad_pre_hook",
            hooked(gpu, GradientReducer._accumulate_grad_pre_hook),
        )
        patch.setattr(
            BackwardCoordinator,
            "_reduce_after_backward",
            hooked(gpu, BackwardCoordinator._reduce_after_backward),
        )
        torch.__future__.set_overwrite_module_params_on_conversion(True)
        try:
            with FakeGpuMode(gpu):
                yield gpu
            assert not gpu.strays, f"contexts on another rank's GPU, opened by {gpu.strays}"
        finally:
            REGISTERED.clear()
            # Ranks that are threads restore each other's setting.
            if torch.get_float32_matmul_precision() != matmul_precision:
                torch.set_float32_matmul_precision(matmul_precision)
            torch.__future__.set_overwrite_module_params_on_conversion(False)
