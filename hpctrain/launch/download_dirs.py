"""Finds the folders of downloads and compiled kernels, so that a job can use them too."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

DOWNLOAD_DIR_VARS = (
    "HPCTRAIN_DATA",
    "HPCTRAIN_CACHES",
    "XDG_CACHE_HOME",
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "HUGGINGFACE_HUB_CACHE",
    "TRANSFORMERS_CACHE",
    "TORCH_HOME",
)


def configured_download_dirs(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that name a folder of downloads. Pure."""
    return {name: environ[name] for name in DOWNLOAD_DIR_VARS if environ.get(name)}


def existing_download_dirs(environ: Mapping[str, str]) -> list[str]:
    """Return the folders of downloads that exist on this node.

    The default folders are included, since they are often links to a larger file system.
    """
    cache = environ.get("XDG_CACHE_HOME") or Path(environ.get("HOME", ""), ".cache")
    # "" stands for the cache folder itself.
    defaults = [str(Path(cache, name)) for name in ("", "huggingface", "huggingface/hub", "torch")]
    return list(filter(os.path.isdir, [*configured_download_dirs(environ).values(), *defaults]))
