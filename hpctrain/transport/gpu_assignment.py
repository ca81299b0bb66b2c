"""Assign the GPUs of a node to its ranks, by device identity rather than by device index.

Schedulers and launchers expose GPUs in many ways: as an index, a UUID or a MIG instance in
CUDA_VISIBLE_DEVICES, in ROCR_VISIBLE_DEVICES on AMD, or by a device cgroup without any variable.
Ranks therefore compare the identities of the devices that torch shows them.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.errors import BackendError
from hpctrain.transport.numa import parse_cpu_list

if TYPE_CHECKING:
    import torch

    from hpctrain.transport.communicator import Communicator

VISIBLE_DEVICES_ENVS = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
"""The environment variables that control which GPUs a process sees."""
_INTEL_VENDOR = "0x8086"
_INTEGRATED_GPU = "0000:00:02.0"
"""Intel's PCI vendor ID, and the PCI address of its integrated graphics."""
INTEL_UNSUPPORTED = "Intel GPUs, and hpctrain trains on those of NVIDIA and AMD only"
CPU_HINT = 'to train on CPUs, set train.device = "cpu", or omit hpctrain.device() in a custom loop'
_MIG_PREFIX = "MIG-"
_CONTAINER_ENV = "NVIDIA_VISIBLE_DEVICES"


def unique_gpu_id(index: int) -> str:
    """Return an ID of a GPU that is unique on its node and the same for all ranks. Local.

    Args:
        index: The device index in this rank's torch.
    """
    import torch

    from hpctrain.torch_compat import gpu_uuid_from_nvml

    id_lists = map(_split_env_var, VISIBLE_DEVICES_ENVS)
    visible = [texts[index] for texts in id_lists if len(texts) > index]
    in_container = _split_env_var(_CONTAINER_ENV)[index : index + 1]  # empty if not listed
    for text in visible[:1] + in_container:
        if text.startswith(_MIG_PREFIX):
            return text  # MIG instances of one GPU may share its UUID
    props = torch.cuda.get_device_properties(index)
    uuid = getattr(props, "uuid", None) or gpu_uuid_from_nvml(index)
    if uuid:
        name = str(uuid)
    elif visible:
        name = "/".join(visible)
    else:
        name = str(index)
    return _MIG_PREFIX + name if "MIG" in getattr(props, "name", "") else name


def visible_gpu_ids() -> list[str]:
    """Return the IDs of the GPUs that this rank sees, in torch's device order. Local.

    Raises:
        BackendError: torch cannot use them.
    """
    import torch

    try:
        return [unique_gpu_id(index) for index in range(torch.cuda.device_count())]
    except RuntimeError as error:
        raise BackendError(
            f"this node has GPUs that torch {torch.__version__} cannot use: {error}. Where the "
            "driver is too old, install a matching torch: pip install torch --index-url "
            'https://download.pytorch.org/whl/cu126; or train on CPUs: train.device = "cpu"'
        ) from error


def has_intel_gpu() -> bool:
    """Return whether torch finds a usable Intel GPU (XPU). Local."""
    import torch

    return hasattr(torch, "xpu") and torch.xpu.is_available()


def list_gpu_device_files(root: Path = Path("/")) -> list[str]:
    """Return the names of the node's GPU device files in /dev, accessible or not. Local.

    Intel GPUs count only if they are discrete cards, since no run is meant for integrated graphics.
    """
    dev = root / "dev"
    if nvidia_files := sorted(path.name for path in dev.glob("nvidia[0-9]*")):
        return nvidia_files
    if (dev / "kfd").exists():  # the device file of AMD's GPU driver
        return ["kfd"]
    return sorted(
        f"dri/{vendor.parents[1].name}"
        for vendor in root.glob("sys/class/drm/renderD*/device/vendor")
        if vendor.read_text().strip() == _INTEL_VENDOR
        and vendor.parent.resolve().name != _INTEGRATED_GPU
    )


def are_intel_devices(files: Sequence[str]) -> bool:
    """Return whether these GPU device file names belong to Intel GPUs. Local."""
    return any(name.startswith("dri/") for name in files)


def gpus_near_own_cpu_cores() -> list[int]:
    """Return the indices of the visible GPUs that are attached to this rank's CPU cores. Local."""
    import torch

    cores = os.sched_getaffinity(0)
    return [i for i in range(torch.cuda.device_count()) if not cores.isdisjoint(cores_near_gpu(i))]


def cores_near_gpu(index: int) -> list[int]:
    """Return the logical CPUs local to a GPU's PCI slot, or [] if they are unknown. Local."""
    import torch

    props = torch.cuda.get_device_properties(index)
    # Releases of torch before 2.6 do not report the PCI address.
    domain, bus, device = (getattr(props, f"pci_{p}_id", -1) for p in ("domain", "bus", "device"))
    address = f"{domain:04x}:{bus:02x}:{device:02x}.0"
    try:
        text = Path(f"/sys/bus/pci/devices/{address}/local_cpulist").read_text()
    except OSError:
        return []
    return sorted(parse_cpu_list(text))


def is_non_mig_gpu(gpu: str) -> bool:
    """Return whether a GPU ID names a full GPU rather than a MIG instance. Local."""
    return not gpu.startswith(_MIG_PREFIX)


def assign_gpus_to_ranks(
    visible: Sequence[Sequence[str]], near: Sequence[Collection[int]] = ()
) -> list[int | None]:
    """Assign a distinct GPU to every rank of a node, near its CPU cores where possible. Local.

    Args:
        visible: For each rank, the IDs of the GPUs that it sees.
        near: For each rank, the indices of those that are near its cores; () if unknown.

    Returns:
        For each rank an index into its visible GPUs, or None if other ranks took all of them.
    """
    near = near or [()] * len(visible)
    demand = Counter(gpus[i] for gpus, close in zip(visible, near, strict=True) for i in close)
    used: set[str] = set()
    assigned: list[int | None] = [None] * len(visible)
    # Ranks that see the fewest GPUs choose first, since the others have more alternatives.
    for rank in sorted(range(len(visible)), key=lambda rank: len(visible[rank])):
        if free := [index for index, gpu in enumerate(visible[rank]) if gpu not in used]:
            # Prefer a nearby GPU, then the one that is near to the fewest other ranks.
            best = min(free, key=lambda i: (i not in near[rank], demand[visible[rank][i]]))
            assigned[rank] = best
            used.add(visible[rank][best])
    return assigned


def use_device(device: torch.device) -> AbstractContextManager[object]:
    """Make a GPU the current device in a `with` block, since the script may not have set it.

    Local.
    """
    import torch

    return torch.cuda.device(device) if device.type == "cuda" else nullcontext()


def check_gpu_sharing(comm: Communicator, device: torch.device) -> None:
    """Check that no ranks share a GPU while another GPU of their node is idle. Collective.

    Args:
        comm: All ranks.
        device: The device of this rank's model.

    Raises:
        BackendError: On all ranks, if some do.
    """
    if comm.size == 1:
        return
    on_gpu = device.type == "cuda"
    local = (unique_gpu_id(device.index or 0), visible_gpu_ids()) if on_gpu else ("", [])
    used_gpu, visible_gpus = zip(*comm.allgather_json(local), strict=True)
    topology = comm.topology
    for ranks in topology.ranks_by_node:
        users = Counter(used_gpu[rank] for rank in ranks if used_gpu[rank])
        idle = {gpu for rank in ranks for gpu in visible_gpus[rank]} - users.keys()
        if idle and max(users.values(), default=0) > 1:
            shared, _ = users.most_common(1)[0]
            sharing = [rank for rank in ranks if used_gpu[rank] == shared]
            raise BackendError(
                f"ranks {', '.join(map(str, sharing))} on {topology.hosts[ranks[0]]} compute on "
                f"the same GPU, while {len(idle)} GPU(s) of that node stay idle. Put the model on "
                "the rank's own GPU before hpctrain gets it: model.to(hpctrain.device())"
            )


def _split_env_var(variable: str) -> list[str]:
    return [text.strip() for text in os.environ.get(variable, "").split(",") if text.strip()]


def gather_gpu_models(comm: Communicator, device: torch.device) -> list[str]:
    """Describe each kind of GPU that the ranks have; none on CPUs. Collective on GPUs.

    GPUs of one capability run the same machine code, and torch divides its work by the number of
    multiprocessors. If both are equal, so are the results, whatever the names and the memory.
    """
    import torch

    if device.type != "cuda":
        return []
    gpu = torch.cuda.get_device_properties(device)
    kind = f"capability {gpu.major}.{gpu.minor}, {gpu.multi_processor_count} multiprocessors"
    name_of = dict(comm.allgather_json([kind, gpu.name]))
    return sorted(f"{name} ({kind})" for kind, name in name_of.items())
