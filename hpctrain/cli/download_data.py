"""The `hpctrain data` command, which downloads and verifies the examples' datasets."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.console_output import print_escaped
from hpctrain.errors import DataError, UsageError
from hpctrain.units import format_bytes


def data(
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="NAME",
            help="Name of a dataset or of an example. Without NAME, the datasets are listed.",
        ),
    ] = None,
    root: Annotated[
        str,
        typer.Option(
            metavar="DIR",
            help="Data folder. Default: $HPCTRAIN_DATA, or else the working directory.",
        ),
    ] = "",
    mirror: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            envvar="HPCTRAIN_DATA_MIRROR",
            help="Download from this copy of a data folder instead of from the publisher.",
        ),
    ] = None,
) -> None:
    """Download the dataset of an example.

    Run this command on a login node. The command verifies the checksum of every file. Files that
    already exist are not downloaded again. To download through a proxy, use the environment
    variables http_proxy, https_proxy and no_proxy.
    """
    from hpctrain.cli.output_files import check_output_file
    from hpctrain.data.dataset_registry import DATASETS, NOVELS, NOVELS_FILES, NOVELS_RECIPE
    from hpctrain.data.download import download, find_verified_download, resolve_download_url
    from hpctrain.data.file_io import DataSearchPath, compressed_name_variants
    from hpctrain.launch.install.command_runner import exit_on_signals

    if name is None:
        width = max(map(len, DATASETS))
        for dataset in DATASETS.values():
            size = format_bytes(dataset.size_bytes)
            print_escaped(f"{dataset.name:<{width}}  {size:>8}  {dataset.description}")
        note = f"no publisher: `hpctrain data {NOVELS}` says what to do"
        print_escaped(f"{NOVELS:<{width}}  {'':>8}  {note}")
        return
    data_set = _resolve_dataset_name(name)
    search = DataSearchPath.resolve(root)
    if data_set is None:
        print_escaped(f"the example {name} needs no download")
        return
    if data_set == NOVELS:
        candidates = map(compressed_name_variants, NOVELS_FILES)
        paths = [search.first_existing_path(names) for names in candidates]
        if not all(paths):
            raise DataError(f"{NOVELS_RECIPE}\n\nThe data folder is {search.folders[0]}.")
        print_escaped("\n".join(f"{path}: already there" for path in paths))
        return
    urls = {file: resolve_download_url(file, mirror) for file in DATASETS[data_set].files}
    for file, url in urls.items():
        if path := find_verified_download(file, search.folders):
            print_escaped(f"{path}: already there, checksum correct", flush=True)
            continue
        # Downloads go into the first folder of the search path.
        # An earlier download would have had the right checksum.
        check_output_file(search.folders[0] / file.path, lambda _: False, is_named=False)
        with exit_on_signals(), _progress_bar(Path(file.path).name, file.size_bytes) as advance:
            path = download(file, url, search.folders[0], advance)
        size = format_bytes(file.size_bytes)
        print_escaped(f"{path}: {size}, checksum correct", flush=True)
    folder = search.folders[0]
    defaults = DataSearchPath.resolve("").folders
    if folder.resolve() not in [default.resolve() for default in defaults]:
        print_escaped(f"training finds these files with data.root or $HPCTRAIN_DATA = {folder}")


def _resolve_dataset_name(name: str) -> str | None:
    """Return the dataset to download, given its own name or that of an example configuration.

    Returns None if the example needs no download.
    """
    from hpctrain.data.dataset_registry import DATASETS, NOVELS

    data_sets = [*DATASETS, NOVELS]
    if name in data_sets:
        return name
    from difflib import get_close_matches

    from hpctrain.config.example_configs import example_config_name, list_example_configs
    from hpctrain.config.loader import load_config
    from hpctrain.data.required_files import example_dataset_name

    if path := list_example_configs().get(example_config_name(name)):
        return example_dataset_name(load_config(path).run.data)
    near = get_close_matches(name.casefold(), [*data_sets, *list_example_configs()], n=1)
    ending = f"; did you mean {near[0]}?" if near else "."
    raise UsageError(
        f"there is no dataset or example {name}{ending} "
        f"The datasets are {', '.join(data_sets)}; "
        "`hpctrain config --example all` lists the examples"
    )


@contextmanager
def _progress_bar(label: str, size_bytes: int) -> Iterator[Callable[[int], None]]:
    """Show a download progress bar if stderr is a terminal; yield the function that advances it."""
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
