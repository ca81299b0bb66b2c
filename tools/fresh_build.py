"""The setuptools build command that pyproject.toml uses to build the wheel."""

from __future__ import annotations

import shutil
from pathlib import Path

from setuptools.command.build import build

IMAGE_SOURCE = "hpctrain/launch/image_source"
"""Folder in the wheel from which `hpctrain container build` works without a checkout."""
IMAGE_FILES = (
    "README.md",
    "containers/*",
    "pyproject.toml",
    "tools/fresh_build.py",
    "tools/lock/dev.txt",
)
"""The files of a checkout that a container image is built from, apart from the package itself."""


class FreshBuild(build):  # type: ignore[misc] # setuptools has no types
    """Builds into an empty folder, and adds the files that container images are built from."""

    def run(self) -> None:
        """Empty the build folder, whose stale files would end up in the wheel, then build."""
        shutil.rmtree(self.build_lib, ignore_errors=True)
        super().run()
        for pattern in IMAGE_FILES:
            for source in Path().glob(pattern):
                target = Path(self.build_lib, IMAGE_SOURCE, source)
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(source, target)
