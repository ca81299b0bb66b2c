"""Reads rows of HDF5 datasets quickly, and refuses datasets that h5py would misread."""

from __future__ import annotations

import importlib
import os
import resource
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.arrays.stored_array import import_reader
from hpctrain.errors import BackendError, DataError

_OTHER_OPEN_FILES = 128
"""The number of file descriptors reserved for files other than a virtual dataset's sources."""


def open_hdf5(path: Path) -> Any:
    """Open an HDF5 file for reading, without the lock that some file systems refuse."""
    return import_reader("h5py", path).File(path, "r", locking=False)


def find_dataset(file: Any, name: str) -> Any:
    """Return a dataset of an open file, or None if there is none of this name.

    This and the following use h5py's low-level interface, which takes a fraction of the time. That
    matters because rank 0 reads several arrays in each of thousands of files.
    """
    import h5py

    try:
        found = h5py.h5o.open(file.id, os.fsencode(name)) if name else None
    except KeyError:
        return None
    return h5py.Dataset(found, readonly=True) if isinstance(found, h5py.h5d.DatasetID) else None


class Attributes(Mapping[str, Any]):
    """A dataset's attributes, which are listed once and read on demand."""

    def __init__(self, dataset: Any) -> None:
        import h5py

        self._dataset = dataset
        self._names: list[bytes] = []
        h5py.h5a.iterate(dataset.id, self._names.append)

    def __contains__(self, key: object) -> bool:
        return str(key).encode() in self._names

    def __getitem__(self, key: str) -> Any:
        import h5py

        attribute = h5py.h5a.open(self._dataset.id, key.encode())
        stored_type = attribute.get_type()
        is_text = stored_type.get_class() == h5py.h5t.STRING and not stored_type.is_variable_str()
        if not is_text or attribute.shape != ():
            return self._dataset.attrs[key]
        text = np.empty((), f"S{stored_type.get_size()}")
        attribute.read(text, mtype=stored_type)
        return text.item().partition(b"\0")[0].rstrip()

    def __iter__(self) -> Iterator[str]:
        return map(os.fsdecode, self._names)

    def __len__(self) -> int:
        return len(self._names)


def name_axes(dataset: Any, attributes: Mapping[str, Any]) -> list[str]:
    """Return the path of each axis's first dimension scale, or else its label."""
    import h5py

    names = [""] * dataset.ndim
    if "DIMENSION_LIST" in attributes:
        for axis, scales in enumerate(attributes["DIMENSION_LIST"]):
            if len(scales):
                names[axis] = os.fsdecode(h5py.h5r.get_name(scales[0], dataset.id) or "")
    if "DIMENSION_LABELS" in attributes:
        names = [name or axis.label for name, axis in zip(names, dataset.dims, strict=True)]
    return names


def read_plain_numbers(dataset: Any) -> np.ndarray | None:
    """Read a whole dataset as float64, or return None if it is packed or holds no numbers."""
    import h5py

    if any(h5py.h5a.exists(dataset.id, key) for key in (b"scale_factor", b"add_offset")):
        return None
    values = np.zeros(dataset.shape)
    try:
        dataset.id.read(h5py.h5s.ALL, h5py.h5s.ALL, values, h5py.h5t.NATIVE_DOUBLE)
    except (OSError, TypeError):  # text, or a compression whose plugin is not loaded yet
        return None
    return values


def read_by_chunk(dataset: Any, rows_per_chunk: int, rows: Any) -> Any:
    """Read ascending rows with one call for each chunk that they touch.

    For a list of rows, HDF5 visits every chunk between the first row and the last.
    """
    if not isinstance(rows, np.ndarray):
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
    """Make a dataset's compression available, such as Blosc, or raise BackendError."""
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
    """Raise DataError if HDF5 would silently return fill values for a virtual dataset."""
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
