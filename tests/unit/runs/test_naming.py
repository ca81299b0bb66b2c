"""Default names of runs, from the names of their files."""

from __future__ import annotations

import io
import os
import re

import pytest

from hpctrain.cli.console_output import print_escaped
from hpctrain.config.toml_read import parse_toml
from hpctrain.runs.run_names import RUN_NAME_RE, make_run_name

LONG = "resnet20-lr0.1-bs1024-wd5e-4-momentum0.9-cosine-seed1-topk-density0.01"


@pytest.mark.parametrize(("stem", "name"), [
    ("my", "my"), ("my run", "my-run"), ("a.b_c-1", "a.b_c-1"), ("my run (2)", "my-run--2-"),
])  # fmt: skip
def test_run_names_of_the_first_release_are_unchanged(stem, name):
    assert make_run_name(stem) == name


@pytest.mark.parametrize(
    ("stem", "start"),
    [
        ("Müller", "Muller-"),
        ("数据", "run-"),
        ("_try", "try-"),
        ("(2) my", "run-2-my-"),
        (LONG, LONG[:50]),
        ("x" * 250, "x" * 50),
        ("", "run-"),
        ("\udcff", "run-"),
    ],
)
def test_every_file_name_gives_a_valid_run_name(stem, start):
    name = make_run_name(stem)
    assert re.match(RUN_NAME_RE, name)
    assert name.startswith(start)


def test_different_file_names_give_different_run_names():
    stems = ["try", "_try", "__try", "数据", "数据2", "据数", f"{LONG}-a", f"{LONG}-b"]
    assert len({make_run_name(stem) for stem in stems}) == len(stems)


@pytest.mark.parametrize("folder", ["Mu-ller-001", "Mu-ller", "Mu-ller.job", "Mu-ller-seed-1"])
def test_both_forms_of_an_accent_give_one_name_but_released_runs_keep_theirs(folder, tmp_path):
    composed = make_run_name("M\xfcller", tmp_path)
    assert make_run_name("Mu\u0308ller", tmp_path) == composed
    (tmp_path / folder).mkdir()
    assert make_run_name("Mu\u0308ller", tmp_path) == "Mu-ller"
    assert make_run_name("M\xfcller", tmp_path) == composed


def test_a_new_run_is_not_mistaken_for_a_released_one(tmp_path):
    name = make_run_name("Zoe\u0308", tmp_path)
    (tmp_path / f"{name}-001").mkdir()
    assert make_run_name("Zoe\u0308", tmp_path) == name


def test_an_ascii_locale_gives_the_same_name_and_prints_valid_toml(monkeypatch):
    name = make_run_name("M\xfcller")
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsencode", lambda text: text.encode("ascii"))
        assert make_run_name("M\xfcller") == name
    output = io.TextIOWrapper(io.BytesIO(), "ascii")
    print_escaped('targets = "Gr\xf6\xdfe \U0001f600"', file=output)
    output.seek(0)
    assert parse_toml(output.read(), "output") == {"targets": "Gr\xf6\xdfe \U0001f600"}
