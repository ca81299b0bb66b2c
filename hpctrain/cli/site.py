"""`hpctrain site`: the clusters that `hpctrain submit` knows."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpctrain.cli.output import say

if TYPE_CHECKING:
    from hpctrain.launch.submit_options import Request

app = typer.Typer(no_args_is_help=True, help="Profiles of clusters, for hpctrain submit --site.")


@app.command(name="list")
def list_() -> None:
    """Name, title and file of all profiles that --site finds."""
    from hpctrain.launch.site_profile import known_sites, load_site

    known = known_sites()
    width = max(map(len, known))
    for name, path in known.items():
        say(f"{name:<{width}}  {load_site(name).title or path}")
        say(f"{'':<{width}}  {path}")


@app.command()
def new(
    name: Annotated[str, typer.Argument(metavar="NAME", help="A short name, for --site NAME.")],
    try_: Annotated[
        bool,
        typer.Option(
            "--try", help="Submit a job of one minute too, and say what it saw: hpctrain doctor."
        ),
    ] = False,
    nodes: Annotated[int, typer.Option(min=1, help="For --try.")] = 2,
    gpus_per_node: Annotated[str, typer.Option(metavar="[KIND:]N", help="For --try.")] = "0",
    queue: Annotated[str | None, typer.Option("--queue", "--partition", help="For --try.")] = None,
    account: Annotated[str | None, typer.Option(help="For --try.")] = None,
) -> None:
    """Write a profile of this cluster, from what its login node says.

    Load the modules that your environment needs first: the profile takes them over. One that is
    there stays as it is; --try then tries it, as after a correction.
    """
    import re

    from hpctrain.errors import UsageError, WriteError
    from hpctrain.launch.site_wizard import draft
    from hpctrain.launch.submit_options import request

    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", name):
        raise UsageError(f"{name!r}: letters, digits, '.', '_' and '-', at most 64")
    path = Path.home() / ".config" / "hpctrain" / "sites" / f"{name}.toml"
    if not path.exists():
        text = draft(name)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        except OSError as error:
            raise WriteError(f"cannot write {path}: {error.strerror}") from None
        say(text, end="")
        say(f"\nwritten: {path}")
    elif not try_:
        raise UsageError(
            f"{path} is there already: change it, try it (--try), or take another name"
        )
    if try_:
        asked = {"nodes": nodes, "gpus_per_node": gpus_per_node, "queue": queue, "account": account}
        _try(path, request(asked))
    say(f"next: hpctrain submit my.toml --site {name} --dry-run")


def _try(profile: Path, wanted: Request) -> None:
    """Wait for a job at this site and print what it printed.

    Raises:
        BackendError: it ended with an error, or the scheduler refused it.
    """
    from hpctrain.errors import BackendError
    from hpctrain.launch.site_wizard import exit_code, said_by, submit_trial

    job = submit_trial(profile, wanted)
    folder = job.script.parent
    say(
        f"job {job.id} tries it; Ctrl-C leaves it alone, and its log will be in {folder}/",
        flush=True,
    )
    try:
        job.wait(every_s=2.0)
    except KeyboardInterrupt:
        raise typer.Exit(130) from None
    log = said_by(job)
    say(f"\n{log}")
    if code := exit_code(log):
        raise BackendError(f"the job ended with {code}: correct {profile}, and call this again")
    if code is None:
        raise BackendError(f"the job wrote no end into {folder}/: the scheduler may say why")
