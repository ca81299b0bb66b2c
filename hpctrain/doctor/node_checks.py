"""Doctor checks of the nodes: rank placement, CPU cores, GPUs, resource limits and local disks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from hpctrain.doctor.check_result import Finding
from hpctrain.doctor.filesystem_type import MEMORY_FILESYSTEMS, SHARED_FILESYSTEMS
from hpctrain.doctor.system_info import Facts, FilesystemInfo
from hpctrain.host.open_files import estimate_open_files
from hpctrain.host.worker_sockets import MAX_TMPDIR_LENGTH
from hpctrain.transport import gpu_assignment
from hpctrain.transport.topology import (
    Topology,
    format_count_with_noun,
    format_int_ranges,
    format_ranks,
)
from hpctrain.units import format_memory, join_truncated

_MIN_SHM_BYTES = 65 << 20  # just above Docker's default of 64 MiB
_MIN_TMP_BYTES = 256 << 20
_MAX_SHOWN_NODES = 4
_UNLIMITED = -1  # `getrlimit` returns this value if there is no limit.
_MIN_OPEN_FILES = 1024
_OVERSUBSCRIPTION_HINT = (
    "start fewer ranks per node, set OMP_NUM_THREADS lower, or ask for more cores "
    "(srun --cpus-per-task, PBS ncpus)"
)
_BINDING_HINT = "let each rank have its own cores: mpirun --bind-to none, srun --cpus-per-task=C"


def check_rank_placement(ranks: Sequence[Facts], topology: Topology) -> Iterator[Finding]:
    """Check that ranks are spread evenly over all allocated nodes, with distinct host names."""
    if ranks[0].mpi is None:
        return
    by_node = topology.ranks_by_node
    hosts = [topology.hosts[members[0]] for members in by_node]
    sizes = [len(members) for members in by_node]
    shown = join_truncated([f"{host} ({n})" for host, n in zip(hosts, sizes, strict=True)], shown=6)
    values = {"hosts": hosts, "ranks_per_node": sizes}
    yield Finding("nodes", "ok", f"{topology.describe()}: {shown}", values=values)
    if len(set(sizes)) > 1:
        text = f"uneven: between {min(sizes)} and {max(sizes)} ranks per node"
        fix = "equal numbers make full use of every node: srun --ntasks-per-node, mpirun --map-by "
        fix += "ppr:R:node, PBS mpiprocs"
        yield Finding("nodes", "note", text, fix, values)
    for host in sorted({host for host in hosts if hosts.count(host) > 1}):
        leaders = [members[0] for members in by_node if topology.hosts[members[0]] == host]
        kernels = {ranks[leader].boot_id for leader in leaders}
        if len(kernels) == 1 and None not in kernels:
            text = f"{format_ranks(leaders)} run on one machine ({host}), but MPI sees "
            text += f"{len(leaders)} nodes: their containers do not share memory"
            fix = "start the containers of a node with one namespace: apptainer exec --sharens"
        else:
            text = f"{len(leaders)} nodes have the host name {host}"
            fix = "give every node its own host name; launchers, logs and NCCL rely on it"
        yield Finding("nodes", "warning", text, fix, {"host": host, "ranks": leaders})
    allocation = ranks[0].allocation
    if allocation and allocation.nodes and allocation.nodes > topology.n_nodes:
        text = f"the job has {allocation.nodes} nodes, the ranks run on {topology.n_nodes} of them"
        fix = "start ranks on every node: srun --ntasks-per-node, mpirun --map-by ppr:R:node"
        yield Finding("nodes", "warning", text, fix)


def check_cpu_oversubscription(ranks: Sequence[Facts], topology: Topology) -> Iterator[Finding]:
    """Check that the threads of each node's ranks do not oversubscribe the cores they may use."""
    crowded = []
    for members in topology.ranks_by_node:
        if finding := _find_cpu_oversubscription([ranks[r] for r in members if ranks[r].cores]):
            crowded.append(finding)
    yield from crowded[:_MAX_SHOWN_NODES]
    if len(crowded) > _MAX_SHOWN_NODES:
        yield Finding(
            "cores", "warning", f"the same on {len(crowded) - _MAX_SHOWN_NODES} more nodes"
        )
    known = [rank for rank in ranks if rank.cores]
    if known and not crowded:
        counts = _format_min_max([len(rank.cores or ()) for rank in known])
        threads = sorted({rank.omp_threads or 0 for rank in known})
        setting = ", ".join(str(number or "not set") for number in threads)
        n_masks = len({(topology.node_of[rank.rank], tuple(rank.cores or ())) for rank in known})
        whose = "each rank" if n_masks == len(known) else "each node, shared by its ranks"
        text = f"{counts} for {whose} (logical processors), OMP_NUM_THREADS {setting}"
        yield Finding("cores", "ok", text, values={"omp_num_threads": threads})


def _find_cpu_oversubscription(members: Sequence[Facts]) -> Finding | None:
    """Return a warning if one node's ranks run more threads than they have cores, else None."""
    if not members:
        return None
    host = members[0].host
    by_mask: dict[tuple[int, ...], list[Facts]] = {}
    for member in members:
        by_mask.setdefault(tuple(member.cores or ()), []).append(member)
    cpus = {core for mask in by_mask for core in mask}
    for mask, sharing in by_mask.items():
        threads = sum(member.omp_threads or 1 for member in sharing)
        is_bound = len(mask) < len(cpus) or len(mask) < (members[0].cores_of_node or 0)
        if is_bound:
            names = format_ranks([member.rank for member in sharing])
            if threads > len(mask):
                prefix = f"all {len(sharing)} " if len(sharing) > 1 else ""
                noun = "cores" if len(mask) > 1 else "core"
                bound = f"bound to {noun} {format_int_ranges(mask)}"
                text = f"{names} on {host}: {prefix}{bound} with {threads} threads in all"
                values = {"host": host, "cores": list(mask), "threads": threads}
                return Finding("cores", "warning", text, _BINDING_HINT, values)
    threads = sum(member.omp_threads or 1 for member in members)
    if threads <= len(cpus):
        return None
    counts = _format_min_max([member.omp_threads or 1 for member in members])
    text = f"{format_count_with_noun(len(members), 'rank')} x {counts} thread(s) on the "
    text += f"{format_count_with_noun(len(cpus), 'core')} of {host}: they slow each other down"
    values = {"host": host, "cores": sorted(cpus), "threads": threads}
    return Finding("cores", "warning", text, _OVERSUBSCRIPTION_HINT, values)


def _has_intel_gpus(rank: Facts) -> bool:
    """Return whether a rank's node has Intel GPUs.

    This is decided from the device files in /dev, or from what torch reports if there are none.
    """
    if rank.gpus and rank.gpus.devices:
        return gpu_assignment.are_intel_devices(rank.gpus.devices)
    return bool(rank.probe and rank.probe.torch and rank.probe.torch.get("xpu"))


def check_one_gpu_per_rank(ranks: Sequence[Facts], topology: Topology) -> Iterator[Finding]:
    """Check that every rank can use a GPU of its own, attached near its CPU cores."""
    with_gpus = [r for r in ranks if r.gpus and r.gpus.devices and not _has_intel_gpus(r)]
    if not with_gpus:
        yield from _report_no_supported_gpus(ranks)
        return
    if unusable := [r for r in with_gpus if r.gpus and not r.gpus.torch_count]:
        yield _report_unusable_gpus(unusable)
        return
    if lacking := [rank.rank for rank in ranks if rank not in with_gpus]:
        fix = 'request GPUs on every node, or set train.device = "cpu"'
        yield Finding("gpus", "fault", f"{format_ranks(lacking)} see no GPU, the others do", fix)
    visible = {rank.rank: rank.gpus.seen if rank.gpus else [] for rank in ranks}
    assigned = _assign_gpus_on_all_nodes(visible, topology)
    gpuless = [rank for rank, index in assigned.items() if index is None and rank not in lacking]
    if gpuless:
        yield _report_too_few_gpus(ranks, topology, visible, gpuless)
    yield from _check_gpu_cpu_affinity(ranks, assigned)
    if not (lacking or gpuless):
        settings = sorted({r.gpus.visible or "no restriction" for r in with_gpus if r.gpus})
        text = f"one for each rank ({join_truncated(settings, shown=3)})"
        yield Finding("gpus", "ok", text, values={"devices": len(ranks)})


def _report_no_supported_gpus(ranks: Sequence[Facts]) -> Iterator[Finding]:
    """Report that the nodes have only Intel GPUs or none, unless a rank could not be probed."""
    if intel := list(dict.fromkeys(rank.host for rank in ranks if _has_intel_gpus(rank))):
        text = f"{', '.join(intel)}: {gpu_assignment.INTEL_UNSUPPORTED}"
        yield Finding("gpus", "warning", text, gpu_assignment.CPU_HINT, {"hosts": intel})
        return
    if any(rank.gpus is None for rank in ranks):
        return
    text = "none: no device file of NVIDIA or AMD on any node"
    yield Finding("gpus", "note", text, values={"devices": 0})


def _report_unusable_gpus(unusable: Sequence[Facts]) -> Finding:
    """Report ranks that have GPU device files although torch sees no GPU."""
    names = format_ranks([r.rank for r in unusable])
    text = f"{names}: device files are there, torch sees no GPU"
    fix = "install a torch built for these GPUs, and check CUDA_VISIBLE_DEVICES"
    if any(r.container and r.container.kind == "apptainer" for r in unusable):
        fix = "use apptainer exec --nv (or --rocm)"
    return Finding("gpus", "warning", text, fix)


def _assign_gpus_on_all_nodes(
    visible: Mapping[int, Sequence[str]], topology: Topology
) -> dict[int, int | None]:
    """Return the index of the GPU that each rank would train on, or None if none is left for it."""
    assigned: dict[int, int | None] = {}
    for members in topology.ranks_by_node:
        indices = gpu_assignment.assign_gpus_to_ranks([visible[member] for member in members])
        assigned.update(zip(members, indices, strict=True))
    return assigned


def _report_too_few_gpus(
    ranks: Sequence[Facts],
    topology: Topology,
    visible: Mapping[int, Sequence[str]],
    gpuless: list[int],
) -> Finding:
    """Report the ranks in `gpuless`, which see GPUs but would have to share one."""
    first = ranks[gpuless[0]]
    members = topology.ranks_on_node(topology.node_of[first.rank])
    shown = {gpu for member in members for gpu in visible[member]}
    text = f"{format_ranks(gpuless)} would have no GPU of their own "
    text += f"({first.host}: {len(members)} ranks, {len(shown)} GPU(s) shown to them): "
    text += 'train.device = "auto" refuses this'
    fix = "start one rank per GPU; show them all GPUs (unset CUDA_VISIBLE_DEVICES, or srun "
    fix += '--gpus-per-node=N --gpu-bind=none); or set train.device = "cpu"'
    values = {"ranks": gpuless, "host": first.host, "gpus": sorted(shown)}
    return Finding("gpus", "fault", text, fix, values)


def _check_gpu_cpu_affinity(
    ranks: Sequence[Facts], assigned: Mapping[int, int | None]
) -> Iterator[Finding]:
    """Warn about ranks whose GPU is attached to CPU cores that the rank may not use."""
    far = []
    for member, index in assigned.items():
        rank = ranks[member]
        if index is None or rank.gpus is None or len(rank.gpus.near) <= index:
            continue
        near = rank.gpus.near[index]
        if near and rank.cores and not set(near) & set(rank.cores):
            far.append((member, near))
    if far:
        first, near = far[0]
        affected = [member for member, _ in far]
        text = f"{format_ranks(affected)}: the GPU is attached to other cores "
        text += f"than the rank may use (rank {first} on {ranks[first].host}: cores "
        text += f"{format_int_ranges(ranks[first].cores or [])}, GPU at {format_int_ranges(near)})"
        # Binding GPUs to tasks can hide a rank's peers from NCCL.
        fix = "srun --gpus-per-node=N --gpu-bind=none --cpu-bind=none, or mpirun --bind-to none"
        yield Finding("gpus", "warning", text, fix, {"ranks": affected})


def check_resource_limits(ranks: Sequence[Facts]) -> Iterator[Finding]:
    """Check the limits on locked memory, which RDMA needs, and on open files."""
    if tight := [r for r in ranks if r.fabric and r.memlock_bytes not in (None, _UNLIMITED)]:
        least = min(rank.memlock_bytes or 0 for rank in tight)
        text = f"{format_ranks([r.rank for r in tight])}: at most {format_memory(least)} of locked "
        text += f"memory, and there is {tight[0].fabric[0]}, which needs it for RDMA"
        fix = "ulimit -l unlimited in the job script, and with PALS mpiexec --rlimits "
        fix += "CORE,CPU,MEMLOCK; where that is refused, the site must allow it"
        yield Finding("limits", "warning", text, fix, {"memlock_bytes": least})
    needed = max(_MIN_OPEN_FILES, estimate_open_files(len(ranks), len({r.host for r in ranks})))
    few = [r for r in ranks if r.open_files is not None and 0 <= r.open_files < needed]
    if few:
        least = min(rank.open_files or 0 for rank in few)
        text = f"{format_ranks([r.rank for r in few])}: at most {least} open files"
        fix = f"ask the site for a hard limit of at least {needed} (ulimit -Hn shows it)"
        yield Finding("limits", "warning", text, fix)
    if not tight and not few and ranks[0].memlock_bytes is not None:
        locked = ranks[0].memlock_bytes
        shown = "unlimited" if locked == _UNLIMITED else format_memory(locked)
        text = f"locked memory {shown}, open files {ranks[0].open_files}"
        values = {"memlock_bytes": locked, "open_files": ranks[0].open_files}
        yield Finding("limits", "ok", text, values=values)


def check_tmpdir_usable(ranks: Sequence[Facts]) -> Iterator[Finding]:
    """Check that the temporary directory (TMPDIR) suits MPI and DataLoader workers.

    It must be writable, on the node's own disk, have free space, and have a short path.
    """
    by_host = {r.host: r.temporary for r in ranks if r.temporary}
    for host, info in by_host.items():
        if not info.writable:
            text = "cannot be written"
            fix = "set TMPDIR to a folder on the node's own disk"
        elif info.free_bytes < _MIN_TMP_BYTES:
            text = f"{format_memory(info.free_bytes)} free"
            fix = "clean it up, or set TMPDIR to a folder with more free space"
        elif info.type in SHARED_FILESYSTEMS:
            text = f"on {info.type}, which is slow for MPI's files and refuses its sockets"
            fix = "set TMPDIR to a folder on the node's own disk, e.g. /tmp"
        else:
            continue
        yield Finding("temporary", "warning", f"{info.folder} on {host}: {text}", fix)
        return
    length = max(r.tmpdir_letters or 0 for r in ranks)
    if length > MAX_TMPDIR_LENGTH:
        text = f"TMPDIR has {length} characters, but DataLoader workers allow at most "
        text += f"{MAX_TMPDIR_LENGTH}: the DataLoader would hang"
        fix = "export TMPDIR=$(mktemp -d /tmp/XXXXXX)"
        yield Finding("temporary", "warning", text, fix, {"letters": length})
        return
    if by_host:
        yield Finding("temporary", "ok", _format_free_space(list(by_host.values())))


def check_dev_shm_free_space(ranks: Sequence[Facts]) -> Iterator[Finding]:
    """Check that /dev/shm, through which a node's ranks communicate, has enough free space."""
    by_host = {r.host: r.shared_memory for r in ranks if r.shared_memory}
    for host, info in by_host.items():
        if info.free_bytes < _MIN_SHM_BYTES:
            free = format_memory(info.free_bytes)
            total = format_memory(info.total_bytes)
            text = f"/dev/shm on {host}: {free} of {total} free"
            fix = "docker run --shm-size=4g; or remove what dead jobs left there"
            values = {"host": host, "free_bytes": info.free_bytes}
            yield Finding("shared_memory", "warning", text, fix, values)
            return
    if by_host:
        yield Finding("shared_memory", "ok", _format_free_space(list(by_host.values())))


def _format_free_space(spaces: Sequence[FilesystemInfo]) -> str:
    least = min(spaces, key=lambda space: space.free_bytes)
    in_memory = least.type in MEMORY_FILESYSTEMS and least.folder != "/dev/shm"
    at_least = "at least " if len(spaces) > 1 else ""
    kind = least.type or "unknown type"
    if in_memory:
        kind += " (in memory)"
    return f"{least.folder}: {kind}, {at_least}{format_memory(least.free_bytes)} free"


def _format_min_max(numbers: Sequence[int]) -> str:
    low, high = min(numbers), max(numbers)
    return str(low) if low == high else f"{low} to {high}"
