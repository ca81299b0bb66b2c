"""Entry point: `hpctrain` and `python -m hpctrain`."""

from __future__ import annotations

import os
import sys


def main() -> None:
    """Run the `hpctrain` command-line program and exit with its documented exit code."""
    from hpctrain.control.stop_request import catch_early_sigusr1

    catch_early_sigusr1()
    try:
        _run_command()
    except Exception as error:
        from hpctrain.errors import BackendError
        from hpctrain.host.outdated_packages import describe_outdated_packages

        # Package versions are checked only after a failure, so a normal start loses no time and an
        # old package that works is not reported.
        if outdated := describe_outdated_packages():
            print(f"hpctrain: {error.__cause__ or error}\n{outdated}", file=sys.stderr)
            if isinstance(error, ImportError):
                sys.exit(BackendError.exit_code)
        raise


def _run_command() -> None:
    # Only job scripts call this command. It bypasses typer, whose import would delay a restart.
    if sys.argv[1:2] == ["job-script"]:
        from hpctrain.launch.restart.command import answer_job_script

        sys.exit(answer_job_script(sys.argv[2:]))
    from hpctrain.cli.main import run_command_line

    # Only `train` uses the job's archive of frozen code. The other commands that a job script calls
    # must work even if that archive is damaged.
    if sys.argv[1:2] == ["train"] and os.environ.get("HPCTRAIN_CODE"):
        _use_frozen_code_or_exit()
    sys.exit(run_command_line(sys.argv[1:]))


def _use_frozen_code_or_exit() -> None:
    """Import the user's functions from the copy of the code that was archived for this job."""
    from hpctrain.cli.main import _report_startup_error
    from hpctrain.host.launcher_env import detect_launcher_from_env
    from hpctrain.launch.frozen_code import FrozenCodeError, use_frozen_code

    try:
        use_frozen_code(in_this_process=True)
    except FrozenCodeError as error:
        _report_startup_error(detect_launcher_from_env().rank, str(error))
        sys.exit(error.exit_code)


if __name__ == "__main__":
    main()
