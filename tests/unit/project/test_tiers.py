"""CI's sample of a test's cases leaves out no value."""

from itertools import product
from types import SimpleNamespace

import pytest

from tests.support.tiers import cover_values, find_cases


def test_a_cross_product_keeps_every_value_and_rotates_the_shorter_parameter():
    rows = [set(row) for row in product("abcd", (1, 2))]
    assert [rows[index] for index in cover_values(rows)] == [{"a", 1}, {"b", 2}, {"c", 1}, {"d", 2}]


def test_a_marker_that_names_an_unknown_case_is_an_error():
    case = SimpleNamespace(originalname="test_x", callspec=SimpleNamespace(id="dense"))
    assert find_cases([case], ["dense"]) == [case]
    with pytest.raises(pytest.UsageError, match=r"test_x has no cases \['topk'\].*'dense'"):
        find_cases([case], ["topk"])
