"""The lists of cores in OpenMP's variables. tests/faults/test_job_start.py starts whole jobs."""

import os

import pytest

from hpctrain.host import openmp_binding
from hpctrain.host.openmp_binding import BINDING_VARIABLES, release_openmp_binding

INHERITED = set(range(8))


@pytest.fixture
def masks(monkeypatch):
    """The cores that threads are given, in a process whose environment is a copy."""
    given = []
    unbound = {name: value for name, value in os.environ.items() if name not in BINDING_VARIABLES}
    monkeypatch.setattr(os, "environ", unbound)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: INHERITED)
    monkeypatch.setattr(os, "sched_setaffinity", lambda _, cores: given.append(cores))
    monkeypatch.setattr(openmp_binding, "_find_binding_runtimes", list)
    return given


@pytest.mark.parametrize(
    ("name", "value", "cores"),
    [
        ("OMP_PLACES", "cores", INHERITED),
        ("OMP_PLACES", "threads(2)", INHERITED),
        ("OMP_PROC_BIND", "spread,close", INHERITED),
        ("KMP_AFFINITY", "granularity=fine,compact,1,0", INHERITED),
        ("KMP_HW_SUBSET", "2c,1t", INHERITED),
        ("OMP_PLACES", "{1}, {3,4}", {1, 3, 4}),
        ("OMP_PLACES", "{0:2}:2:4", {0, 1, 4, 5}),
        ("OMP_PLACES", "{7}:3:-2", {3, 5, 7}),
        ("OMP_PLACES", "{0:4,!1},{6},!{6}", {0, 2, 3}),
        ("OMP_PLACES", "{6:4}", {6, 7}),
        ("OMP_PLACES", "{64}", INHERITED),
        ("GOMP_CPU_AFFINITY", "0 3-7:2", {0, 3, 5, 7}),
        ("KMP_AFFINITY", "explicit,proclist=[1,{2,3},6-7],granularity=fine", {1, 2, 3, 6, 7}),
    ],
)
def test_a_variable_is_removed_and_only_its_list_confines_the_rank(name, value, cores, masks):
    os.environ[name] = value
    release_openmp_binding()
    assert name not in os.environ
    assert masks[0] == cores
    assert openmp_binding.describe_removed_binding() == f"{name}={value}"


@pytest.mark.parametrize(
    "variables",
    [{}, {"OMP_PROC_BIND": "FALSE", "OMP_PLACES": "{1}"}, {"KMP_AFFINITY": "verbose,disabled"}],
)
def test_variables_that_pin_nothing_stay(variables, masks):
    os.environ.update(variables)
    release_openmp_binding()
    assert variables.items() <= os.environ.items()
    assert not masks


def test_importing_hpctrain_changes_only_a_launched_process(masks):
    os.environ["OMP_PLACES"] = "cores"
    openmp_binding.release_openmp_binding_of_rank()
    assert "OMP_PLACES" in os.environ
    os.environ |= {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "2"}
    openmp_binding.release_openmp_binding_of_rank()
    assert "OMP_PLACES" not in os.environ
