"""Argument parsing of `python -m tests.cluster`, the virtual cluster's command line."""

from __future__ import annotations

import pytest

from tests.cluster.__main__ import parse


def test_command_after_the_separator_keeps_further_dashes():
    command = ["hpctrain", "submit", "--site", "a", "--", "python", "own.py"]
    args = parse(["on", "head", "--", *command])
    assert (args.node, args.words) == ("head", command)
    args = parse(["--name", "b", "run", "-n", "4", "--per-node", "1", "--", "hpctrain"])
    assert (args.name, args.n, args.per_node, args.words) == ("b", 4, 1, ["hpctrain"])
    assert parse(["on", "node1", "hostname"]).words == ["hostname"]
    with pytest.raises(SystemExit):
        parse(["on", "head", "--"])
