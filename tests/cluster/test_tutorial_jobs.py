"""The tutorials' SLURM jobs complete, and print what the pages show."""

from __future__ import annotations

import pytest

from tests.cluster.site import Site
from tests.cluster.slurm import Slurm
from tests.support import tutorial_pages as pages


@pytest.mark.timeout(600)
@pytest.mark.parametrize("page", pages.TUTORIALS)
def test_the_slurm_commands_of_a_tutorial_print_what_its_page_shows(
    page: str, slurm: Slurm, site: Site
) -> None:
    pages.save_files(page, site.folder)
    steps = pages.read_steps(page)
    assert any(step.needs == "SLURM" for step in steps)
    for step in steps:
        # Of the workstation's commands, the jobs need only those that write a file.
        commands = [line for line in step.commands if step.needs == "SLURM" or " > " in line]
        output = "".join(slurm.call("bash", "-c", line, cwd=site.folder) for line in commands)
        if step.needs == "SLURM":
            pages.assert_output_matches(step, output)
    slurm.until_idle()
