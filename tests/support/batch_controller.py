"""Builds a batch size controller with a fake noise monitor."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from hpctrain.batch.batch_size_controller import BatchController
from hpctrain.batch.lr_schedule import LrConfig
from hpctrain.builders.batch import build_epoch_diversity, build_policy
from tests.support.batch_inputs import make_noise

RANKS = 4
ALONE = SimpleNamespace(broadcast=lambda buffer, root: None)


class FakeNoiseMonitor:
    """Always the same B_S; None: it is not known yet."""

    form, latest = "groups", None

    def __init__(self, b_s: float | None = None, comm: Any = ALONE) -> None:
        self.b_s, self.comm = b_s, comm

    def estimate_noise_scale(self) -> Any:
        return make_noise(self.b_s) if self.b_s else None


def make_controller(
    table: Any, measured: FakeNoiseMonitor | None = None, **overrides: Any
) -> BatchController:
    parts = {
        "lr": LrConfig(base=0.1),
        "replicas": 1,
        "flat": None,
        "exact_diversity": lambda: 0.0,
    } | overrides
    return BatchController(
        table,
        policy=build_policy(table),
        epoch_diversity=build_epoch_diversity(table, cast(Any, parts["flat"])),
        ranks=RANKS,
        measurement=cast(Any, measured or FakeNoiseMonitor()),
        **cast(Any, parts),
    )
