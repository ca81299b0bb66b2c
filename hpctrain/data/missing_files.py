"""Tells a login node whether a dataset's files exist, without PyTorch and without reading them."""

from __future__ import annotations

import os
from collections.abc import Mapping

from hpctrain.data.config import CustomData, Digits, Source, Synthetic


def describe_missing_files(
    source: Source, environment: Mapping[str, str] = os.environ
) -> str | None:
    """Return a message on which files are missing and how to get them, or None. Local.

    Files that a custom function opens are not checked.

    Args:
        source: The [data] section.
        environment: The environment of the run, for $HPCTRAIN_DATA.
    """
    if isinstance(source, Digits | Synthetic | CustomData):
        # These sources name no files, so avoid the import below, which loads NumPy.
        return None
    from hpctrain.data.required_files import describe_missing_data

    return describe_missing_data(source, environment)
