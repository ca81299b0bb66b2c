"""MkDocs hooks that make the manual's links work in the site as they do in the repository.

Linked files outside docs/ are copied into the site, and headings get the anchors that GitHub makes.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
_RELATIVE_LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def _site_path(file: Path) -> str:
    if file.is_relative_to(DOCS):
        return str(file.relative_to(DOCS))
    return f"repository/{file.relative_to(ROOT)}"


def _anchor(heading: str, separator: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)


def on_config(config: MkDocsConfig) -> None:
    """Select GitHub's anchors, in which repeated hyphens are kept."""
    config.mdx_configs["toc"]["slugify"] = _anchor


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add every linked file that the site lacks. MkDocs reports the links to missing files."""
    pages = sorted(DOCS.rglob("*.md"))
    while pages:
        page = pages.pop()
        for link in _RELATIVE_LINK.findall(page.read_text(encoding="utf-8")):
            target = (page.parent / link).resolve()
            if not target.is_file() or _site_path(target) in files.src_uris:
                continue
            file = File.generated(config, _site_path(target), abs_src_path=str(target))
            file.inclusion = InclusionLevel.NOT_IN_NAV
            files.append(file)
            if target.suffix == ".md":
                pages.append(target)


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Return the page's text with its links pointing to the files' places in the site."""
    source = Path(page.file.abs_src_path).resolve()

    def relocate(link: re.Match[str]) -> str:
        target = (source.parent / link[0]).resolve()
        return os.path.relpath(_site_path(target), Path(_site_path(source)).parent)

    return _RELATIVE_LINK.sub(relocate, markdown)
