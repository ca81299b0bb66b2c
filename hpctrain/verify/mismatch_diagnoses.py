"""Known data-parallel training bugs, each with its message and suggested fix."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from hpctrain.doctor.check_result import Finding
from hpctrain.verify.training_trace import StepRecord


class MismatchDiagnosis(NamedTuple):
    """A known bug that makes distributed training differ from one process, and how to report it.

    It holds the check that detects the bug, the script line to point at, a message template and the
    suggested fix.
    """

    check: str
    line_key: str
    """The key in `StepRecord.lines` of the source line that the message names."""
    text: str
    fix: str


LR_CHECK = "step size"
"""The id of the learning rate check, and of its general cause; `--json` output keeps it stable."""
_MAX_LISTED = 5
_SHARDING = "let a DistributedSampler or hpctrain.share(loader) divide the data"
# The keys and the placeholders appear in the output of `--json`. {ranks} is the value seen on the
# ranks, and {alone} is the reference value from one process or from the run without a stop.
DIAGNOSES = {
    "undivided": MismatchDiagnosis("samples", "forward",
        "every rank goes through all {samples} samples, instead of its own shard",
        "DataLoader(data, sampler=DistributedSampler(data)), or hpctrain.share(loader)"),
    "doubles": MismatchDiagnosis("samples", "forward",
        "{doubles} of {samples} samples come on more than one rank in an epoch",
        "split the data alike on all ranks: seed the generator of random_split. " + _SHARDING),
    "gaps": MismatchDiagnosis("samples", "forward",
        "{missing} samples come on no rank, such as number {such}; one process takes {alone}",
        _SHARDING),
    "same order": MismatchDiagnosis("samples", "forward",
        "the second epoch has the order of the first: both begin with the samples {ranks}",
        "loader.sampler.set_epoch(epoch) before each epoch"),
    "same samples": MismatchDiagnosis("samples", "forward",
        "the model gets the same samples on ranks {ranks}",
        _SHARDING + ". A stream gives each rank every size-th sample; a random sampler adds the "
        "rank to the seed"),
    "same draws": MismatchDiagnosis("random draws", "forward",
        "the same random numbers are drawn on ranks {ranks}: the same dropout "
        "masks or noise, whose mean over the ranks is as noisy as that of one",
        "when the model is made, seed each rank differently: torch.manual_seed(seed + rank)"),
    "buffers": MismatchDiagnosis("statistics", "forward",
        "the buffer {name} differs between the ranks: its norm is {ranks}. Each rank evaluates "
        "another model, and a checkpoint has that of one",
        "leave out broadcast_buffers=False, or take nn.SyncBatchNorm"),
    "weights": MismatchDiagnosis("weights", "forward",
        "the ranks have different weights: the norm of {name} is {ranks}",
        "begin with rank 0's on all: DistributedDataParallel takes them when it is made, "
        "hvd.broadcast_parameters too. What changes them later must be equal on all ranks: "
        "gradients, learning rates, the optimizer's state, random numbers"),
    "clipped early": MismatchDiagnosis("clipping", "clip",
        "each rank clips its own gradient, of the norm {ranks}, and they are averaged "
        "afterwards: what the threshold means depends on the number of ranks",
        "average first: with Horovod optimizer.synchronize() before the clipping, and "
        "optimizer.skip_synchronize() around the step"),
    "clipped between": MismatchDiagnosis("clipping", "clip between",
        "each rank clips its own gradient, of the norm {ranks}, before the last backward pass: "
        "what the threshold means depends on the number of ranks",
        "clip once, after the last backward pass and after averaging"),
    "clipped": MismatchDiagnosis("clipping", "clip",
        "the same gradient is clipped to the norm {ranks} (threshold {threshold}), and in one "
        "process to {alone} (threshold {threshold_alone})",
        "clip by the same threshold on any number of ranks"),
    "apart": MismatchDiagnosis("gradient", "backward",
        "the ranks update with different gradients: that of {name} has the norm {ranks}. "
        "{number} of {all} are not averaged, or only in part: {missing}",
        "average all parameters, these are missing. With DistributedDataParallel: call the model "
        "that it returns, not its .module; wrap it when all its layers are there, and on their "
        "device; let the last backward pass before the update stand outside no_sync()"),
    "scaled apart": MismatchDiagnosis("gradient", "backward",
        "the ranks have different gradients: that of rank 1 is {factor} times that of rank 0",
        "all ranks must divide by the same scale: that of a GradScaler, or a number of samples"),
    "scaled": MismatchDiagnosis("gradient", "backward",
        "the gradient is {factor} times that of one process: its norm is {ranks}, not {alone}",
        "divide the sum of the ranks' gradients by the number of ranks, once. DDP and Horovod do "
        "so: with them a loss is divided by it nowhere else, and multiplied by it only where it is "
        "divided by the samples of all ranks"),
    "sum": MismatchDiagnosis("gradient", "backward",
        "the loss is a sum over the batch, and the ranks' gradients are averaged: the norm is "
        "{ranks}, and {alone} in one process with all samples",
        "divide the loss by the number of samples, or multiply it by the number of ranks"),
    "pairs": MismatchDiagnosis("gradient", "backward",
        "the loss compares the samples of a batch with each other, and each rank has only its own: "
        "the gradient's norm is {ranks}, and {alone} in one process with all samples",
        "take the loss of the rows of all ranks, gathered with their gradient: "
        "torch.distributed.nn.all_gather, or hpctrain's sync.gather(x)"),
    "targets": MismatchDiagnosis("gradient", "backward",
        "the losses count {targets} targets, and the mean of each rank weighs the same: the "
        "gradient of {name} has the norm {ranks}, and {alone} in one process",
        "sum the losses, divide by the targets of all ranks, and multiply by the number of ranks, "
        "as DDP averages; or hpctrain's sync.backward(loss, samples=targets)"),
    "gradient": MismatchDiagnosis("gradient", "backward",
        "{number} of {all} gradients differ, first that of {name}: its norm is {ranks}, and "
        "{alone} in one process",
        "look at what the script does otherwise where there are several ranks: losses that it "
        "weights, layers that it leaves out, gradients that it sends itself"),
    "schedule": MismatchDiagnosis(LR_CHECK, "step",
        "the scheduler steps {ranks} times for each update, and {alone} times in one process: the "
        "learning rate is {lr}",
        "one schedule.step() for each update, on any number of ranks"),
    "plateau": MismatchDiagnosis(LR_CHECK, "schedule",
        "ReduceLROnPlateau.step gets different values on the ranks, {ranks}: sooner or later their "
        "learning rates differ",
        "give it the mean over all ranks: dist.all_reduce(value), divided by the number of ranks"),
    "step sizes": MismatchDiagnosis(LR_CHECK, "step",
        "the ranks update with different learning rates: {ranks}",
        "what decides the learning rate, such as a validation loss, must be the mean of all ranks"),
    LR_CHECK: MismatchDiagnosis(LR_CHECK, "step",
        "the learning rate is {ranks}, and {alone} in one process",
        "a schedule takes its length from the loader of one rank, and steps once for each update"),
    "update": MismatchDiagnosis("update", "step",
        "from the same gradient {name} moves by {ranks}, and by {alone} in one process",
        "the optimizer has another state or other settings on several ranks"),
    "resumed weights": MismatchDiagnosis("resume", "forward",
        "it resumes with other weights: the norm of {name} is {ranks}, and was "
        "{alone}",
        "save the model after the update, and load it on all ranks"),
    "resumed step size": MismatchDiagnosis("resume", "step",
        "the learning rate is {ranks} after the resume, and {alone} without the stop",
        "save and load the schedule too: schedule.state_dict(), after that of the optimizer"),
    "resumed state": MismatchDiagnosis("resume", "step",
        "after the resume, the optimizer has lost its state, such as momentum",
        "save and load optimizer.state_dict() too"),
}  # fmt: skip


def report_mismatch(cause: str, step: StepRecord, line: str = "", **values: Any) -> Finding:
    """Return a failed check result, with message and fix, for a known data-parallel bug.

    `cause` is the bug's key in `DIAGNOSES`, and `step` the optimizer step at which it showed;
    `line` overrides the script line that the message names.
    """
    check, line_key, text, fix = DIAGNOSES[cause]
    line = line or step.lines.get(line_key, step.lines["step"])
    message = text.format(**{name: _format_message_value(value) for name, value in values.items()})
    update = step.number + 1
    location = {"cause": cause, "line": line, "update": update}
    return Finding(check, "fault", f"{line}, update {update}: {message}", fix, location | values)


def _format_message_value(value: Any) -> str:
    if isinstance(value, Sequence) and not isinstance(value, str):
        texts = [_format_message_value(item) for item in value]
        if len(texts) > _MAX_LISTED:
            n_shown = _MAX_LISTED - 1
            texts[n_shown:] = [f"{len(texts) - n_shown} more"]
        if len(texts) < 2:
            return "".join(texts)
        return f"{', '.join(texts[:-1])} and {texts[-1]}"
    return f"{value:.5g}" if isinstance(value, float) else str(value)
