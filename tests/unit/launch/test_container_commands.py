"""`python -m tests.cluster`: whose words are whose."""

from __future__ import annotations

import pytest

from tests.cluster.__main__ import parse


def test_a_command_keeps_its_own_dashes():
    own = ["hpctrain", "submit", "--site", "a", "--", "python", "own.py"]
    given = parse(["on", "head", "--", *own])
    assert (given.node, given.words) == ("head", own)
    given = parse(["--name", "b", "run", "-n", "4", "--per-node", "1", "--", "hpctrain"])
    assert (given.name, given.n, given.per_node, given.words) == ("b", 4, 1, ["hpctrain"])
    assert parse(["on", "node1", "hostname"]).words == ["hostname"]
    with pytest.raises(SystemExit):
        parse(["on", "head", "--"])
