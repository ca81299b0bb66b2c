"""The HTML tables and figures of the report."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape


def render_table(heads: Sequence[str], rows: Sequence[Sequence[str]], caption: str) -> str:
    """Return an HTML table with row headers; the cells must already be escaped."""
    head = "".join(f'<th scope="col">{text}</th>' for text in heads)
    lines = []
    for title, *texts in rows:
        cells = "".join(f"<td>{text}</td>" for text in texts)
        lines.append(f'<tr><th scope="row">{title}</th>{cells}</tr>')
    return (
        f'<div class="wide" tabindex="0" role="region" aria-label="{caption}"><table>'
        f"<thead><tr>{head}</tr></thead><tbody>{''.join(lines)}</tbody></table></div>"
    )


def wrap_in_figure(title: str, svg: str, alt_text: str, numbers: str, axis: str) -> str:
    """Wrap a chart's SVG in a <figure> with a caption, alt text and a collapsible data table."""
    kind = f' class="by by-{axis}"' if axis else ""
    svg = svg.replace("<svg ", f'<svg role="img" aria-label="{escape(alt_text)}" ')
    details = f"<details><summary>Numbers</summary>{numbers}</details>" if numbers else ""
    return f"<figure{kind}><figcaption>{escape(title)}</figcaption>{svg}{details}</figure>"
