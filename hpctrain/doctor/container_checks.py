"""Doctor checks of containers: the image and its MPI family, namespaces and user packages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from hpctrain.doctor.check_result import Finding
from hpctrain.doctor.software_checks import detect_mpi_family
from hpctrain.doctor.system_info import Facts
from hpctrain.transport.topology import Topology, format_ranks

_LABEL_MPI = "org.hpctrain.mpi"
_SINGLE_COPY_ENVS = (
    "UCX_TLS",
    "OMPI_MCA_btl_vader_single_copy_mechanism",
    "OMPI_MCA_btl_sm_single_copy_mechanism",
    "OMPI_MCA_smsc",
)


def check_container_image(ranks: Sequence[Facts]) -> Iterator[Finding]:
    """Check that all ranks run in the same container image, built for the loaded MPI library."""
    outside = [rank.rank for rank in ranks if rank.container is None]
    if len(outside) == len(ranks):
        yield Finding("container", "ok", "none", values={"kind": None})
        return
    info = next(rank.container for rank in ranks if rank.container)
    values = info.model_dump()
    if outside:
        text = f"{format_ranks(outside)} run outside of the container of the others"
        fix = "start all ranks alike: mpirun -n 4 apptainer exec IMAGE hpctrain ..."
        yield Finding("container", "fault", text, fix, {"outside": outside})
        return
    images = sorted({r.container.image or "" for r in ranks if r.container})
    if len(images) > 1:
        text = f"ranks run in different images: {', '.join(images)}"
        yield Finding("container", "fault", text, "start all ranks from one image")
        return
    image = Path(info.image).name if info.image else "image unknown"
    yield Finding("container", "ok", f"{info.kind}, {image}", values=values)
    family = info.labels.get(_LABEL_MPI)
    mpi = ranks[0].mpi
    if family and mpi and detect_mpi_family(mpi.library) not in (family, None):
        text = f"the image was made for {family}, and the library in use is {mpi.library}: a bound "
        text += "host MPI of another family does not fit what was compiled in the image"
        fix = "use the image of the host's MPI family (docs/guides/apptainer.md)"
        yield Finding("container", "note", text, fix)


def check_user_namespaces(ranks: Sequence[Facts], topology: Topology) -> Iterator[Finding]:
    """Check that the containerized ranks of a node share one Linux user namespace.

    MPI needs that to copy messages directly between processes (cross-memory attach).
    """
    hosts = []
    for members in topology.ranks_by_node:
        spaces = {ranks[rank].user_namespace for rank in members} - {None}
        if len(spaces) > 1:
            hosts.append(ranks[members[0]].host)
    if not hosts:
        return
    settings = [name for name in _SINGLE_COPY_ENVS if name in ranks[0].settings]
    text = f"the ranks of a node ({hosts[0]}) are in different user namespaces"
    values = {"hosts": hosts, "settings": settings}
    if settings:
        text += f"; {' and '.join(settings)} set"
        yield Finding("namespaces", "note", text, values=values)
        return
    text += ': copies from process to process (CMA) fail with "Operation not permitted"'
    fix = "apptainer exec --sharens; or UCX_TLS=^cma,posix and, for Open MPI, "
    fix += "OMPI_MCA_btl_vader_single_copy_mechanism=none (4.x), OMPI_MCA_smsc=^cma (5.x)"
    yield Finding("namespaces", "warning", text, fix, values)


def check_user_site_packages(ranks: Sequence[Facts]) -> Iterator[Finding]:
    """Warn if Python in a container reads packages from ~/.local, which shadow the image's."""
    if leaking := [rank.rank for rank in ranks if rank.container and rank.user_site]:
        folder = ranks[leaking[0]].user_site
        text = f"{format_ranks(leaking)}: Python in the container also reads {folder}"
        fix = "set PYTHONNOUSERSITE=1"
        yield Finding("user_packages", "warning", text, fix, {"folder": folder})
