"""The `hpctrain site` commands, which list and create the site profiles for `hpctrain submit`."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.console_output import print_escaped
from hpctrain.cli.help_format import SectionedHelpCommand, SectionedHelpGroup
from hpctrain.errors import BackendError, UsageError, WriteError
from hpctrain.launch.submit_options import SubmitRequest, make_submit_request

app = typer.Typer(
    cls=SectionedHelpGroup, no_args_is_help=True, help="List and create site profiles."
)
_trial = partial(typer.Option, rich_help_panel="Test job")


@app.command(name="list")
def list_site_profiles() -> None:
    """List the name, title and file of every site profile."""
    from hpctrain.launch.site_profile import find_site_profile_files, load_site_profile

    profiles = find_site_profile_files()
    width = max(map(len, profiles))
    for name, path in profiles.items():
        print_escaped(f"{name:<{width}}  {load_site_profile(name).title or path}")
        print_escaped(f"{'':<{width}}  {path}")


@app.command(cls=SectionedHelpCommand)
def new(
    name: Annotated[str, typer.Argument(metavar="NAME", help="A short name, for `--site NAME`.")],
    try_: Annotated[
        bool,
        _trial("--try", help="Test the profile by submitting a one-minute `hpctrain doctor` job."),
    ] = False,
    nodes: Annotated[int, _trial(min=1, help="Number of nodes.")] = 2,
    gpus_per_node: Annotated[str, _trial(metavar="[KIND:]N", help="GPUs per node.")] = "0",
    queue: Annotated[str | None, _trial("--queue", "--partition", help="Queue to use.")] = None,
    account: Annotated[str | None, _trial(help="The account to charge.")] = None,
) -> None:
    """Create a site profile for this cluster from its login node.

    Before you run this command, load the environment modules that you need, because the new profile
    records the loaded modules. The command never overwrites an existing site profile. Use --try to
    test an existing profile, for example after you have edited it.
    """
    from hpctrain.launch.site_wizard import autodetect_site_profile

    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", name):
        raise UsageError(
            f"{name!r} is not a valid profile name: use at most 64 letters, digits, '.', '_' and "
            "'-', and begin with a letter or a digit"
        )
    path = Path.home() / ".config" / "hpctrain" / "sites" / f"{name}.toml"
    if not path.exists():
        text = autodetect_site_profile(name)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        except OSError as error:
            raise WriteError(f"cannot write {path}: {error.strerror}") from None
        print_escaped(text, end="")
        print_escaped(f"\nwritten: {path}")
    elif not try_:
        raise UsageError(f"{path} is there already: edit it, test it (--try), or use another name")
    if try_:
        options = dict(nodes=nodes, gpus_per_node=gpus_per_node, queue=queue, account=account)
        _run_cluster_test_job(path, make_submit_request(options))
    print_escaped(f"next: hpctrain submit my.toml --site {name} --dry-run")


def _run_cluster_test_job(profile: Path, resources: SubmitRequest) -> None:
    """Test a cluster's job settings: submit a short job, wait for it, and print its output.

    Raises:
        BackendError: The job failed, or the scheduler rejected it.
    """
    from hpctrain.launch import site_wizard

    job = site_wizard.submit_test_job(profile, resources)
    folder = job.script.parent
    print_escaped(f"job {job.id} tests it; Ctrl-C leaves it running; log in {folder}/", flush=True)
    try:
        job.wait(every_s=2.0)
    except KeyboardInterrupt:
        raise typer.Exit(130) from None  # 128 + SIGINT, as a shell reports Ctrl-C
    log = site_wizard.read_job_output(job)
    print_escaped(f"\n{log}")
    if code := site_wizard.parse_job_log_exit_code(log):
        raise BackendError(
            f"the test job ended with exit code {code}: correct {profile}, and try again"
        )
    if code is None:
        raise BackendError(f"the job logged no exit code in {folder}/: the scheduler may say why")
