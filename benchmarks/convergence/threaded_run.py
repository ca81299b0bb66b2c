"""Train with the ranks as threads of this process, until a custom stop condition is met."""

from __future__ import annotations

import contextlib
import io
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from hpctrain.batch import StepTimes
from hpctrain.config.loader import LoadedConfig
from hpctrain.errors import NonFinite
from hpctrain.trainer.trainer import Trainer
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads


def train_on_threads(
    loaded: LoadedConfig,
    ranks: int,
    times: StepTimes | None,
    make_stop: Callable[[Trainer], Any],
    read_results: Callable[[Path], dict[str, Any]],
    node_of: Sequence[int] | None = None,
) -> dict[str, Any]:
    """Run one training, and return its results with `diverged` and `cpu_s` added.

    Args:
        loaded: The configuration.
        ranks: Number of threads, which take turns computing.
        times: Step times to give to the batch size policy in place of the threads' own.
        make_stop: Creates the object that replaces a rank's `StopRequestWatcher`.
        read_results: Reads the results from the run directory.
        node_of: The simulated node of each rank.
    """
    began, diverged = time.process_time(), False

    def run_rank(comm: Communicator) -> None:
        with build_or_resume_trainer(
            loaded, ProcessGroupInfo(comm), TrainCommandOptions(out=folder)
        ) as trainer:
            trainer.ctx.run_manager.stop = make_stop(trainer)
            if times is not None:
                trainer.ctx.batch_controller.override_step_times(times)
            trainer.train()

    with tempfile.TemporaryDirectory() as name, contextlib.redirect_stderr(io.StringIO()):
        folder = Path(name) / "run"
        try:
            run_threads(ranks, run_rank, node_of=node_of, only_waits=True)
        except RankError as error:
            if not isinstance(error.__cause__, NonFinite):
                raise
            diverged = True
        result = read_results(folder)
    return result | {"diverged": diverged, "cpu_s": round(time.process_time() - began, 1)}
