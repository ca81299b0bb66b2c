"""What each of many ranks will need of memory, found by one process without MPI or GPU."""

from __future__ import annotations

from dataclasses import replace

from hpctrain.config.loader import Loaded
from hpctrain.loop import gradient
from hpctrain.trainer import memory_report
from hpctrain.trainer.builder import Options, World, open_session
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads


def memory_need(loaded: Loaded, ranks: int) -> list[str]:
    """Take one gradient of one rank's share of a batch, on the processor; in words. Local.

    Args:
        loaded: The configuration.
        ranks: That will share a batch.

    Raises:
        HpctrainError: data or model do not fit, as in a run.
    """
    run = loaded.run
    share = max(1, run.batch.batch_global // ranks)
    tables = {
        "batch": run.batch.starting_with(share),
        "train": run.train.model_copy(update={"device": "cpu", "precision": "float32"}),
        "record": run.record.model_copy(update={"progress": "none"}),
    }
    alone = replace(loaded, run=run.model_copy(update=tables))

    def one(comm: Communicator) -> list[str]:
        options = Options(dry_run=True)
        with memory_report.explained(comm), open_session(alone, World(comm), options) as session:
            gradient(session, session.loader.next(share, session.clock.samples_left))
            return memory_report.report(session, ranks)

    try:
        return run_threads(1, one)[0]
    except RankError as error:
        raise error.__cause__ or error from None
