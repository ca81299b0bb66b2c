"""Which GPU of its node a rank computes on, told by what the devices are.

Schedulers and launchers show a rank its GPU in many ways: a number, a UUID or a part of a GPU (MIG)
in CUDA_VISIBLE_DEVICES, ROCR_VISIBLE_DEVICES on AMD, or a device cgroup and no variable at all. So
ranks compare the identities of the devices that torch shows them.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.errors import BackendError
from hpctrain.transport.numa import cores_in

if TYPE_CHECKING:
    import torch

    from hpctrain.transport.communicator import Communicator

VISIBLE = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
"""The variables by which GPUs are shown to a process."""
_INTEL_VENDOR, _INSIDE_PROCESSOR = "0x8086", "0000:00:02.0"
"""As PCI has them."""
INTEL = "Intel GPUs, and hpctrain trains on those of NVIDIA and AMD alone"
ON_PROCESSORS = (
    'to train on the processors, set train.device = "cpu", or leave hpctrain.device() out of a '
    "loop of your own"
)
_PART = "MIG-"
_OF_CONTAINERS = "NVIDIA_VISIBLE_DEVICES"


def identity(index: int) -> str:
    """A name that no other device of the node has, equal for all ranks that see it. Local.

    Args:
        index: As torch numbers the GPUs that this rank sees.
    """
    import torch

    from hpctrain.torch_compat import gpu_uuid_from_nvml

    shown = [texts[index] for name in VISIBLE if len(texts := _entries(name)) > index]
    in_container = _entries(_OF_CONTAINERS)[index : index + 1]
    for text in shown[:1] + in_container:
        if text.startswith(_PART):
            return text  # parts of one GPU may share its UUID
    found = torch.cuda.get_device_properties(index)
    uuid = getattr(found, "uuid", None) or gpu_uuid_from_nvml(index)
    name = str(uuid) if uuid else "/".join(shown) or str(index)
    return _PART + name if "MIG" in getattr(found, "name", "") else name


def identities() -> list[str]:
    """The GPUs that this rank sees, in torch's order. Local.

    Raises:
        BackendError: torch cannot use them.
    """
    import torch

    try:
        return [identity(index) for index in range(torch.cuda.device_count())]
    except RuntimeError as error:
        raise BackendError(
            f"this node has GPUs that torch {torch.__version__} cannot use: {error}. Where the "
            "driver is too old, take a torch for it: pip install torch --index-url "
            'https://download.pytorch.org/whl/cu126; or train on processors: train.device = "cpu"'
        ) from error


def has_intel() -> bool:
    """Whether torch could compute on a GPU of Intel's here. Local."""
    import torch

    return hasattr(torch, "xpu") and torch.xpu.is_available()


def device_files(root: Path = Path("/")) -> list[str]:
    """Names of the node's GPUs in /dev, whoever may use them. Local.

    Of Intel's only cards: the graphics inside a processor is nothing that a run was meant for.
    """
    dev = root / "dev"
    found = sorted(p.name for p in dev.glob("nvidia[0-9]*")) or ["kfd"][: (dev / "kfd").exists()]
    return found or sorted(
        f"dri/{vendor.parents[1].name}"
        for vendor in root.glob("sys/class/drm/renderD*/device/vendor")
        if vendor.read_text().strip() == _INTEL_VENDOR
        and vendor.parent.resolve().name != _INSIDE_PROCESSOR
    )


def are_intel(files: Sequence[str]) -> bool:
    """Whether these `device_files` are cards of Intel's. Local."""
    return any(name.startswith("dri/") for name in files)


def nearest() -> list[int]:
    """Which of the GPUs that this rank sees are plugged in next to its cores. Local."""
    import torch

    own = os.sched_getaffinity(0)
    return [i for i in range(torch.cuda.device_count()) if not own.isdisjoint(cores_near(i))]


def cores_near(index: int) -> list[int]:
    """The logical processors next to which a GPU is plugged in; empty where nobody says. Local."""
    import torch

    found = torch.cuda.get_device_properties(index)
    # Releases of torch before 2.6 do not tell.
    domain, bus, device = (getattr(found, f"pci_{p}_id", -1) for p in ("domain", "bus", "device"))
    address = f"{domain:04x}:{bus:02x}:{device:02x}.0"
    try:
        text = Path(f"/sys/bus/pci/devices/{address}/local_cpulist").read_text()
    except OSError:
        return []
    return sorted(cores_in(text))


def is_whole(gpu: str) -> bool:
    """Whether an identity is that of a whole GPU, and not of a part of one. Local."""
    return not gpu.startswith(_PART)


def share_out(
    seen: Sequence[Sequence[str]], near: Sequence[Collection[int]] = ()
) -> list[int | None]:
    """Give every rank of a node a GPU of its own, one next to its cores where it can be. Pure.

    Args:
        seen: For each rank the identities of the GPUs that it sees.
        near: For each rank which of these are next to its cores; (): nobody knows.

    Returns:
        For each rank an index into what it sees; None where the others have taken all of that.
    """
    near = near or [()] * len(seen)
    wanted = Counter(gpus[i] for gpus, close in zip(seen, near, strict=True) for i in close)
    taken: set[str] = set()
    own: list[int | None] = [None] * len(seen)
    # Who sees fewest chooses first: the others have more to choose from.
    for rank in sorted(range(len(seen)), key=lambda rank: len(seen[rank])):
        free = [index for index, gpu in enumerate(seen[rank]) if gpu not in taken]
        if free:
            # Else the one that fewest others are near to.
            best = min(free, key=lambda i: (i not in near[rank], wanted[seen[rank][i]]))
            own[rank] = best
            taken.add(seen[rank][best])
    return own


def require_apart(comm: Communicator, device: torch.device) -> None:
    """Collective. Refuse ranks that share a GPU while another one of their node has nothing to do.

    Args:
        comm: All ranks.
        device: Where this rank's model is.

    Raises:
        BackendError: on all ranks.
    """
    if comm.size == 1:
        return
    on_gpu = device.type == "cuda"
    told = comm.allgather_json((identity(device.index or 0), identities()) if on_gpu else ("", []))
    topology = comm.topology
    for node in range(topology.n_nodes):
        ranks = topology.ranks_on(node)
        users = Counter(told[rank][0] for rank in ranks if told[rank][0])
        idle = {gpu for rank in ranks for gpu in told[rank][1]} - users.keys()
        if idle and max(users.values(), default=0) > 1:
            shared = users.most_common(1)[0][0]
            sharing = [rank for rank in ranks if told[rank][0] == shared]
            raise BackendError(
                f"ranks {', '.join(map(str, sharing))} on {topology.hosts[ranks[0]]} compute on "
                f"the same GPU, and {len(idle)} of that node do nothing. Put the model on the "
                "rank's own before hpctrain gets it: model.to(hpctrain.device())"
            )


def _entries(variable: str) -> list[str]:
    return [text.strip() for text in os.environ.get(variable, "").split(",") if text.strip()]
