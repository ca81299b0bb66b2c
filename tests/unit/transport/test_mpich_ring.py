"""Where the ring runs under MPI libraries other than Open MPI."""

import pytest

from hpctrain.transport.mpich_ring import MpichRing

INTEL = "Intel(R) MPI Library 2021.18.1 for Linux* OS\n"
ALWAYS = {"HPCTRAIN_RING": "always"}


@pytest.mark.parametrize(
    ("mode", "has_fabric", "node_counts"),
    [("", False, [2]), ("", True, []), ("always", True, [1, 2]), ("never", False, [])],
)
def test_ring_allreduce_is_used_between_nodes_over_tcp_or_on_request(mode, has_fabric, node_counts):
    ring = MpichRing(INTEL, {"HPCTRAIN_RING": mode}, has_fabric)
    assert [n for n in (1, 2) if ring.applies(n)] == node_counts


@pytest.mark.parametrize(
    ("library", "values"),
    [
        (INTEL, ["0:0-1048575;8"]),
        ("MPICH Version:\t3.4.3\nMPICH Release date: x", ["nb", "gentran_ring"]),
        ("MPICH Version:      4.3.2\n", ["nb", "tsp_ring"]),
        ("MPI VERSION    : CRAY MPICH version 8.1.28.29 (ANL base 3.4a2)", []),
    ],
)
def test_forcing_the_ring_sets_only_variables_that_the_library_supports(library, values):
    assert list(MpichRing(library, ALWAYS, False).variables.values()) == values


@pytest.mark.parametrize(
    "name",
    [
        "I_MPI_ADJUST_ALLREDUCE",
        "I_MPI_TUNING_BIN",
        "MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM",
        "MPIR_CVAR_IALLREDUCE_INTRA_ALGORITHM",
        "MPIR_CVAR_CH4_COLL_SELECTION_TUNING_JSON_FILE",
        "MV2_INTER_ALLREDUCE_TUNING",
    ],
)
@pytest.mark.parametrize("asked", [{}, ALWAYS])
def test_a_sites_own_allreduce_tuning_is_kept_and_reported(name, asked):
    ring = MpichRing(INTEL, asked | {name: "2"}, False)
    assert not ring.resume("auto")
    assert not ring.applies(4)
    assert not ring.variables
    assert f"{name}=2" in ring.describe(is_ring=False)


@pytest.mark.parametrize(
    ("asked", "saved", "mode", "is_exact"),
    [
        ("", "never", "never", True),
        ("", "auto", "auto", True),
        ("", "always", "always", False),
        ("always", "always", "always", True),
        ("auto", "never", "auto", False),
    ],
)
def test_a_resume_keeps_the_saved_mode_unless_another_is_asked_for(asked, saved, mode, is_exact):
    ring = MpichRing(INTEL, {"HPCTRAIN_RING": asked}, False)
    assert ring.resume(saved) == is_exact
    assert ring.mode == mode


def test_the_eager_limit_rises_only_over_tcp_and_if_the_site_has_none():
    library = "MPICH Version:\t3.4.3\nMPICH Device:\tch3:nemesis"
    name = "MPIR_CVAR_CH3_EAGER_MAX_MSG_SIZE"
    assert MpichRing(library, {}, False).eager_limit == {name: "2097152"}
    assert not MpichRing(library, ALWAYS, True).eager_limit
    assert not MpichRing(library, {name: "1024"}, False).eager_limit


@pytest.mark.parametrize("has_fabric", [False, True])
def test_ranks_resume_with_one_algorithm_if_only_some_nodes_are_tuned(has_fabric):
    environments = [{"I_MPI_ADJUST_ALLREDUCE": "2"}, {}]
    rings = [MpichRing(INTEL, environ, has_fabric) for environ in environments]
    choices = [(ring.mode, ring.is_fixed) for ring in rings]
    for ring in rings:
        ring.agree(choices)
        assert not ring.resume("auto")
        assert not ring.applies(2)
