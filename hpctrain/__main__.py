"""Entry point: `hpctrain` and `python -m hpctrain`."""

from __future__ import annotations

import sys


def main() -> None:
    """Run the `hpctrain` command-line program and exit with its documented exit code."""
    from hpctrain.trainer.stop_request import catch_early_sigusr1

    catch_early_sigusr1()
    from hpctrain.cli.main import run_command_line

    sys.exit(run_command_line(sys.argv[1:]))


if __name__ == "__main__":
    main()
