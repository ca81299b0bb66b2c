"""Detects mistakes in a job before submission, which would otherwise show only after queueing.

They are warnings and not errors: data may exist only on the compute nodes, for example.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from importlib.util import find_spec

from hpctrain.config.checkpoint_size import estimate_bytes_per_parameter
from hpctrain.config.run_config import Run
from hpctrain.config.topology_warnings import MAX_CHECKED_RANKS, job_layout_warnings
from hpctrain.data.missing_files import describe_missing_files
from hpctrain.launch.job_spec import BatchJob


def find_job_warnings(run: Run, job: BatchJob, environment: Mapping[str, str]) -> Iterator[str]:
    """Yield warnings where a training configuration does not suit the batch job that will run it.

    Examples are GPUs that are requested but unused, and missing data files.

    Args:
        run: The configuration of one of the job's runs.
        job: The resources that are asked for.
        environment: The variables that the ranks will have, as far as they are known here.
    """
    if job.gpus_per_node and run.train.device == "cpu":
        yield (
            'the job asks for GPUs, but train.device = "cpu" leaves them idle. Delete that line, '
            "or add --set train.device=auto"
        )
    if job.nodes * job.ranks_per_node <= MAX_CHECKED_RANKS:
        has_gpus = job.gpus_per_node > 0
        yield from job_layout_warnings(run, job.nodes, job.ranks_per_node, gpus=has_gpus)
        size = estimate_bytes_per_parameter(run, job.nodes, job.ranks_per_node)
        advice = size.times(1e9).advice(per=" per billion parameters") if size else None
        if advice and not run.checkpoint.compact:
            yield advice
    if missing := describe_missing_files(run.data, environment):
        yield missing
    # If `executable.path` is empty, the job uses the Python of a container or of the site's setup,
    # whose packages are unknown here.
    if (missing := describe_missing_pillow(run)) and job.executable.path:
        yield missing


def describe_missing_pillow(run: Run) -> str | None:
    """Return a warning if the run reads image files, and this Python has no Pillow."""
    if run.data.kind != "images" or find_spec("PIL"):
        return None
    return 'data.kind = "images" needs Pillow, which is not installed here: pip install pillow'
