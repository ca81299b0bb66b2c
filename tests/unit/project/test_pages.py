"""README and docs/: links, commands and files that they name exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md"))]
PAGES += [ROOT / "CONTRIBUTING.md", ROOT / "benchmarks/README.md", ROOT / "configs/README.md"]
PAGES += [*sorted(ROOT.glob("studies/*.md")), ROOT / "tests/README.md"]
PAGES += [ROOT / "tests/cluster/README.md"]
FOLDERS = "benchmarks|configs|containers|docs|hpctrain|jobs|studies|tests|tools"


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub makes from a page's headings."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.S | re.M)
    headings = re.findall(r"^#+ (.+)$", text, re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_paths_and_modules_in_the_pages_exist(page):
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


def test_the_index_of_the_manual_lists_every_page():
    index = ROOT / "docs/index.md"
    links = re.findall(r"\]\((.+?\.md)", index.read_text())
    listed = {index, *(index.parent / name for name in links)}
    assert not set((ROOT / "docs").rglob("*.md")) - listed


def test_pages_that_the_code_names_exist():
    folders = ("benchmarks", "configs", "hpctrain", "jobs", "studies", "tools")
    files = [path for name in folders for path in (ROOT / name).rglob("*")]
    text = "".join(path.read_text() for path in files if path.suffix in (".py", ".toml", ".sh"))
    named = set(re.findall(r"docs/[\w/-]+\.md", text))
    assert named
    assert not [page for page in named if not (ROOT / page).exists()]


def test_the_index_of_configurations_lists_every_current_file():
    listed = re.findall(r"\]\(([\w/-]+\.toml)\)", (ROOT / "configs/README.md").read_text())
    files = [path.relative_to(ROOT / "configs") for path in ROOT.glob("configs/**/*.toml")]
    assert sorted(listed) == sorted(map(str, files))
    assert len(list(ROOT.glob("configs/*.toml"))) <= 25


def test_the_index_of_benchmarks_lists_those_that_pages_name():
    pattern, index = r"(benchmarks(?:\.\w+)+)", (ROOT / "benchmarks/README.md").read_text()
    listed = set(re.findall(f"`{pattern}`", index))
    named = {name for page in PAGES for name in re.findall(f"-m {pattern}", page.read_text())}
    assert named <= listed
    paths = [ROOT.joinpath(*name.split(".")) for name in listed]
    assert not [path for path in paths if not (path.is_dir() or path.with_suffix(".py").exists())]


def test_the_architecture_page_names_existing_files():
    text = "".join(
        (ROOT / "docs/development" / name).read_text()
        for name in ("architecture.md", "add-a-method.md")
    )
    files = set(re.findall(r"`((?!tests/)\w+/[\w/]+\.py)`", text))
    assert files
    assert not [
        file
        for file in files
        if not list(ROOT.glob(f"hpctrain/**/{file.removeprefix('hpctrain/')}"))
    ]


def test_quoted_messages_are_those_of_the_code():
    """The messages that docs/guides/troubleshooting.md quotes are those that hpctrain prints."""
    page = (ROOT / "docs/guides/troubleshooting.md").read_text()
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
