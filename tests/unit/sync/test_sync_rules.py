"""Every rule on threads, 1 to 8 ranks: on one node, on two that interleave, on one node each."""

from __future__ import annotations

import pytest
import torch

from hpctrain.sync import Average, Downpour, Elastic, Leader
from hpctrain.transport.threads import run_threads
from tests.contract import rules

POLLED = {
    "downpour": Downpour(),
    "elastic": Elastic(asynchronous=True),
    "leader": Leader(asynchronous=True, every=2),
}


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 4, 8])
@pytest.mark.parametrize("name", rules.CASES)
def test_rules_match_their_textbook_formulas(name, size):
    case = rules.CASES[name]
    # With one or two ranks, some of the three layouts are the same.
    for n_nodes in sorted({1, min(2, size), size}):
        nodes = [rank % n_nodes for rank in range(size)]
        run_threads(size, lambda comm: rules.equals_textbook(comm, case), node_of=nodes)


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3, 8])
def test_two_level_averaging_matches_its_reference_formula(size):
    run_threads(
        size, rules.two_level_averaging_equals_textbook, node_of=[rank // 2 for rank in range(size)]
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", rules.CASES)
def test_one_rank_is_a_no_op(name):
    case = rules.CASES[name]
    if not getattr(case.rule, "outer", None):
        run_threads(2, lambda comm: rules.one_rank_is_a_no_op(comm, case.rule, case.dtype))


@pytest.mark.slow
@pytest.mark.parametrize("name", rules.CASES)
def test_a_restored_rule_continues_identically(name):
    case = rules.CASES[name]
    run_threads(3, lambda comm: rules.state_continues_bitwise(comm, case.rule, case.dtype))


@pytest.mark.slow
@pytest.mark.parametrize("node_of", [[0, 1], [0, 1, 2], [0, 0, 1, 1], [0, 1, 2, 3, 4, 5, 6, 7]])
def test_an_int4_average_is_quantized_between_nodes(node_of):
    rule, size = Average(every=3, wire_dtype="int4"), len(node_of)
    case = rules.Case(rule, rules.int4_average(node_of), dtype=torch.float32)
    run_threads(size, lambda comm: rules.equals_textbook(comm, case), node_of=node_of)
    run_threads(
        size, lambda comm: rules.state_continues_bitwise(comm, rule, case.dtype), node_of=node_of
    )
    run_threads(2, lambda comm: rules.one_rank_is_a_no_op(comm, rule, case.dtype))


@pytest.mark.parametrize("name", POLLED)
def test_asynchronous_rules_are_a_no_op_on_one_rank(name):
    run_threads(2, lambda comm: rules.one_rank_is_a_no_op(comm, POLLED[name]))
