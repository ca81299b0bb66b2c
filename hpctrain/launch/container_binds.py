"""Finds the host folders that a command needs, so that they are bind-mounted into its container."""

from __future__ import annotations

import os
import pwd
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.config.toml_read import (
    iter_strings,
    parse_override_value,
    parse_toml,
    read_config_text,
)
from hpctrain.errors import ConfigError
from hpctrain.launch.download_dirs import existing_download_dirs

DEFAULT_BINDS = ("/tmp", "/var/tmp", "/proc", "/sys")
"""Folders that Apptainer bind-mounts by default, in addition to the home folder and /dev."""

BIND_VARIABLES = (
    "APPTAINER_BIND",
    "APPTAINER_BINDPATH",
    "SINGULARITY_BIND",
    "SINGULARITY_BINDPATH",
)
"""The variables from which Apptainer and Singularity take binds, in addition to --bind."""

_SYSTEM_FOLDER = re.compile(
    r"""
    # Sites keep data below these, as in /usr/workspace, so their other subfolders can be bound.
    /opt | /run | /usr | /usr/local | /var | /var/lib
    # These belong to the image with all that is in them.
    | (/usr | /usr/local)? /(bin | sbin | lib | lib32 | lib64 | libexec | etc) (/.*)?
    | (/usr | /usr/local) /(include | share | cuda(-[\d.]+)?) (/.*)?
    | /opt/(venv | mpi | rocm(-[\d.]+)?) (/.*)?
    """,
    re.VERBOSE,
)


def read_bind_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the binds that a user or a site has set in variables, each SRC[:DST[:OPTS]]."""
    return split_binds([environ.get(name, "") for name in BIND_VARIABLES])


def split_binds(lists: Sequence[str]) -> list[str]:
    """Return the single binds in comma-separated lists of them."""
    return [bind.strip() for text in lists for bind in text.split(",") if bind.strip()]


def get_bind_destination(bind: str) -> str:
    """Return DST of a bind SRC[:DST[:OPTS]], which defaults to SRC."""
    source, _, rest = bind.partition(":")
    return os.path.normpath(rest.partition(":")[0] or source)


def find_binds(
    arguments: Sequence[str], environ: Mapping[str, str], work_dir: Path
) -> tuple[list[str], list[str]]:
    """Find the host folders that must be bind-mounted for a command in a container.

    These are the working directory, $TMPDIR, the folders of downloads, and those of all paths in
    the arguments and in the TOML files that they name. For a symbolic link, both the link and its
    target are bound. Folders that the container sees anyway are omitted.

    Args:
        arguments: The arguments of the `hpctrain` command, including those of a user's script.
        environ: The command's environment.
        work_dir: The command's working directory.

    Returns:
        The binds, and a warning for each system folder that is left out.
    """
    names = [str(work_dir), environ.get("HPCTRAIN_DATA", ""), environ.get("TMPDIR", "")]
    names.append(environ.get("HPCTRAIN_CACHES", ""))  # it is created if it does not exist yet
    names += existing_download_dirs(environ)
    names += _paths_in_arguments(arguments, work_dir)
    folders = set()
    for name in names:
        # A string that is no path leads to the working directory, which is bound anyway.
        path = work_dir / os.path.expanduser(name)
        with suppress(ValueError):  # the string has a null character
            # normpath keeps a leading "//", under which a system folder would not be recognized.
            folders.add(_nearest_folder(os.path.normpath(path).replace("//", "/")))
            folders.add(_nearest_folder(os.path.realpath(_nearest_folder(str(path)))))
            folders.add(_nearest_folder(os.path.realpath(path)))  # a file can be a link too

    visible = list(DEFAULT_BINDS)
    with suppress(KeyError):  # the user database does not know this user
        visible.append(pwd.getpwuid(os.getuid()).pw_dir)  # Apptainer ignores $HOME
    binds: list[str] = []
    warnings = []
    for folder in sorted(folders - {Path("/"), Path("/dev")}):
        if _SYSTEM_FOLDER.fullmatch(str(folder)):
            warnings.append(
                f"{folder} is not bound automatically, because it would hide the image's own "
                "files. If the run needs the host's files there, move them to another folder, or "
                "name them in the site profile's `binds`"
            )
        elif not any(folder.is_relative_to(other) for other in (*visible, *binds)):
            binds.append(str(folder))
    # Of two binds to one folder the first wins, and those in variables come last. The site's bind
    # is repeated rather than left out, since its variable may not reach a job or another node.
    of_site = {get_bind_destination(bind): bind for bind in read_bind_variables(environ)}
    return [of_site.get(folder, folder) for folder in binds], warnings


def _nearest_folder(path: str) -> Path:
    """Return the deepest folder of an absolute path that exists and that --bind can name."""
    folder = Path(path)
    # Commas and colons are the separators of --bind.
    while not os.path.isdir(folder) or re.search("[,:]", str(folder)):
        folder = folder.parent
    return folder


def _paths_in_arguments(argv: Sequence[str], work_dir: Path) -> Iterator[str]:
    """Yield each string that may be a path, in a command line and the TOML files that it names."""
    for previous, argument in zip(("", *argv), argv, strict=False):
        option = argument.partition("=")[0] if argument.startswith("-") else previous
        value = re.sub(r"^([\w.+ -]+=)+", "", argument)  # drops `--data=` or `--set=data.root=`
        if option == "--set":
            with suppress(ConfigError):  # the run itself reports an invalid override
                yield from iter_strings(parse_override_value(value.strip(), option))
        elif option in ("--out", "--resume"):
            yield from _paths_in_config(work_dir / os.path.expanduser(value) / "config.toml")
        elif value.endswith(".toml"):
            yield from _paths_in_config(work_dir / os.path.expanduser(value))
        else:
            yield from value.split(",")


def _paths_in_config(config: Path, visited: tuple[Path, ...] = ()) -> Iterator[str]:
    """Yield a configuration file, its base files, and each string in them.

    An invalid file is skipped: the run itself reports the error.
    """
    yield str(config)
    try:
        tree = parse_toml(read_config_text(config), str(config))
    except (OSError, ConfigError):
        return
    base = tree.pop("base", None)
    if isinstance(base, str) and config.resolve() not in visited:
        base_file = config.parent / os.path.expanduser(base)
        yield from _paths_in_config(base_file, (*visited, config.resolve()))
    yield from iter_strings(tree)
