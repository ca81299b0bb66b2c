"""Reads rows of HDF5 datasets quickly, and refuses datasets that h5py would misread."""

from __future__ import annotations

import importlib
import os
import resource
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.arrays.stored_array import import_reader
from hpctrain.errors import BackendError, DataError

_OTHER_OPEN_FILES = 128
"""The number of file descriptors reserved for files other than a virtual dataset's sources."""


def open_hdf5(path: Path) -> Any:
    """Open an HDF5 file for reading, without the lock that some file systems refuse. Local."""
    return import_reader("h5py", path).File(path, "r", locking=False)


def read_by_chunk(dataset: Any, rows_per_chunk: int, rows: slice | np.ndarray) -> Any:
    """Read ascending rows with one call for each chunk that they touch. Local.

    For a list of rows, HDF5 visits every chunk between the first row and the last.
    """
    if isinstance(rows, slice):
        return dataset[rows]
    values = np.empty((len(rows), *dataset.shape[1:]), dataset.dtype)
    # The positions in `rows` at which a new chunk begins.
    cuts = (np.flatnonzero(np.diff(rows // rows_per_chunk)) + 1).tolist()
    indices = rows.tolist()
    for start, stop in zip([0, *cuts], [*cuts, len(rows)], strict=True):
        if stop - start == 1:
            values[start] = dataset[indices[start]]
        else:
            values[start:stop] = dataset[rows[start:stop]]
    return values


def load_filters(dataset: Any, name: str) -> None:
    """Make a dataset's compression available, such as Blosc, or raise BackendError. Local."""
    is_available = import_reader("h5py", name).h5z.filter_avail
    properties = dataset.id.get_create_plist()
    for index in range(properties.get_nfilters()):
        code, _, _, label = properties.get_filter(index)
        if not is_available(code):
            with suppress(ImportError):
                importlib.import_module("hdf5plugin")  # registers its filters
        if not is_available(code):
            raise BackendError(
                f"{name} is compressed with the HDF5 filter {code} {label.decode(errors='replace')}"
                ", which h5py lacks: pip install hdf5plugin, or set HDF5_PLUGIN_PATH"
            )


def check_virtual_sources(dataset: Any, name: str) -> None:
    """Raise DataError if HDF5 would silently return fill values for a virtual dataset. Local."""
    if not dataset.is_virtual:
        return
    sources = {(source.file_name, source.dset_name) for source in dataset.virtual_sources()}
    n_files = len({file for file, _ in sources})
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 < limit < n_files + _OTHER_OPEN_FILES:  # -1 means no limit
        raise DataError(
            f"{name} is a virtual dataset, whose {n_files:,} sources HDF5 keeps open, and only "
            f"{limit:,} files may be open. Raise `ulimit -n`, or name the sources by a pattern"
        )
    for file, member in sorted(sources):
        # In a source name, %b stands for the index in an unlimited series of sources. The series
        # ends at the first missing source, so only index 0 is checked.
        file, member = (text.replace("%b", "0").replace("%%", "%") for text in (file, member))
        try:
            with open_hdf5(_find_source(Path(dataset.file.filename), file)) as source:
                load_filters(source[member], name)
                check_virtual_sources(source[member], name)
        except (OSError, KeyError):
            raise DataError(
                f"{name} is a virtual dataset whose source {file}:{member} cannot be read, so "
                "HDF5 would return fill values. Restore the source. If you use data.stage, which "
                'copies no sources, name them by a pattern such as "year*.h5:x"'
            ) from None


def _find_source(virtual: Path, file: str) -> Path:
    """Return where HDF5 finds a source file, in the order of H5Pset_virtual's documentation."""
    if file == ".":  # HDF5's name for the virtual dataset's own file
        return virtual
    if os.path.isabs(file) and not os.path.exists(file):
        file = os.path.basename(file)
    prefixes = os.environ.get("HDF5_VDS_PREFIX", "").replace("${ORIGIN}", str(virtual.parent))
    folders = [Path(prefix) for prefix in prefixes.split(":") if prefix]
    folders += [virtual.parent, Path.cwd(), virtual.resolve().parent]
    return next((folder / file for folder in folders if (folder / file).exists()), Path(file))
