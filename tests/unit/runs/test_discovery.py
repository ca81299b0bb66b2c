"""Runs are found in folders that several people share."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from hpctrain.runs.find_runs import METRICS_FILE, expand_run_folder_patterns, find_run_folders

NOBODY = 65534


@pytest.fixture
def shared(tmp_path, monkeypatch):
    """The working folder of somebody who may read one run of three."""
    for name in ("closed", "mine", "secret"):
        (tmp_path / name).mkdir()
        (tmp_path / name / METRICS_FILE).touch()
    tmp_path.chmod(0o755)
    (tmp_path / "secret" / METRICS_FILE).chmod(0)
    (tmp_path / "closed").chmod(0)
    monkeypatch.chdir(tmp_path)
    me = os.geteuid()
    if me == 0:
        os.seteuid(NOBODY)
    yield
    os.seteuid(me)
    (tmp_path / "closed").chmod(0o755)


@pytest.mark.usefixtures("shared")
def test_unreadable_folders_do_not_hide_other_runs():
    assert find_run_folders(Path(), METRICS_FILE) == [Path("mine"), Path("secret")]
    assert expand_run_folder_patterns(["."]) == ([Path("mine")], [Path("secret")])
    assert expand_run_folder_patterns(["*"]) == ([Path("mine")], [Path("closed"), Path("secret")])
