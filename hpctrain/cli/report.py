"""`hpctrain report`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.output import say
from hpctrain.units import size_text


def report(
    runs: Annotated[
        list[Path], typer.Argument(metavar="RUN", help="Run folders, or folders of runs.")
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A page (.html), or rows for a figure (.csv, .json). Default: report.html in the "
            "first run.",
        ),
    ] = None,
    page: Annotated[bool, typer.Option("--page/--no-page", help="Write the page too.")] = True,
    json: Annotated[bool, typer.Option("--json", help="Print the rows alone, as JSON.")] = False,
    each: Annotated[
        str, typer.Option(metavar="evaluation|step", help="What has a row in .csv and JSON.")
    ] = "evaluation",
    by: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Compare at the best value of this number that all runs reached; -NAME where less "
            "is better. It is also charted first. Default: evaluate.keep_best, accuracy or loss.",
        ),
    ] = "",
) -> None:
    """Compare what runs recorded: a table here, and a page with charts to keep or send.

    Runs may still be under way. The page needs no network, and nothing but a browser. --json and
    --out FILE.csv give the rows of hpctrain.read instead.
    """
    import sys

    from hpctrain.analysis.report import export_rows
    from hpctrain.analysis.report.html_page import page as charts
    from hpctrain.analysis.report.run_comparison import as_text, compare
    from hpctrain.analysis.report.run_history import load_histories
    from hpctrain.errors import UsageError, WriteError
    from hpctrain.runs.discovery import recorded_runs
    from hpctrain.runs.text_escaping import one_line

    kind = out.suffix.lower() if out else ".html"
    if kind not in (".html", ".htm", ".csv", ".json"):
        raise UsageError(f"--out {out}: end its name in .html (a page), .csv or .json (rows)")
    what = export_rows.known_each(each)
    folders, without = recorded_runs(runs)
    if without:
        say(
            f"hpctrain: no record yet that can be read: {', '.join(map(one_line, without))}",
            file=sys.stderr,
        )
    histories = load_histories(folders)
    if json:
        say(export_rows.as_json(export_rows.rows_of(histories, what)), end="")
    else:
        say(as_text(*compare(histories, by)))
    if not out and (json or not page):
        return
    target = out or folders[0] / "report.html"
    if kind in (".csv", ".json"):
        found = export_rows.rows_of(histories, what)
        text = export_rows.as_csv(found) if kind == ".csv" else export_rows.as_json(found)
        told = f"rows  {target}  ({len(found):,}; pandas.read_{kind[1:]} opens it)"
    else:
        text = charts(histories, [_configuration(folder) for folder in folders], by)
        told = f"page  {target}  ({size_text(len(text.encode()))}; opens in any browser)"
    try:
        target.write_text(text, "utf-8")
    except OSError as error:
        raise WriteError(f"{target}: cannot be written: {error.strerror}") from error
    say(f"\n{one_line(told)}", file=sys.stderr if json else None)


def _configuration(run: Path) -> str:
    from hpctrain.runs.bounded_read import read_small

    file = run / "config.toml"
    return read_small(file).decode("utf-8", "replace") if file.is_file() else ""
