"""The contract of every exchange on threads: gradients are conserved, and all ranks agree."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from contract import exchanges, topk
from contract.rig import ExchangeCase

from hpctrain.exchange import Dense
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads

LAYOUTS = [[0], [0, 1], [0, 0], [0, 1, 0], [0, 1, 2], [0, 1, 1, 0], [0, 1, 2, 3]]
EIGHT = [0, 1, 2, 0, 1, 0, 0, 3]
Check = Callable[[Communicator, ExchangeCase], None]


def rotate_layouts(
    checks: list[Check],
    rows: list[ExchangeCase],
    times: int = 1,
    layouts: list[list[int]] = LAYOUTS,
) -> list[object]:
    """Pair every check and case with some of the node layouts, in rotation."""
    cases = []
    for i, check in enumerate(checks):
        for j, row in enumerate(rows):
            for turn in range(times):
                node_of = layouts[(i + j + 3 * turn) % len(layouts)]
                name = f"{check.__name__}-{row}-{''.join(map(str, node_of))}"
                cases.append(pytest.param(check, row, node_of, id=name))
    return cases


def run(check: Check, row: ExchangeCase, node_of: list[int]) -> None:
    run_threads(
        len(node_of), lambda comm: check(exchanges.replica_comm(comm, row), row), node_of=node_of
    )


FIRST, *OTHERS = exchanges.CHECKS
ALL = exchanges.ROWS + exchanges.VARIANTS


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "row", "node_of"), rotate_layouts([FIRST], ALL, 2, [*LAYOUTS, EIGHT])
)
def test_applied_updates_and_residuals_conserve_the_gradient(
    check: Check, row: ExchangeCase, node_of: list[int]
) -> None:
    run(check, row, node_of)


@pytest.mark.cross_product(
    "odd_models_and_gradients-gather-uint32-float32-update-feedback-0110",
    "odd_models_and_gradients-owner-uint32-float32-gradient-012",
    "odd_models_and_gradients-gather-block16-float16-update-warmup_steps-adamw-00",
    "loaded_residual_is_sent-auto-012",
)
@pytest.mark.slow
@pytest.mark.parametrize(("check", "row", "node_of"), rotate_layouts(OTHERS, ALL))
def test_each_exchange_passes_the_contract_check(
    check: Check, row: ExchangeCase, node_of: list[int]
) -> None:
    if check is exchanges.state_continues_bitwise and exchanges.depends_on_timing(row.config):
        pytest.skip("this exchange decides by measured times, so two runs may differ")
    if check is exchanges.sums_that_overflow_are_refused and (len(node_of) == 1 or not row.sums):
        pytest.skip("nothing is summed, so nothing can overflow")
    run(check, row, node_of)


@pytest.mark.slow
@pytest.mark.parametrize(("check", "row", "node_of"), rotate_layouts(topk.CHECKS, topk.ROWS))
def test_topk_passes_its_contract_check(
    check: Check, row: ExchangeCase, node_of: list[int]
) -> None:
    run(check, row, node_of)


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize("row", topk.ROWS[1::4], ids=str)
@pytest.mark.parametrize("node_of", [[0], [0, 1, 0]], ids=lambda node_of: f"{len(node_of)}")
def test_topk_works_with_torch_optimizers(row: ExchangeCase, node_of: list[int]) -> None:
    run(exchanges.works_with_torch_optimizers, row, node_of)


@pytest.mark.slow
@pytest.mark.parametrize("row", [row for row in topk.ROWS if row.config.xi_every], ids=str)
def test_a_non_finite_step_changes_nothing_while_the_topk_error_is_measured(
    row: ExchangeCase,
) -> None:
    run(exchanges.non_finite_step_changes_nothing, row, [0, 1, 2])


TELESCOPE: list[Check] = [topk.updates_plus_residual_follow_sgd]


@pytest.mark.slow
@pytest.mark.parametrize(("check", "row", "node_of"), rotate_layouts(TELESCOPE, topk.TELESCOPES))
def test_updates_plus_residual_follow_sgd(
    check: Check, row: ExchangeCase, node_of: list[int]
) -> None:
    run(check, row, node_of)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "row", "node_of"),
    rotate_layouts([topk.updates_plus_residual_follow_adamw], topk.ADAMW),
)
def test_updates_plus_residual_follow_adamw(
    check: Check, row: ExchangeCase, node_of: list[int]
) -> None:
    run(check, row, node_of)


TEXTBOOK = [topk.gather_is_the_textbook_algorithm]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "row", "node_of"), rotate_layouts(TEXTBOOK, topk.TEXTBOOK, 4, [*LAYOUTS, EIGHT])
)
def test_topk_allgather_matches_the_reference_algorithm(
    check: Check, row: ExchangeCase, node_of: list[int]
) -> None:
    run(check, row, node_of)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "row", "node_of"), rotate_layouts([topk.exactly_k_elements_are_sent], topk.EXACT, 2)
)
def test_exactly_k_elements_are_sent(check: Check, row: ExchangeCase, node_of: list[int]) -> None:
    run(check, row, node_of)


@pytest.mark.slow
@pytest.mark.parametrize("row", topk.AUTO, ids=str)
def test_a_dense_step_between_sparse_ones_sends_the_residual(row: ExchangeCase) -> None:
    run(topk.a_dense_step_sends_the_residual, row, [0, 1, 1, 2])


def test_without_feedback_there_is_no_residual_on_three_nodes() -> None:
    row = topk.topk("auto", "uint32", "float32", "gradient", feedback=False)
    run(FIRST, row, [0, 1, 2])


@pytest.mark.parametrize("mib", [0.0, -4.0])
def test_a_non_positive_bucket_size_is_refused(mib: float) -> None:
    with pytest.raises(ValueError, match="is not positive; leave it out, or set"):
        Dense(bucket_mib=mib)
