"""Keeps OpenMP's binding variables from confining a rank. Importing this module loads no torch.

With OMP_PLACES=cores or one of its relatives, OpenMP pins the thread that loads torch to the first
core of the process. Unbound ranks then all compute on the same core, and every thread and worker
that a rank starts later inherits that core. So the variables are removed, and the rank's threads
may use all cores that its launcher gave it. A list of cores in a variable still confines the rank.
"""

from __future__ import annotations

import ctypes
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from hpctrain.host.launcher_env import detect_launcher_from_env, detect_torch_launcher

REMOVED_ENV = "HPCTRAIN_REMOVED_BINDING"
"""Environment variable that holds the removed settings, also for the program of `hpctrain run`."""
BINDING_VARIABLES = (
    "KMP_AFFINITY",
    "OMP_PLACES",
    "GOMP_CPU_AFFINITY",
    "OMP_PROC_BIND",
    "KMP_HW_SUBSET",
    "KMP_PLACE_THREADS",
)
"""The variables of OpenMP, Intel and GNU. Of several lists of cores, the first counts."""
_KMP_BINDS = re.compile(r"compact|scatter|balanced|explicit|logical|physical")
_PLACE = re.compile(r"(!?)(?:\{([^{}]*)\}|(\d+))(?::(\d+))?(?::(-?\d+))?(?:,|$)")
_RUNTIME = re.compile(r"/\S*/lib(?:g|i)?omp5?[-.][^/\s]*$", re.MULTILINE)


class OpenMpBinding:
    """What `release_openmp_binding` has found in this process."""

    pins_new_threads = False
    """True if OpenMP had read the variables already, and goes on pinning the threads it starts."""
    pins_main_thread = False
    """True if OpenMP has pinned the main thread, and the cores that it had before are unknown."""


def release_openmp_binding() -> None:
    """Remove OpenMP's binding variables, and undo the pinning that they have caused. Local.

    No thread leaves the cores that the process has inherited. This is complete only before torch is
    imported, and does nothing if no such variable is set.
    """
    settings = _find_binding_settings()
    if not settings or not hasattr(os, "sched_getaffinity"):
        return
    for name in settings:
        del os.environ[name]
    os.environ[REMOVED_ENV] = "; ".join(f"{name}={value}" for name, value in settings.items())

    current = os.sched_getaffinity(0)
    inherited = current
    pinned = [current]
    for runtime in _find_binding_runtimes():
        OpenMpBinding.pins_new_threads = True
        places = _list_places(runtime)
        pinned += places
        if places[:1] != [current]:  # the script has chosen other cores since
            continue
        if "OMP_PLACES" in settings or "GOMP_CPU_AFFINITY" not in settings:
            inherited = inherited.union(*places)  # the places divide the inherited cores
        elif runtime.omp_get_num_procs() == len(parent_cores := _find_parent_cores()):
            inherited = parent_cores
        else:  # GNU's list ignores the launcher's binding, of which only the size is left
            OpenMpBinding.pins_main_thread = True
            return

    cores = (_find_listed_cores() & inherited) or inherited
    for thread in map(int, os.listdir("/proc/self/task")):
        with suppress(OSError):  # the thread has ended
            # A thread with other cores was bound on purpose, by the script or a library.
            if os.sched_getaffinity(thread) in (inherited, *pinned):
                os.sched_setaffinity(thread, cores)


def release_openmp_binding_of_rank() -> None:
    """Call `release_openmp_binding` if a launcher has started this process. Local.

    Any other process may only submit a job or load a model, and is left alone until it trains.
    """
    if detect_launcher_from_env().family != "none" or detect_torch_launcher():
        release_openmp_binding()


def describe_removed_binding() -> str:
    """Return the removed settings, such as "OMP_PLACES=cores", or "" if there were none."""
    return os.environ.get(REMOVED_ENV, "")


def is_confined_by_list() -> bool:
    """Return True if a removed variable lists exactly the cores that this rank may use."""
    return _find_listed_cores() == os.sched_getaffinity(0)


def _find_listed_cores() -> set[int]:
    """Return the cores of the first removed variable that lists some."""
    lists = map(_parse_listed_cores, describe_removed_binding().split("; "))
    return next(filter(None, lists), set())


def _find_binding_settings() -> dict[str, str]:
    """Return the variables that would make an OpenMP runtime pin threads, with their values."""
    settings = {name: os.environ[name] for name in BINDING_VARIABLES if os.environ.get(name)}
    if not _KMP_BINDS.search(settings.get("KMP_AFFINITY", "").lower()):
        settings.pop("KMP_AFFINITY", None)
    if settings.get("OMP_PROC_BIND", "").strip().lower() == "false":  # this turns the others off
        settings = {name: value for name, value in settings.items() if name.startswith("KMP_")}
    return settings


def _parse_listed_cores(setting: str) -> set[int]:
    """Return the cores that a variable lists by number; none for a word such as "cores"."""
    name, _, value = setting.partition("=")
    try:
        if name == "OMP_PLACES":
            return _parse_places("".join(value.split()))
        if name == "GOMP_CPU_AFFINITY":
            return _parse_ranges(value)
        if listed := re.search(r"proclist\s*=\s*\[(.*?)\]", value):
            return _parse_ranges(listed[1])
    except ValueError:  # a stride of zero; OpenMP ignores an invalid list too
        pass
    return set()


def _parse_ranges(text: str) -> set[int]:
    """Parse a list in the format of GNU and Intel, such as "0 2-3 4-15:2"."""
    cores: set[int] = set()
    for first, last, stride in re.findall(r"(\d+)(?:-(\d+)(?::(\d+))?)?", text):
        cores.update(range(int(first), int(last or first) + 1, int(stride or 1)))
    return cores


def _parse_places(text: str) -> set[int]:
    """Parse OpenMP's list of intervals, such as "{0:2}:4:2,!{2,3}", and return all its cores.

    An interval is a core or a list in braces, a number of repetitions, and a stride.
    """
    cores: set[int] = set()
    position = 0
    while position < len(text):
        interval = _PLACE.match(text, position)
        if not interval:
            return set()
        excludes, inner, core, count, stride = interval.groups()
        first = _parse_places(inner) if core is None else {int(core)}
        shifts = [repetition * int(stride or 1) for repetition in range(int(count or 1))]
        named = {number + shift for number in first for shift in shifts}
        cores = cores - named if excludes else cores | named
        position = interval.end()
    return cores


def _find_binding_runtimes() -> Iterator[ctypes.CDLL]:
    """Yield the OpenMP libraries that this process has loaded, and that pin their threads."""
    for path in set(_RUNTIME.findall(Path("/proc/self/maps").read_text())):
        try:
            runtime = ctypes.CDLL(path, os.RTLD_NOLOAD | os.RTLD_LAZY)
        except OSError:  # another library has a similar name
            continue
        # A runtime before OpenMP 4.5 cannot list its places.
        if hasattr(runtime, "omp_get_num_places") and runtime.omp_get_proc_bind():
            yield runtime


def _list_places(runtime: ctypes.CDLL) -> list[set[int]]:
    """Return the cores of each place to which an OpenMP runtime pins a thread."""
    places = []
    for place in range(runtime.omp_get_num_places()):
        cores = (ctypes.c_int * runtime.omp_get_place_num_procs(place))()
        runtime.omp_get_place_proc_ids(place, cores)
        places.append(set(cores))
    return places


def _find_parent_cores() -> set[int]:
    """Return the cores that an unbound rank inherits from its launcher; none if unknown."""
    try:
        return os.sched_getaffinity(os.getppid())
    except OSError:
        return set()
