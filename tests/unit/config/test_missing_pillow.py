"""A missing Pillow is reported before the job waits in the queue."""

from __future__ import annotations

import sys

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.config.example_configs import EXAMPLES_DIR

IMAGES = str(EXAMPLES_DIR / "image-folder.toml")
SUBMIT = ["submit", IMAGES, "--time", "1:00:00", "--dry-run", "--site", "generic-slurm"]


@pytest.mark.parametrize(
    ("argv", "warns"),
    [
        (["check", IMAGES], True),
        (["check", str(EXAMPLES_DIR / "full.toml")], False),
        (SUBMIT, True),
        ([*SUBMIT, "--container", "image.sif"], False),
        ([*SUBMIT, "--site", "./site.toml"], False),
    ],
)
def test_missing_pillow_is_reported_only_if_this_python_will_read_the_images(
    argv, warns, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))  # an installed Apptainer would refuse the empty image
    (tmp_path / "image.sif").touch()
    (tmp_path / "site.toml").write_text('scheduler = "slurm"\nsetup = ["source venv/bin/activate"]')
    monkeypatch.setitem(sys.modules, "PIL", None)
    assert run_command_line(argv) == 0
    assert ("pip install pillow" in capsys.readouterr().err) == warns


def test_an_installed_pillow_is_not_mentioned(capsys):
    pytest.importorskip("PIL")
    assert run_command_line(["check", IMAGES]) == 0
    assert "Pillow" not in capsys.readouterr().err
