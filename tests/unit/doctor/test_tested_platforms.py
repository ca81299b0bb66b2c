"""The row of docs/reference/support-matrix.md that `hpctrain doctor` prints."""

from pathlib import Path

from hpctrain.doctor.tested_platforms import format_markdown_table_row


def test_a_platform_row_has_the_columns_of_the_support_matrix():
    page = Path(__file__).parents[3] / "docs/reference/support-matrix.md"
    head = next(line for line in page.read_text().splitlines() if line.startswith("| Machine"))
    line = format_markdown_table_row("LUMI", "", "srun, Cray MPICH", "8 on 2 nodes")
    assert line.startswith("| LUMI | none | srun, Cray MPICH | 8 on 2 nodes |")
    assert line.count("|") == head.count("|")
