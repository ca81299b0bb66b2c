"""The `hpctrain report` command, which compares runs in a table and an HTML page."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.console_output import print_escaped, print_to_stderr
from hpctrain.units import format_bytes


def report(
    runs: Annotated[
        list[Path], typer.Argument(metavar="RUN", help="Run folders, or folders of runs.")
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Output file: a page (.html) or rows of metrics (.csv, .json). Default: "
            "report.html in the first run folder.",
        ),
    ] = None,
    page: Annotated[bool, typer.Option("--page/--no-page", help="Write the HTML page.")] = True,
    json: Annotated[
        bool, typer.Option("--json", help="Print only the rows of metrics, as JSON.")
    ] = False,
    each: Annotated[
        str,
        typer.Option(
            metavar="evaluation|step|run",
            help="Write one CSV or JSON row per evaluation, per logged step, or per run with the "
            "account of its node-hours.",
        ),
    ] = "evaluation",
    by: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Compare the runs at the best value of this metric that all of them reached. "
            "Write -NAME if lower is better. The metric is also charted first. Default: "
            "evaluate.keep_best, accuracy or loss.",
        ),
    ] = "",
) -> None:
    """Compare runs in a table and an HTML page with charts.

    You can include runs that are still in progress. The HTML report is a single file that you can
    view offline. To export the metrics as data, pass --json or `--out FILE.csv`. The exported rows
    are the same as those that the Python function `hpctrain.read` returns.
    """
    import sys

    from hpctrain.analysis.report import export_rows
    from hpctrain.analysis.report.html_page import render_html_report
    from hpctrain.analysis.report.run_comparison import build_comparison_table, format_text_table
    from hpctrain.analysis.report.run_history import load_run_histories
    from hpctrain.atomic_file import replace_atomically
    from hpctrain.cli.earlier_outputs import is_report
    from hpctrain.cli.output_files import check_output_file
    from hpctrain.errors import UsageError, WriteError
    from hpctrain.runs.find_runs import expand_run_folder_patterns
    from hpctrain.runs.text_escaping import escape_to_single_line

    kind = out.suffix.lower() if out else ".html"
    if kind not in (".html", ".htm", ".csv", ".json"):
        raise UsageError(f"--out {out}: end its name in .html (a page), .csv or .json (rows)")
    row_kind = export_rows.parse_row_granularity(each)
    folders, unreadable = expand_run_folder_patterns(runs)
    if unreadable:
        names = ", ".join(map(escape_to_single_line, unreadable))
        print_to_stderr(f"no readable metrics yet: {names}")
    histories = load_run_histories(folders)
    if json:
        rows = export_rows.build_metric_rows(histories, row_kind)
        print_escaped(export_rows.rows_to_json(rows), end="")
    else:
        print_escaped(format_text_table(*build_comparison_table(histories, by)))
    if not out and (json or not page):
        return
    target = out or folders[0] / "report.html"
    check_output_file(target, is_report, is_named=bool(out), runs=folders)
    if kind in (".csv", ".json"):
        rows = export_rows.build_metric_rows(histories, row_kind)
        text = export_rows.rows_to_csv(rows) if kind == ".csv" else export_rows.rows_to_json(rows)
        summary = f"rows  {target}  ({len(rows):,}; pandas.read_{kind[1:]} opens it)"
    else:
        configs = [_read_config_text(folder) for folder in folders]
        text = render_html_report(histories, configs, by)
        summary = f"page  {target}  ({format_bytes(len(text.encode()))}; opens in any browser)"
    try:
        # Writing in place would also change every hard link to the file.
        with replace_atomically(target.resolve()) as temporary:
            temporary.write_text(text, "utf-8")
            if target.exists():  # its owner may have made it private
                temporary.chmod(target.stat().st_mode)
    except OSError as error:
        raise WriteError(f"{target}: cannot be written: {error.strerror}") from error
    print_escaped(f"\n{escape_to_single_line(summary)}", file=sys.stderr if json else None)


def _read_config_text(run: Path) -> str:
    """Return the text of a run's config.toml, or "" if it has none."""
    from hpctrain.runs.size_limited_read import read_with_size_limit

    file = run / "config.toml"
    return read_with_size_limit(file).decode("utf-8", "replace") if file.is_file() else ""
