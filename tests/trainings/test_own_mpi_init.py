"""A script that initializes MPI itself learns that hpctrain cannot select the ring."""

import pytest

OWN_INIT = "from mpi4py import MPI"
START = "import hpctrain; hpctrain.rank()"


@pytest.mark.parametrize(
    ("first", "second", "ring", "warnings"),
    [(OWN_INIT, START, "always", 1), (OWN_INIT, START, "never", 0), (START, OWN_INIT, "always", 0)],
)
def test_initializing_mpi_first_warns_once_if_the_ring_cannot_be_selected(
    run_ranks, tmp_path, first, second, ring, warnings
):
    script = tmp_path / "train.py"
    script.write_text(f"{first}\n{second}\nprint(MPI.Get_library_version())")
    ended = run_ranks(2, script, env={"HPCTRAIN_RING": ring})
    assert ended.returncode == 0, ended.stderr
    if "Open MPI" not in ended.stdout:
        pytest.skip("under other libraries, hpctrain's ring needs no setting before MPI_Init")
    assert ended.stderr.count("cannot select the ring") == warnings


def test_a_requested_ring_that_a_site_overrides_gets_one_warning(run_ranks):
    site = {"OMPI_MCA_coll_han_priority": "0", "I_MPI_ADJUST_ALLREDUCE": "2"}
    ended = run_ranks(2, "-c", START, env=site | {"HPCTRAIN_RING": "always"})
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count("HPCTRAIN_RING=always, but") == 1
