"""Chooses each rank's device and CPU threads, and sets the numerical options of GPUs."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from typing import Any, Literal

import numpy as np
import torch

from hpctrain.config_base import Precision, Train
from hpctrain.control.cpu_affinity import find_cpu_affinity
from hpctrain.errors import BackendError, ConfigError, MissingGpuError, MixedGpusError, warn_user
from hpctrain.transport import gpu_assignment
from hpctrain.transport.communicator import Communicator

# These operations have no kernels for bfloat16, and only the CPU's autocast widens their inputs.
_LINALG = """cholesky cholesky_ex cond det eig eigh eigvals eigvalsh householder_product inv inv_ex
ldl_factor ldl_factor_ex ldl_solve lstsq lu lu_factor lu_factor_ex lu_solve matrix_rank pinv qr
slogdet solve solve_ex solve_triangular svd svdvals tensorinv tensorsolve"""
_OTHERS = """cholesky_inverse cholesky_solve complex det geqrf inverse istft logdet lu_solve
nanquantile ormqr pinverse polar quantile slogdet stft view_as_complex"""
_FFTS = [f"fft_{name}" for name in torch.fft.__all__ if name.endswith(("fft", "fft2", "fftn"))]
_registering = threading.Lock()  # ranks may be threads


def choose_device(
    setting: Literal["auto", "cpu", "cuda"], comm: Communicator, *, share: bool = False
) -> torch.device:
    """Return the CPU or this rank's GPU, the same kind of device on all ranks. Collective.

    "auto" uses GPUs wherever there are any: a node with too few of them is an error, not a reason
    to train on its CPU. If torch cannot use the GPUs that exist, a warning says so.

    Args:
        setting: The value of `train.device`.
        comm: All ranks.
        share: `train.share_gpus`: a rank without a GPU of its own shares that of another rank.

    Raises:
        BackendError: On all ranks, if one of them has no GPU of its own, or an Intel GPU.
    """
    if setting == "cpu":
        return torch.device("cpu")
    node = comm.node()
    visible = gpu_assignment.visible_gpu_ids()
    node_gpus = node.allgather_json((visible, gpu_assignment.gpus_near_own_cpu_cores()))
    visible_by_rank, nearby_by_rank = zip(*node_gpus, strict=True)
    index = gpu_assignment.assign_gpus_to_ranks(visible_by_rank, nearby_by_rank)[node.rank]
    if index is None and share and visible:
        index = node.rank % len(visible)
    # One min all-reduce finds whether no rank sees a GPU, and the first rank that has no GPU of its
    # own.
    rank_if_lacking = comm.rank if index is None else comm.size
    minima = np.array([not visible, rank_if_lacking], dtype=np.int32)
    comm.allreduce(minima, "min")
    none_anywhere, first_lacking = minima.tolist()
    if setting == "auto" and none_anywhere:
        _warn_about_unused_gpus(comm)
        return torch.device("cpu")
    if index is None or first_lacking < comm.size:
        _raise_if_nodes_differ(comm, has_gpu=index is not None)
        raise BackendError(
            f'train.device = "{setting}" needs a GPU for each rank, and rank {first_lacking} on '
            f"{comm.topology.hosts[first_lacking]} finds none that is not another rank's. Start "
            'fewer ranks per node, ask the scheduler for more GPUs, set train.device = "cpu", or '
            "let ranks share GPUs with train.share_gpus = true"
        )
    device = torch.device("cuda", index)
    torch.cuda.set_device(device)
    return device


def _raise_if_nodes_differ(comm: Communicator, *, has_gpu: bool) -> None:
    """Raise `MissingGpuError` if a node lacks a GPU, unlike another with at least as many ranks.

    Collective.
    """
    have_gpu = comm.allgather_json(has_gpu)
    nodes = comm.topology.ranks_by_node
    complete = [ranks for ranks in nodes if all(have_gpu[rank] for rank in ranks)]
    most_ranks = max(map(len, complete), default=0)
    if any(len(ranks) > most_ranks for ranks in nodes):
        return  # a node may simply have too many ranks
    rank = have_gpu.index(False)
    error = MissingGpuError(
        f"rank {rank} on {comm.topology.hosts[rank]} needs a GPU and finds none, unlike the "
        "ranks of other nodes. Check that node's GPUs, or run without the node"
    )
    error.is_own = not has_gpu
    raise error


def _warn_about_unused_gpus(comm: Communicator) -> None:
    """Warn that GPUs exist which torch cannot use, or raise if they are Intel's. Collective."""
    hardware = comm.allgather_json(
        (gpu_assignment.has_intel_gpu(), gpu_assignment.list_gpu_device_files())
    )
    for host, (has_intel, files) in zip(comm.topology.hosts, hardware, strict=True):
        if has_intel:
            raise BackendError(
                f"{host} has {gpu_assignment.INTEL_UNSUPPORTED}; {gpu_assignment.CPU_HINT}"
            )
        if gpu_assignment.are_intel_devices(files) and comm.rank == 0:
            warn_user(f"training on processors: {host} has {gpu_assignment.INTEL_UNSUPPORTED}")
        elif files and comm.rank == 0:
            warn_user(
                f"training on processors: {host} has GPUs ({', '.join(files)}), and torch "
                f"{torch.__version__} sees none. Ask the scheduler for them, and install a torch "
                'built for them; or set train.device = "cpu"'
            )
        if files:
            break  # one warning is enough


def check_same_gpu_model(comm: Communicator, device: torch.device, kind: str) -> None:
    """Check that all GPUs are one model, since models draw different random numbers. Collective.

    Args:
        comm: The ranks that must draw the same numbers.
        device: This rank's device.
        kind: The kind of the regularizer that draws them, for the message.

    Raises:
        MixedGpusError: On all ranks, if the models differ.
    """
    names = gpu_assignment.gather_gpu_models(comm, device)
    if len(names) > 1:
        raise MixedGpusError(
            f'[[regularizer]] kind = "{kind}" needs the same random numbers on all ranks, and '
            f"these GPUs draw different ones: {', '.join(names)}. Ask for GPUs of one model, or "
            'set train.device = "cpu"'
        )


@contextmanager
def apply_tf32_and_determinism(
    train: Train, device: torch.device, *, fixed_shapes: bool
) -> Iterator[None]:
    """Set TF32, deterministic algorithms and cuDNN autotuning inside the block. Local.

    With `fixed_shapes` cuDNN benchmarks its kernels, which it repeats for each new shape. These
    settings and the number of threads are restored afterwards.

    Raises:
        ConfigError: Reduced precision is configured, and `train.device = "auto"` chose the CPU.
    """
    precision = train.precision_on(device.type)
    if precision != "float32" and train.device == "auto" and device.type == "cpu":
        raise ConfigError(
            f'train.precision = "{train.precision}" is for GPUs and this run is on the CPU; set it '
            'to "float32", or set train.device = "cpu" explicitly to use "bfloat16" there'
        )
    deterministic = torch.get_deterministic_debug_mode()
    threads = torch.get_num_threads()
    autotunes = torch.backends.cudnn.benchmark
    torch.backends.cudnn.benchmark = (autotunes or fixed_shapes) and not train.deterministic
    if train.deterministic:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # deterministic cuBLAS
        torch.use_deterministic_algorithms(True)
    try:
        with apply_tf32(precision):
            yield
    finally:
        torch.set_deterministic_debug_mode(deterministic)
        torch.set_num_threads(threads)
        torch.backends.cudnn.benchmark = autotunes


def autocast_to_bfloat16(device_type: str) -> torch.autocast:
    """Return the context for mixed precision, in which FFTs and `linalg` get float32. Local."""
    if device_type == "cuda":
        with _registering:
            _register_kernels()
    return torch.autocast(device_type, torch.bfloat16)


@cache  # The kernels last as long as their library. Unlike a mode, they act in recomputed layers.
def _register_kernels() -> torch.library.Library:
    library = torch.library.Library("aten", "IMPL")
    for name in [*_FFTS, *(f"linalg_{name}" for name in _LINALG.split()), *_OTHERS.split()]:
        packet = getattr(torch.ops.aten, name)
        for operation in (getattr(packet, overload) for overload in packet.overloads()):
            library.impl(operation, partial(_call_widened, operation), "AutocastCUDA")
    return library


def _call_widened(operation: Any, *arguments: Any, **options: Any) -> Any:
    widened = [x.float() if getattr(x, "dtype", None) == torch.bfloat16 else x for x in arguments]
    with torch.autocast("cuda", enabled=False):
        return operation(*widened, **options)


@contextmanager
def apply_tf32(precision: Precision) -> Iterator[None]:
    """Allow or forbid TF32 inside the block, and restore the script's settings after it. Local.

    Newer releases of torch have `fp32_precision` for each operation beside the two older switches,
    and refuse to read an older switch that disagrees with it. So both kinds are set.
    """
    if precision == "pytorch":
        yield
        return
    allowed = precision != "float32"
    cudnn: Any = torch.backends.cudnn
    operations: list[Any] = []
    if hasattr(cudnn, "conv"):
        mkldnn: Any = torch.backends.mkldnn
        operations = [torch.backends.cuda.matmul, mkldnn.matmul, cudnn.conv, cudnn.rnn]
    precisions = [operation.fp32_precision for operation in operations]
    # These are torch's defaults, which `fp32_precision` leaves unchanged.
    matmul_precision = "highest"
    cudnn_allowed_tf32 = True
    with suppress(RuntimeError):
        matmul_precision = torch.get_float32_matmul_precision()
    with suppress(RuntimeError):
        cudnn_allowed_tf32 = cudnn.allow_tf32
    torch.set_float32_matmul_precision("high" if allowed else "highest")
    cudnn.allow_tf32 = allowed
    for operation in operations:
        operation.fp32_precision = "tf32" if allowed else "ieee"
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(matmul_precision)
        cudnn.allow_tf32 = cudnn_allowed_tf32
        for operation, precision in zip(operations, precisions, strict=True):
            operation.fp32_precision = "none"  # inherits from the backend, as it may have before
            if operation.fp32_precision != precision:
                operation.fp32_precision = precision


def has_native_bfloat16(device: torch.device) -> bool:
    """Return True if a GPU has matrix units for bfloat16."""
    return torch.version.hip is not None or torch.cuda.get_device_capability(device) >= (8, 0)


def suggest_gpu_speedups(train: Train, device: torch.device) -> str | None:
    """Suggest settings that are off but would speed up GPU training: bfloat16, torch.compile.

    Returns None if there is nothing to suggest. Local.
    """
    if device.type == "cpu":
        return None
    keys = []
    is_full = train.precision_on(device.type) in ("float32", "pytorch")
    if is_full and train.dtype == "float32" and has_native_bfloat16(device):
        other = "" if torch.version.hip else ' (or "tf32")'
        keys.append(f'train.precision = "bfloat16"{other} for its matrix units')
    if not train.compile:
        keys.append("train.compile = true for fewer and larger kernels")
    return "; ".join(keys) or None


def describe_device(device: torch.device) -> str:
    """Return the device's name for the startup summary, with a hint if GPUs stay unused. Local."""
    idle = device.type == "cpu" and torch.cuda.device_count() > 0
    return f'{device} (there are GPUs: train.device = "auto" takes them)' if idle else str(device)


def set_thread_count(configured: int | None, comm: Communicator) -> int:
    """Set and return the number of torch threads of this rank. Collective over the node.

    The default is OMP_NUM_THREADS, or else this rank's share of the cores that it may use. A
    launcher may have bound each rank to its own cores, or left all cores of the job to all ranks.
    """
    rank_cores = find_cpu_affinity(comm).rank_cores
    if configured is None and "OMP_NUM_THREADS" in os.environ:
        return torch.get_num_threads()
    threads = configured or rank_cores
    torch.set_num_threads(threads)
    return threads
