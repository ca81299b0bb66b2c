"""hpctrain is on no package index, so no message or page may ask pip for it by name."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
BY_NAME = re.compile(r"""hpctrain\[\w|pip install (?:-\S+ )*["']?hpctrain(?![\w./-])""")
FILES = {
    "source": ["hpctrain/**/*.py", "tools/*.py", "containers/*", "Makefile"],
    "pages": ["README.md", "CONTRIBUTING.md", "docs/**/*.md", "docs/**/*.py"],
}


@pytest.mark.parametrize("kind", FILES)
def test_install_advice_names_the_missing_packages_rather_than_hpctrain(kind):
    result = [
        f"{file.relative_to(ROOT)}:{number}"
        for pattern in FILES[kind]
        for file in sorted(ROOT.glob(pattern))
        for number, line in enumerate(file.read_text().splitlines(), start=1)
        if BY_NAME.search(line)
    ]
    assert not result
