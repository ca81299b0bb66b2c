"""A dictionary under the keyword of a method is saved, unless it spells out a method."""

from __future__ import annotations

import pytest

from hpctrain.errors import UsageError
from hpctrain.transport.threads import run_threads
from tests.support.resuming import Script, run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "given",
    [
        {"exchange": {"kind": "dense", "wire_dtype": "int4"}},
        {"sync": {"kind": "average", "every": 8}},
        {"batch": {"kind": "diversity", "batch_max": 2048}},
    ],
)
def test_a_method_that_is_given_as_a_dictionary_is_refused(given, tmp_path):
    def script(comm):
        with pytest.raises(UsageError, match="give an object"):
            run(Script(given=given), comm, tmp_path)

    run_threads(2, script)


@pytest.mark.parametrize(
    "given",
    [
        {"batch": {"kind": "image", "count": 0}},
        {"sync": {"kind": "average", "rounds_done": 0}},
        {"settings": {"kind": "average", "every": 8}},
    ],
)
def test_any_other_dictionary_is_saved(given, tmp_path):
    def script(comm):
        assert run(Script(given=given), comm, tmp_path, stop_at=6) == 6
        run(Script(given=given), comm, tmp_path)

    run_threads(1, script)
