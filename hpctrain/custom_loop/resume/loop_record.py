"""The type of the "loop" part of a script's checkpoint."""

from __future__ import annotations

from typing import TypedDict


class LoopRecord(TypedDict, total=False):
    """A script's loop positions and initial settings. The field names are keys in checkpoints.

    Loops over `epochs` or `steps` are numbered in the order in which they start. Only `numbers`
    and `done` are always present.
    """

    numbers: str
    """The current epoch or step of each loop, separated by spaces."""
    ends: str
    """JSON: the declared end of each loop over `steps`, by its number."""
    done: int
    """The finished iterations of all innermost loops."""
    outer: int
    """Which outermost loop the run began last."""
    idle: int
    """How many epochs read no tracked loader."""
    was_idle: bool
    """True if the last epoch read no tracked loader."""
    after_loop: bool
    """True if a loop's end or `join` wrote the checkpoint."""
    at_join: bool
    """True if `join` wrote the checkpoint."""
    setup: str
    """JSON: the settings of the optimizers and schedulers in the run's first job."""
    data: str
    """JSON: the fingerprint of each tracked loader's data."""
    lambdas: str
    """JSON: the numbers that each `LambdaLR` used in the job that saved it."""
    schedules: str
    """JSON: the settings with which that job created its schedulers."""
    length: float
    """The end that the last outermost loop, or a framework's training, had in that job."""
    requires_grad: str
    """JSON: the flags that the script has changed since `track`, by parameter."""
    bucket_orders: str
    """JSON: the order of the parameters in each DDP wrapper's buckets."""
    enumerate: str
    """JSON: the counts of the `enumerate` objects around each loader, and their modules."""
    further_optimizers: str
    """JSON: the variables of each optimizer that was not given to `track`."""
    started_loaders: str
    """JSON: the loaders that have started persistent workers."""
    first_inputs: str
    """JSON: checksums of the inputs with which the latest jobs began on rank 0."""
