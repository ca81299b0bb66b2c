"""What a release consists of: its wheel, and the version wherever it stands."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import hpctrain

pytestmark = pytest.mark.cold  # their processes need no torch, so a fork server would not pay

ROOT = Path(__file__).resolve().parents[3]


def test_a_wheel_holds_nothing_of_an_earlier_build(tmp_path):
    for name in ("pyproject.toml", "README.md", "tools/fresh_build.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "hpctrain").mkdir()
    (tmp_path / "hpctrain" / "__init__.py").write_text('__version__ = "1.2.3"\n')
    left = tmp_path / "build" / "lib" / "hpctrain" / "removed.py"
    left.parent.mkdir(parents=True)
    left.touch()
    code = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    (wheel,) = (tmp_path / "dist").iterdir()
    assert wheel.name == "hpctrain-1.2.3-py3-none-any.whl"
    files = [name for name in zipfile.ZipFile(wheel).namelist() if name.endswith(".py")]
    assert files == ["hpctrain/__init__.py", "hpctrain/launch/image_source/tools/fresh_build.py"]


def test_the_citation_is_of_the_latest_release():
    latest = re.findall(r"^## \[([\d.]+)\]", (ROOT / "CHANGELOG.md").read_text(), re.M)[0]
    text = (ROOT / "CITATION.cff").read_text()
    assert re.findall(r"^version: (.+)$", text, re.M) == [latest]
    assert hpctrain.__version__ == latest or ".dev" in hpctrain.__version__
