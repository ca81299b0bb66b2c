"""The figures of the documentation are drawn from the records that are kept."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

pytest.importorskip("matplotlib")

from benchmarks.figures import FIGURES, save_figure

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize("name", FIGURES)
def test_a_figure_is_drawn_from_its_records_and_embedded(name, tmp_path):
    save_figure(name, tmp_path / "figure.svg")
    assert "<svg" in (tmp_path / "figure.svg").read_text()
    assert (ROOT / "docs" / "figures" / f"{name}.svg").exists()
    pages = [*(ROOT / "docs").rglob("*.md"), *sorted(ROOT.glob("studies/*.md"))]
    embedded = rf"!\[[^\]]+\]\([./]*(docs/)?figures/{name}\.svg\)"
    assert any(re.search(embedded, page.read_text()) for page in pages)


@pytest.mark.parametrize("name", FIGURES)
def test_a_figure_has_a_white_background_for_dark_pages(name):
    svg = (ROOT / "docs" / "figures" / f"{name}.svg").read_text()
    assert re.search(r'<g id="patch_1">\s*<path d="[^"]*" style="fill: #ffffff"/>', svg)
