"""Grouping of ranks by NUMA domain, on a fake sysfs tree."""

import pytest

from hpctrain.errors import UsageError
from hpctrain.transport.numa import current_numa_domain, group_ranks_by_numa
from hpctrain.transport.topology import Topology


@pytest.fixture
def machine(tmp_path):
    for number, cores in enumerate(("0-3,8\n", "4-7,9-11\n", "\n")):
        (tmp_path / f"node{number}").mkdir()
        (tmp_path / f"node{number}" / "cpulist").write_text(cores)
    return tmp_path


@pytest.mark.parametrize(
    ("cores", "domain"), [({1, 8}, 0), ({4, 5, 10}, 1), ({3, 4}, None), ({12}, None)]
)
def test_the_numa_domain_is_the_one_that_holds_all_bound_cores(machine, cores, domain):
    assert current_numa_domain(cores, machine) == domain


def test_ranks_are_grouped_by_node_and_numa_domain():
    topology = Topology.from_node_labels([0, 1, 0, 1, 0])
    assert group_ranks_by_numa([0, 0, 1, 0, 0], topology) == (0, 1, 2, 1, 0)


def test_numa_grouping_refuses_an_unbound_rank():
    with pytest.raises(UsageError, match="rank 1 on node0 is not"):
        group_ranks_by_numa([0, None], Topology.from_node_labels([0, 0]))
