"""The settings that top-k with Adam chooses for the number of nodes, unless the user has set them.

With a fixed global batch, a node's gradient becomes mostly noise as nodes are added. Its largest
elements then say little about the sum, and the signal waits in two or three residuals in a row. The
first steps suffer most from that delay. So a run on several nodes sends more elements, in
cheaper formats, and begins with dense steps (`dense_start.py`). After them, it sends each matrix's
leading directions at once (`low_rank.py`).

On two nodes, a language model takes only the dense start. The other settings slow its steps on a
CPU, and did not lower its loss there.

docs/benchmarks/slow-networks.md has the measurements. This module does not import torch.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from hpctrain.exchange.config import ExchangeSettings, TopkSettings

_Config = TypeVar("_Config", bound="ExchangeSettings")

_PERCENT_PER_SENDER = 1
_MAX_PERCENT = 5
MAX_RANK = 8
_PERCENT_SAVED_PER_RANK = 3 / MAX_RANK
"""A model with wide matrices sends 2 % beside its factors, and no more bytes than 5 % alone."""
_ELEMENTS_PER_FACTOR_ELEMENT = 24
"""The least ratio of a matrix's size to its factors', which so cost at most 2/3 bit per element."""
_TABLE_ASPECT = 16
"""A large matrix that is this many times as long as wide has a costly factor, and gets rank 1."""
_COMPACT_FORMATS = {"index": "elias_fano", "values": "log4"}
_USUAL_DENSE_STEPS = 30
_WARMUPS_PER_START = 4 / 3
"""The start outlasts the learning rate's warm-up by a third, since its peak is most sensitive."""
_MAX_DENSE_SHARE = 0.1
_KEYS = ("density", "index", "values", "dense_steps", "dense_share", "low_rank")
_KEYS_FOR_LIKE_GPUS = ("density", "index", "values", "low_rank")
_COUNTER_PREFIX = "chosen_"


def choose_density(n_senders: int, mean_rank: float = 0.0) -> float:
    """Return the density for Adam on this many selecting nodes.

    `mean_rank` is the rank that the size of the model's matrices allows, on average.
    """
    max_percent = round(_MAX_PERCENT - _PERCENT_SAVED_PER_RANK * min(mean_rank, MAX_RANK))
    return min(_PERCENT_PER_SENDER * n_senders, max_percent) / 100


def choose_ranks(shapes: Sequence[tuple[int, int]], max_rank: int) -> list[int]:
    """Return the rank for each (rows, columns) of a model, given a positive `low_rank`."""
    mean_size = sum(rows * columns for rows, columns in shapes) // max(len(shapes), 1)
    ranks = []
    for rows, columns in shapes:
        short, long = sorted((rows, columns))
        limit = max_rank
        if long >= _TABLE_ASPECT * short and rows * columns > mean_size:
            limit = 1
        elif short <= 2 * max_rank:  # such as a head with few classes, which then arrives whole
            limit = short
        # A small matrix may hold back the whole model, and costs little.
        size = max(rows * columns, mean_size // 4)
        ranks.append(min(limit, _affordable_rank(size, rows + columns)))
    return ranks


def _affordable_rank(size: int, factor_length: int) -> int:
    return size // (_ELEMENTS_PER_FACTOR_ELEMENT * factor_length)


def choose_dense_steps(total_steps: float = math.inf, lr_warmup_steps: float = 0.0) -> int:
    """Return the length of the dense start, for a run whose length and warm-up may be unknown."""
    wanted = max(_USUAL_DENSE_STEPS, _WARMUPS_PER_START * lr_warmup_steps)
    return round(min(wanted, _MAX_DENSE_SHARE * total_steps))


class NodeDefaults:
    """The keys that top-k has chosen for one run. It outlives a rebuilt exchange.

    A run chooses once, and a checkpoint stores the choice. All methods are local, and all ranks of
    the job must give them equal arguments.

    Args:
        chosen: The first value of that attribute.
        shapes: The shapes of the trained parameters; of the whole ones, if the model is sharded.
        is_language_model: The result of `lookup_tables.has_vocabulary_layer`.

    Attributes:
        chosen: The values by key; empty if the run keeps the keys' own defaults, and None before
            the choice. A change replaces the mapping.
        has_begun: True once the run has exchanged a gradient, which fixes the dense start.
    """

    def __init__(
        self,
        chosen: Mapping[str, Any] | None = None,
        shapes: Iterable[Sequence[int]] = (),
        *,
        is_language_model: bool = False,
    ) -> None:
        self._is_language_model = is_language_model
        self._matrices = [(s[0], math.prod(s[1:])) for s in shapes if len(s) > 1 and all(s)]
        self.chosen = chosen
        self.has_begun = False
        self._dense_steps = choose_dense_steps()

    @classmethod
    def from_saved_config(cls, saved: ExchangeSettings) -> NodeDefaults:
        """Return the choice that a run has written into its own configuration file."""
        if getattr(saved, "dense_steps", None) is None:
            return cls({})
        return cls({key: getattr(saved, key) for key in _KEYS})

    def choose(self, config: TopkSettings, n_senders: int) -> None:
        """Make the choice for a run that has the rule for Adam, unless it has been made."""
        if self.chosen is not None:
            return
        named = config.model_fields_set
        formats = _COMPACT_FORMATS.items()
        names_other_format = any(key in named and getattr(config, key) != v for key, v in formats)
        is_set_by_user = names_other_format or bool(named & {"density", "warmup_steps"})
        self.chosen = {}
        if n_senders == 1 or is_set_by_user or not config.takes_node_defaults:
            return
        start = {"dense_steps": self._dense_steps, "dense_share": _MAX_DENSE_SHARE}
        if n_senders == 2 and self._is_language_model:
            self.chosen = start
            return
        mean_rank = self._mean_rank(MAX_RANK if config.low_rank is None else config.low_rank)
        self.chosen = {
            "density": choose_density(n_senders, mean_rank),
            "low_rank": MAX_RANK if mean_rank else 0,
            **start,
            **_COMPACT_FORMATS,
        }

    def _mean_rank(self, max_rank: int) -> float:
        """Return the matrices' affordable rank, averaged over their elements."""
        sizes = [m * n for m, n in self._matrices]
        ranks = [min(max_rank, _affordable_rank(m * n, m + n)) for m, n in self._matrices]
        return sum(size * rank for size, rank in zip(sizes, ranks, strict=True)) / (sum(sizes) or 1)

    def fit_to_run(self, total_steps: float, lr_warmup_steps: float = 0.0) -> None:
        """Fit the dense start to the run's length and warm-up, unless the run has begun."""
        if self.has_begun:
            return
        self._dense_steps = choose_dense_steps(total_steps, lr_warmup_steps)
        if self.chosen:
            self.chosen = {**self.chosen, "dense_steps": self._dense_steps}

    def apply_to(self, config: _Config) -> _Config:
        """Return an exchange's settings with the chosen value of each key that is not set."""
        if not (self.chosen and getattr(config, "takes_node_defaults", False)):
            return config
        unset = {k: v for k, v in self.chosen.items() if k not in config.model_fields_set}
        if "dense_steps" not in unset:  # the user's own number holds in full
            unset.pop("dense_share", None)
        return config.model_copy(update=unset)

    def reset_for_unlike_gpus(self, config: _Config) -> _Config:
        """Return a result of `apply_to` without the chosen low-rank part and compact formats.

        GPUs of different models would decode those differently. The density is reset with them,
        because the buffers have no room for the chosen one in longer formats.
        """
        chosen = self.chosen or {}
        fields = type(config).model_fields
        # A run's own configuration file names the chosen keys, so only their values can tell.
        keys = [k for k in _KEYS_FOR_LIKE_GPUS if k in chosen and getattr(config, k) == chosen[k]]
        return config.model_copy(update={key: fields[key].default for key in keys})

    @property
    def counters(self) -> dict[str, Any]:
        """The entries that a checkpoint stores, and that `load_counters` reads."""
        return {_COUNTER_PREFIX + key: value for key, value in (self.chosen or {}).items()}

    def load_counters(self, counters: Mapping[str, Any]) -> None:
        """Take the choice from an exchange's checkpoint, which is empty if it chose nothing."""
        stored = [key for key in _KEYS if _COUNTER_PREFIX + key in counters]
        chosen = {key: counters[_COUNTER_PREFIX + key] for key in stored}
        if chosen != self.chosen:
            self.chosen = chosen
        self.has_begun |= bool(counters.get("step"))


def list_possible_settings(config: TopkSettings) -> list[TopkSettings]:
    """Return the settings with the longest messages that a run with this `config` may get."""
    defaults = NodeDefaults({"density": _MAX_PERCENT / 100, **_COMPACT_FORMATS})
    largest = defaults.apply_to(config)
    if config.values != _COMPACT_FORMATS["values"]:
        return [largest]
    # The configuration file of a resumed run names its choice, which unlike GPUs would reset.
    named = NodeDefaults({key: getattr(config, key) for key in _KEYS_FOR_LIKE_GPUS})
    return [largest, named.reset_for_unlike_gpus(config)]
