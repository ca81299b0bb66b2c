"""Lets a run that began with the example `full` of 0.3.0 to 0.6.0 resume with its original methods.

The methods are the gradient exchange, the [[sync]] rules and the batch size policy. The current
example file selects different ones.
"""

from __future__ import annotations

from pathlib import Path

from hpctrain.config.loader import LoadedConfig
from hpctrain.config.resume_check import load_checkpoint_config
from hpctrain.config.run_config import Run

_KEYS = (("exchange", "kind"), ("sync",), ("batch", "kind"))
# The example's values for `_KEYS`. The kinds of its [[sync]] rules are joined by spaces.
_METHODS_OF_0_5 = ("dense", "leader qsparse", "normtest")
_METHODS_OF_0_6 = ("topk", "leader", "diversity")
_PRESENT_METHODS = ("topk", "", "diversity")


def replaced_example_warning(folder: Path, requested: LoadedConfig) -> str:
    """Return a warning if a newer example `full` would resume an older one's run, else "".

    The caller then uses the folder's configuration. The examples are recognized by their
    methods, because users copy and rename the file, and `submit` does too.
    """
    # Compare only the methods that come from the file, not those that --set overrides.
    from_file = [n for n, key in enumerate(_KEYS) if requested.origins.get(key) != "--set"]

    def has(run: Run, expected: tuple[str, ...]) -> bool:
        methods = (run.exchange.kind, " ".join(rule.kind for rule in run.sync), run.batch.kind)
        return all(methods[n] == expected[n] for n in from_file)

    if len(from_file) < 2:  # a single method does not identify the example
        return ""
    # The current example sets topology.groups = "auto". A file without that setting is taken for a
    # user's own, from which Leader SGD was removed on purpose.
    groups_are_set = requested.origins.get(("topology", "groups")) == "--set"
    may_be_present = groups_are_set or requested.run.topology.groups == "auto"
    if has(requested.run, _METHODS_OF_0_6):
        earlier = [_METHODS_OF_0_5]
    elif has(requested.run, _PRESENT_METHODS) and may_be_present:
        earlier = [_METHODS_OF_0_5, _METHODS_OF_0_6]
    else:
        return ""
    stored = load_checkpoint_config(folder, config_toml="")
    if stored is None or not any(has(stored, methods) for methods in earlier):
        return ""
    return (
        "warning: this run began with the methods of an earlier example `full`, so it "
        f"resumes with {folder / 'config.toml'} and ignores {requested.source}. Use --set to "
        "change a setting, or another folder (--out) to train with the new methods"
    )
