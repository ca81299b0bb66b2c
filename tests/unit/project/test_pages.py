"""README and docs/: links, commands and files that they name exist; the keys are all there."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from keys_page import PAGE, make_page

from hpctrain.batch.config import BatchTable
from hpctrain.config.loader import config_json_schema
from hpctrain.config.run_config import Run
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.config import ExchangeSettings
from hpctrain.optimiser.base import Optimiser
from hpctrain.regularise.config import RegulariserTable
from hpctrain.sync.config import RuleTable
from hpctrain.sync.rule import Rule

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md"))]
FOLDERS = "benchmarks|configs|containers|hpctrain|jobs|studies|tests|tools"


def anchors(page: Path) -> set[str]:
    """What `#...` may name, as GitHub makes it from the headings."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.S | re.M)
    headings = re.findall(r"^#+ (.+)$", text, re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_what_a_page_names_exists(page):
    text, missing = page.read_text(), []
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        path, _, anchor = target.partition("#")
        file = page.parent / path if path else page
        if path.startswith("http"):
            continue
        if not file.exists() or (anchor and anchor not in anchors(file)):
            missing.append(target)
    for path in re.findall(rf"`((?:{FOLDERS})/[\w./*-]+)`", text):
        if "my" not in path and not list(ROOT.glob(path)):  # mymodel.py: what a reader would write
            missing.append(path)
    for module in re.findall(r"python -m ((?:benchmarks|studies|tests)[\w.]*)", text):
        path = ROOT.joinpath(*module.split("."))
        if not (path.with_suffix(".py").exists() or (path / "__main__.py").exists()):
            missing.append(module)
    assert not missing


def test_all_keys_are_those_of_the_code():
    assert PAGE.read_text() == make_page(config_json_schema()), "run: python tools/keys_page.py"


@pytest.mark.parametrize(
    "stating",
    [ExchangeSettings, Exchange, Optimiser, RuleTable, Rule, BatchTable, RegulariserTable, Run],
)
def test_what_methods_tell_the_loop_is_in_its_table(stating):
    """All that the base class of a method declares beside functions and TOML keys."""
    page = (ROOT / "docs" / "architecture.md").read_text()
    told = set()
    for facts, by in re.findall(r"^\| (`[^|]+`) \| (`[^|]+`) \|.*\|.*\|$", page, re.M):
        if f"`{stating.__name__}`" in by:
            told |= set(re.findall(r"`(\w+)`", facts))
    keys = getattr(stating, "model_fields", {})
    declared = {
        name
        for name in {*vars(stating), *vars(stating).get("__annotations__", {})} - {*keys}
        if not name.startswith(("_", "model_")) and not callable(getattr(stating, name, None))
    }
    assert told == declared


def test_quoted_messages_are_those_of_the_code():
    """What a person searches for, in docs/something-went-wrong.md, is what hpctrain prints."""
    page = (ROOT / "docs" / "something-went-wrong.md").read_text()
    code = "".join(path.read_text() for path in (ROOT / "hpctrain").rglob("*.py"))
    code = re.sub(r'"\s+f?"', "", code)  # texts go over several lines
    for message in (
        "belong to different MPI families",
        "finds none that is not another rank's",
        "is inf or NaN",
        "no progress for",
        "does not suffice",
        "is not used",
    ):
        assert message in page
        assert message in code, f"hpctrain does not say {message!r} any more"
