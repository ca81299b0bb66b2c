"""Warns of an `IterableDataset` that may carry state from one pass to the next.

A resumed job builds the dataset anew and replays only the interrupted pass. Whatever earlier
passes have left in it, such as a shard counter or an advanced generator, is lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch.utils.data import IterableDataset

from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.data.generators import is_rng
from hpctrain.params.stateful_objects import rng_state_bytes

_COMPARED_ITEMS = 64
"""The number of a list's leading items that show whether it was reordered."""
_REMEDY = (
    "derive each pass from set_epoch(epoch) alone, or give the dataset state_dict and "
    "load_state_dict and use torchdata's StatefulDataLoader"
)


@contextmanager
def warn_of_unsaved_stream_state(loader: Any, warn: Callable[[str, str], None]) -> Iterator[None]:
    """Watch one pass over a `DataLoader`, and warn if a later one may not resume exactly.

    Persistent workers hide their copies of the dataset, so they are reported at once. Other
    workers discard their copies after each pass. Without workers, the dataset's attributes are
    compared before and after the pass.

    Args:
        loader: The `DataLoader`.
        warn: Called with a warning's category and a text about the loader.
    """
    stream = loader.dataset
    is_saved = hasattr(loader, "load_state_dict") and hasattr(stream, "load_state_dict")
    if is_saved or not isinstance(stream, IterableDataset):
        yield
        return
    subject = f"reads the stream {type(stream).__name__}"
    if loader.persistent_workers:
        warn(
            "data",
            f"{subject} in persistent workers, whose state is not saved. If a pass depends on "
            "earlier ones, as with a shard counter, a resumed run gets other samples. Set "
            f"persistent_workers=False and {_REMEDY}",
        )
    # A summary is None if reading it has failed. Nothing is reported then.
    before = _summarize_attributes(stream) or {}
    yield
    after = _summarize_attributes(stream) or before
    if changed := [name for name, value in before.items() if after.get(name) != value]:
        warn(
            "data",
            f"{subject}, which changes its attribute {changed[0]} in a pass. If the next pass "
            f"depends on that, a resumed run gets other samples. To resume exactly, {_REMEDY}",
        )


@never_raises
def _summarize_attributes(stream: Any) -> dict[str, object]:
    """Return small, comparable values for a dataset's counters, lists and generators, by name."""
    summary: dict[str, object] = {}
    # Class attributes count too. Those of subclasses and of the instance override earlier ones.
    for owner in (*reversed(type(stream).__mro__), stream):
        for name, value in vars(owner).items():
            if isinstance(value, int | str):
                summary[name] = value
            elif isinstance(value, list):
                summary[name] = [
                    item if isinstance(item, int | str) else id(item)
                    for item in value[:_COMPARED_ITEMS]
                ]
            elif is_rng(value):
                summary[name] = rng_state_bytes(value)
    return summary
