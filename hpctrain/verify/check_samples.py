"""Check that the ranks shard the data: each sample once per epoch, reshuffled every epoch."""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.doctor.check_result import Finding
from hpctrain.verify.mismatch_diagnoses import report_mismatch
from hpctrain.verify.training_trace import EpochRecord, StepRecord, Traces, TrainingTrace

Epochs = Sequence[EpochRecord]
_MIN_ORDER_SAMPLES = 3
"""Fewer samples than this say nothing about an epoch's order."""


def check_data_sharding(ranks: Traces, alone: TrainingTrace, number: int) -> Finding:
    """Check that the ranks train on different samples at optimizer step `number`.

    For an epoch that starts at this step, it also checks that the ranks' shards cover the dataset
    once and were reshuffled.
    """
    step = ranks[0].steps[number]
    by_trace = [[e for e in trace.epochs if e.had_backward] for trace in (*ranks, alone)]
    for index, (*epochs, reference) in enumerate(zip(*by_trace, strict=False)):
        if epochs[0].first_step == number:
            finding = _check_shard_coverage(step, epochs, reference)
            if finding is None:
                earlier_epochs = by_trace[0][:index]
                finding = _check_epoch_reshuffled(step, earlier_epochs, epochs[0])
            if finding:
                return finding
    finding = _check_rank_inputs_differ(ranks, number)
    stream = next((e for trace in ranks for e in trace.epochs if e.stream_workers), None)
    if stream is None or finding.level == "fault":
        return finding
    return Finding(
        "samples",
        "note",
        f"not compared: {stream.line} ran without its {stream.stream_workers} workers. Each of "
        "them iterates over its own copy of the IterableDataset, so every sample comes "
        f"{stream.stream_workers} times unless the dataset divides them",
        "let __iter__ yield only the share of torch.utils.data.get_worker_info(), or use "
        "num_workers=1",
    )


def _check_shard_coverage(step: StepRecord, epochs: Epochs, alone: EpochRecord) -> Finding | None:
    """Return a failed check result if the ranks' data shards overlap or leave samples out."""
    data = epochs[0].dataset_hash
    line = epochs[0].line
    parts = [epoch.sample_indices() for epoch in epochs]
    is_known = all(e.batches is not None and e.dataset_hash == data and e.ended for e in epochs)
    if not data or not is_known or any(len(set(part)) < len(part) for part in parts):
        return None  # each rank has its own dataset, or samples with replacement
    union = {index for part in parts for index in part}
    # Padding may repeat up to one global batch, and `drop_last` may leave one out.
    batch = sum(len(epoch.batches[0]) for epoch in epochs if epoch.batches)
    doubles = sum(map(len, parts)) - len(union)
    if doubles > batch:
        cause = "undivided" if all(len(part) == len(union) for part in parts) else "doubles"
        return report_mismatch(cause, step, line, samples=len(union), doubles=doubles)
    if alone.dataset_hash != data:
        return None
    expected = set(alone.sample_indices())
    missing = expected - union
    if len(missing) > batch:
        n = len(expected)
        return report_mismatch("gaps", step, line, missing=len(missing), such=min(missing), alone=n)
    return None


def _check_epoch_reshuffled(step: StepRecord, before: Epochs, epoch: EpochRecord) -> Finding | None:
    """Return a failed check result if an epoch repeats the previous epoch's sample order.

    This happens when a script forgets to call `sampler.set_epoch`.
    """
    before = [e for e in before if e.line == epoch.line and len(e.batches or ()) > 1]
    if not before or not epoch.has_set_epoch:
        return None
    first = before[-1].sample_indices()
    now = epoch.sample_indices()
    n_compared = min(len(first), len(now))
    repeats_order = n_compared >= _MIN_ORDER_SAMPLES and first[:n_compared] == now[:n_compared]
    is_shuffled = now != sorted(now)
    if not (repeats_order and is_shuffled):
        return None
    return report_mismatch("same order", step, epoch.line, ranks=now[:_MIN_ORDER_SAMPLES])


def _check_rank_inputs_differ(ranks: Traces, number: int) -> Finding:
    """Check that no two ranks feed identical inputs to the model, wherever the data comes from."""
    steps = [trace.steps[number] for trace in ranks]
    inputs = [step.inputs for step in steps]
    same = [rank for rank, digests in enumerate(inputs) if digests and inputs.count(digests) > 1]
    others = [step.inputs for step in ranks[0].steps if step.names == steps[0].names]
    constant = len(others) > 1 and all(other == others[0] for other in others)
    losses = [steps[rank].losses for rank in same]
    # A constant model input may not be the training data. In that case, report identical samples
    # only if the ranks' losses are equal too.
    if same and (not constant or all(loss == losses[0] for loss in losses)):
        return report_mismatch("same samples", steps[0], ranks=same)
    rows = sum(step.n_loaded or step.n_rows for step in steps)
    if constant or not all(inputs):
        reason = "the model's inputs do not show whether the ranks have different samples"
        return Finding("samples", "note", f"not compared: {reason}")
    return Finding("samples", "ok", f"{rows:,} at an update, others on each rank")
