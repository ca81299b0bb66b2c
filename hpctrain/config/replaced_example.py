"""Lets a run of the example `full` of 0.3.0 to 0.5.0 keep its methods, which the file has lost."""

from __future__ import annotations

from pathlib import Path

from hpctrain.config.loader import LoadedConfig
from hpctrain.config.resume_check import load_checkpoint_config
from hpctrain.config.run_config import Run

_KEYS = (("exchange", "kind"), ("sync",), ("batch", "kind"))
_EARLIER_METHODS = ("dense", "leader qsparse", "normtest")
_PRESENT_METHODS = ("topk", "leader", "diversity")


def replaced_example_warning(folder: Path, requested: LoadedConfig) -> str:
    """Return a warning if today's `full` is to resume a run of the earlier one, else "". Local.

    The caller then uses the folder's configuration. The two examples are recognized by their
    methods, because users copy and rename the file, and `submit` does too.
    """
    # A method that --set has chosen says nothing about the file.
    from_file = [n for n, key in enumerate(_KEYS) if requested.origins.get(key) != "--set"]

    def has(run: Run, expected: tuple[str, ...]) -> bool:
        methods = (run.exchange.kind, " ".join(rule.kind for rule in run.sync), run.batch.kind)
        return all(methods[n] == expected[n] for n in from_file)

    if len(from_file) < 2 or not has(requested.run, _PRESENT_METHODS):
        return ""
    stored = load_checkpoint_config(folder, "")
    if stored is None or not has(stored, _EARLIER_METHODS):
        return ""
    return (
        f"warning: this run began with the methods that the example `full` had up to 0.5.0, so it "
        f"resumes with {folder / 'config.toml'} and ignores {requested.source}. Use --set to "
        "change a setting, or another folder (--out) to train with the new methods"
    )
