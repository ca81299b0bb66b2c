"""Loads the configuration that a run has saved, for the commands that take a run folder."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.cli.console_output import print_to_stderr

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from hpctrain.config.loader import LoadedConfig


def load_run_config(run: Path, overrides: Sequence[str]) -> LoadedConfig:
    """Load the configuration of a run folder.

    It first lists the user-defined functions outside the project that the configuration imports,
    because the folder may come from somebody else.

    Raises:
        ConfigError: The configuration is invalid.
    """
    from hpctrain.config.loader import load_config, merge_config_layers
    from hpctrain.config_base import find_external_functions

    tree, _, _ = merge_config_layers(run / "config.toml", overrides)
    for function in find_external_functions(tree, run.parent):
        print_to_stderr(f"the run's configuration calls {function}")
    return load_config(run / "config.toml", overrides, needs_secrets=False)
