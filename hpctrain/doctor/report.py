"""Print the report of `hpctrain doctor` as a table of findings, or as JSON with stable keys."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from rich.console import Console
from rich.text import Text

import hpctrain
from hpctrain.doctor import tested_platforms
from hpctrain.doctor.check_result import SEVERITIES, Finding, max_severity
from hpctrain.doctor.system_info import Facts
from hpctrain.errors import EXIT_BACKEND, EXIT_COMPLETE
from hpctrain.transport.topology import Topology, format_count_with_noun

_STYLES = {"ok": "green", "note": "cyan", "warning": "yellow", "fault": "bold red"}
_MIN_TEXT_WIDTH = 30
_FORMAT_VERSION = 1


@dataclass(frozen=True)
class DiagnosticsReport:
    """The results of all cluster checks of `hpctrain doctor`, to be printed as text or JSON.

    It is assembled on rank 0, and includes the system information of every rank.
    """

    topology: Topology
    facts: tuple[Facts, ...]
    findings: tuple[Finding, ...]

    @property
    def exit_code(self) -> int:
        """Exit code of `hpctrain doctor`: 69 if a check found a fatal problem, otherwise 0."""
        return EXIT_BACKEND if max_severity(self.findings) == "fault" else EXIT_COMPLETE

    def to_json(self) -> str:
        """Serialize the check results and every rank's system information as JSON."""
        content = {
            "format": _FORMAT_VERSION,
            "hpctrain": hpctrain.__version__,
            "ranks": self.topology.size,
            "nodes": self.topology.n_nodes,
            "level": max_severity(self.findings),
            "exit_code": self.exit_code,
            "findings": [asdict(finding) for finding in self.findings],
            "facts": [facts.model_dump(mode="json") for facts in self.facts],
        }
        return json.dumps(content, indent=1)

    def print_table(self, console: Console) -> None:
        """Print the results of the diagnostic checks as a table, with a summary line.

        Lines are wrapped to the console's width.
        """
        started = self.facts[0].mpi is not None
        where = self.topology.describe() if started else f"{self.facts[0].host}, MPI not started"
        console.print(Text(f"hpctrain {hpctrain.__version__}: {where}"))
        console.print()
        print_check_results(self.findings, console)
        console.print()
        console.print(Text(_format_severity_counts(self.findings)))
        if started and self.exit_code == EXIT_COMPLETE:
            row = self._format_tested_platforms_row()
            console.print(Text(f"\n{tested_platforms.INVITATION}\n{row}"), soft_wrap=True)

    def _format_tested_platforms_row(self) -> str:
        """Describe this cluster's hardware and MPI as a row of a Markdown table.

        Users can submit it for the documentation's list of tested platforms.
        """
        first = self.facts[0]
        leaders = [self.facts[ranks[0]] for ranks in self.topology.ranks_by_node]
        count = sum(len(facts.gpus.devices) for facts in leaders if facts.gpus)
        library = first.mpi.library.partition(",")[0] if first.mpi else ""
        return tested_platforms.format_markdown_table_row(
            first.processor or "unknown processor",
            f"{count}" if count else "",
            f"{first.launcher}, {library}",
            f"{self.topology.size} on {format_count_with_noun(len(leaders), 'node')}",
        )


def print_check_results(findings: Sequence[Finding], console: Console) -> None:
    """Print the result of each diagnostic check, with its suggested fix below it.

    Lines are wrapped to the console's width.
    """
    width = max((len(finding.check) for finding in findings), default=0)
    level_width = max(len(level) for level in SEVERITIES)
    indent = " " * (level_width + width + 4)  # two spaces follow each of the two columns
    for finding in findings:
        head = f"{finding.level:<{level_width}}  {finding.check:<{width}}  "
        lines = _wrap_text(finding.text, head, indent, console.width)
        if finding.fix:
            lines += _wrap_text(finding.fix, f"{indent}-> ", f"{indent}   ", console.width)
        text = Text("\n".join(lines))
        text.stylize(_STYLES[finding.level], 0, len(finding.level))
        console.print(text, soft_wrap=True)


def _wrap_text(text: str, head: str, indent: str, width: int) -> list[str]:
    return textwrap.wrap(
        text,
        max(width, len(indent) + _MIN_TEXT_WIDTH),
        initial_indent=head,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )


def _format_severity_counts(findings: Sequence[Finding]) -> str:
    counts = {level: sum(finding.level == level for finding in findings) for level in SEVERITIES}
    levels = [level for level in reversed(SEVERITIES) if level != "ok" and counts[level]]
    parts = [format_count_with_noun(counts[level], level) for level in levels]
    return ", ".join(parts) if parts else "no problems found"
