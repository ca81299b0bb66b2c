"""The `hpctrain data` command, which downloads and verifies the examples' data sets."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.output import say
from hpctrain.errors import DataError, UsageError
from hpctrain.units import size_text


def data(
    name: Annotated[
        str | None,
        typer.Argument(metavar="NAME", help="A data set or an example. Default: list data sets."),
    ] = None,
    root: Annotated[
        str, typer.Option(metavar="DIR", help="Data folder. Default: $HPCTRAIN_DATA, else ./")
    ] = "",
    mirror: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            envvar="HPCTRAIN_DATA_MIRROR",
            help="Download from this base URL, which serves a copy of a data folder, instead of "
            "from the publisher.",
        ),
    ] = None,
) -> None:
    """Download the data set of an example.

    Run it on a login node. Every file is verified by its checksum, and one that is already there
    is not downloaded again. The variables http_proxy, https_proxy and no_proxy apply.
    """
    from hpctrain.data.dataset_registry import NOVELS, NOVELS_FILES, NOVELS_RECIPE, PUBLISHED
    from hpctrain.data.download import download, url_of, verified_copy
    from hpctrain.data.file_io import Root, with_endings
    from hpctrain.launch.install.command_runner import exit_on_signals

    if name is None:
        width = max(map(len, PUBLISHED))
        for dataset in PUBLISHED.values():
            size = size_text(dataset.size_bytes)
            say(f"{dataset.name:<{width}}  {size:>8}  {dataset.description}")
        say(f"{NOVELS:<{width}}  {'':>8}  no publisher: `hpctrain data {NOVELS}` says what to do")
        return
    data_set, search = _data_set_named(name), Root.of(root)
    if data_set is None:
        say(f"the example {name} needs no download")
        return
    if data_set == NOVELS:
        paths = [search.first(with_endings(path)) for path in NOVELS_FILES]
        if not all(paths):
            raise DataError(f"{NOVELS_RECIPE}\n\nThe data folder is {search.folders[0]}.")
        say("\n".join(f"{path}: already there" for path in paths))
        return
    urls = {file: url_of(file, mirror) for file in PUBLISHED[data_set].files}
    for file, url in urls.items():
        if path := verified_copy(file, search.folders):
            say(f"{path}: already there, checksum correct", flush=True)
            continue
        replaces = Root(search.folders[:1], search.chosen_by).first([file.path])
        with exit_on_signals(), _progress_bar(Path(file.path).name, file.size_bytes) as advance:
            path = download(file, url, search.folders[0], advance)
        note = "; it replaces a file with a wrong checksum" if replaces else ""
        say(f"{path}: {size_text(file.size_bytes)}, checksum correct{note}", flush=True)
    if search.folders[0].resolve() not in [folder.resolve() for folder in Root.of("").folders]:
        say(f"training finds these files with data.root or $HPCTRAIN_DATA = {search.folders[0]}")


def _data_set_named(name: str) -> str | None:
    """Return the data set of this name or of this example; None if the example needs none."""
    from hpctrain.data.dataset_registry import NOVELS, PUBLISHED

    data_sets = [*PUBLISHED, NOVELS]
    if name in data_sets:
        return name
    from difflib import get_close_matches

    from hpctrain.config.example_configs import example_name, examples
    from hpctrain.config.loader import load
    from hpctrain.data.required_files import data_set_of

    if path := examples().get(example_name(name)):
        return data_set_of(load(path).run.data)
    near = get_close_matches(name.casefold(), [*data_sets, *examples()], n=1)
    raise UsageError(
        f"there is no data set or example {name}{f'; did you mean {near[0]}?' if near else '.'} "
        f"The data sets are {', '.join(data_sets)}; `hpctrain config --example` lists the examples"
    )


@contextmanager
def _progress_bar(label: str, size_bytes: int) -> Iterator[Callable[[int], None]]:
    """Show a bar if standard error is a terminal; yield the function that advances it."""
    from rich import progress
    from rich.console import Console

    console = Console(stderr=True)
    columns = (
        progress.TextColumn("{task.description}"),
        progress.BarColumn(),
        progress.DownloadColumn(),
        progress.TransferSpeedColumn(),
        progress.TimeRemainingColumn(),
    )
    hidden = not console.is_terminal
    with progress.Progress(*columns, console=console, transient=True, disable=hidden) as bar:
        task = bar.add_task(label, total=size_bytes)
        yield lambda n_bytes: bar.advance(task, n_bytes)
