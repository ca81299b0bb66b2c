"""The loop. Three levels: per run, per step, per micro-batch.

A `Session` holds what they use; the methods themselves (exchange, batch policy, learning rate)
stand in their rooms, so nothing here depends on which one a run chose.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice

import numpy as np
import torch
from torch import Tensor

from hpctrain.config_base import load_function
from hpctrain.data.eval_loader import held_out
from hpctrain.data.loader import Batch
from hpctrain.data.nested_batch import Part
from hpctrain.data.sampler import held_out_parts
from hpctrain.errors import ConfigError, DataError, NonFinite
from hpctrain.models.compile_and_checkpoint import uncompiled
from hpctrain.models.loss import (
    counts,
    counts_differ,
    error_in_unit,
    held_out_loss,
    per_sample_loss,
)
from hpctrain.models.module_state import plain_state
from hpctrain.trainer import memory_report
from hpctrain.trainer.control_plane import News
from hpctrain.trainer.custom_metrics import OwnMetrics
from hpctrain.trainer.session import AskedStep, Session
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_message import Sums


def run_training(session: Session) -> str | None:
    """Per run. Collective. Train until the run is complete or asked to stop.

    Returns:
        None when complete, else the reason for which all ranks stopped at this step, with a good
        checkpoint behind them.

    Raises:
        NonFinite: on all ranks, before the update that would have used it.
        DataError: the same, where samples hold inf or NaN.
        WriteError: the last checkpoint could not be written, or an earlier one and
            `checkpoint.on_error = "stop"`.
    """
    try_out(session, most=8)
    while not session.clock.done:
        if session.evaluation_due() or session.best.exhausted:  # in an earlier start
            hear_last(session)
            evaluate(session)
            if session.best.exhausted:
                text = f"ends early: evaluation {session.best.since} in a row without a better one"
                session.journal.note(session.clock, text)
                session.save_and_wait(stopped=False)
                return None
        began = time.perf_counter()
        decision = session.decide()
        batch = session.loader.next(decision.batch_global, session.clock.samples_left)
        lr = session.lr_for(batch, decision.gain)
        if session.hears_late:
            news = take_step_ahead(session, batch, lr, began)
        else:
            _, news = take_step(session, batch, lr, began)
        if reason := session.stop_reason(news):
            hear_last(session)
            session.save_and_wait(stopped=True)
            return reason
        if session.save_is_due(news):
            hear_last(session)
            session.save()
    hear_last(session)
    session.save_and_wait(stopped=False)  # before code of the user's that may fail
    evaluate(session)
    return None


def take_step(session: Session, batch: Batch, lr: float, began: float) -> tuple[Sums, News]:
    """Per step. Collective. One update from a global batch; count it, hear the others, record it.

    This rank may have no micro-batch. `began` is `time.perf_counter()` before it asked for them.
    Ranks wait for those of their replica, and for the members of each [[sync]] rule that is due.

    Returns:
        What this rank says of the step, and what all ranks said since the last time.

    Raises:
        NonFinite: on all ranks, before the update, where all ranks are one replica; else after it.
    """
    watch = session.stopwatch
    if session.updates_unseen:
        said = hear(session, ask_for_step(session, batch, lr, began))
        watch.end(batch.batch_local)
        return said
    watch.begin(began)
    batch = weigh(session, batch)
    buffers = {}
    if not session.agreement.in_step:
        buffers = {name: buffer.clone() for name, buffer in session.flat.buffers.items()}
    take_gradient(session, batch, lr)
    on_gpu = session.device.type == "cuda"  # which has not computed the losses yet
    if not on_gpu:
        session.say(batch.batch_local)
    finite = session.exchange.finish()
    session.measurement.after_exchange(needed=session.length_tells)
    if on_gpu:
        session.say(batch.batch_local)
    own, replica = session.agreement.wait()
    session.unreached.agree(replica.reached_all > 0)
    finite = finite and session.measurement.mean_is_finite and not replica.non_finite
    unreached = session.exchange.apply(
        keep=finite and batch.batch_replica > 0, unreached=session.unreached.positions
    )
    if not finite:
        if session.agreement.in_step:
            refuse_update(session, session.clock.step, batch, not math.isfinite(own.loss))
        session.totals.left_out += 1
        for name, buffer in session.flat.buffers.items():  # running statistics of an overflow
            buffer.copy_(buffers[name])
    session.batch.take(session.measurement.sums_after_exchange(replica, batch.batch_replica))
    watch.mark("exchange")
    session.beat("sync")
    info = session.step_info(lr, own.loss, batch.batch_local)
    session.rules.before_update(info)
    watch.mark("sync")
    arrived = len(unreached) < len(session.flat.parameters)
    if finite and batch.batch_replica and arrived:
        update(session, lr, batch.batch_replica, unreached)
    session.rules.after_update(info)
    session.average.update()
    watch.mark("sync")
    watch.end(batch.batch_local)
    session.clock.advance(batch.batch_global, batch.batch_local)
    news = session.take_reduced()
    session.record_step(news, session.clock, batch, lr)
    return own, news


def take_step_ahead(session: Session, batch: Batch, lr: float, began: float) -> News:
    """Per step, on a GPU. Collective. As `take_step`, but nobody waits for what the step asks for.

    Returns:
        What all ranks say of the step before, which the GPU has taken meanwhile.

    Raises:
        NonFinite: on all ranks, of the step before; the GPU has left its update out.
    """
    asked = ask_for_step(session, batch, lr, began)
    news = hear_last(session)
    session.unheard = asked
    session.stopwatch.end(batch.batch_local)
    return news


def ask_for_step(session: Session, batch: Batch, lr: float, began: float) -> AskedStep:
    """Per step, on a GPU. Collective. Queue a step, whose update the GPU leaves out if need be."""
    watch = session.stopwatch
    watch.begin(began)
    batch = weigh(session, batch)
    take_gradient(session, batch, lr)
    if batch.micro_batches:
        batch.micro_batches.first = None  # its place on the GPU
    finite = session.exchange.finish()
    mean_sq = session.measurement.after_exchange(needed=session.length_tells)
    session.unreached.agree()
    unreached = session.exchange.apply(keep=finite, unreached=session.unreached.positions)
    watch.mark("exchange")
    if finite and len(unreached) < len(session.flat.parameters):
        update(session, lr, batch.batch_replica, unreached, mean_sq)
    session.average.update()
    watch.mark("sync")
    session.clock.advance(batch.batch_global, batch.batch_local)
    return AskedStep(session.clock.stand(), batch, lr, session.measurement.step, finite)


def hear(session: Session, asked: AskedStep) -> tuple[Sums, News]:
    """Collective. Read and record a step's numbers, once the GPU has them; else as `take_step`."""
    batch = asked.batch
    session.measurement.step = asked.measured
    session.say(batch.batch_local)
    own, replica = session.agreement.wait()
    if replica.non_finite or not asked.finite:
        refuse_update(session, asked.clock.step - 1, batch, not math.isfinite(own.loss))
    session.batch.take(session.measurement.sums_after_exchange(replica, batch.batch_replica))
    news = session.take_reduced()
    session.record_step(news, asked.clock, batch, asked.lr)
    return own, news


def hear_last(session: Session) -> News:
    """Collective. `hear` of the last step, unless that has been."""
    asked, session.unheard = session.unheard, None
    return News() if asked is None else hear(session, asked)[1]


def take_gradient(session: Session, batch: Batch, lr: float) -> None:
    """Per step. Local, but the last backward pass starts the exchange. Fills the flat gradient."""
    session.flat.zero_grad()
    session.exchange.look_ahead()
    session.regularisers.perturb(session.clock.own_step, partial(gradient, session, batch))
    session.unreached.begin()
    losses: list[Tensor] = []
    micro_batches = session.measurement.begin(session.clock.step, batch)
    if not micro_batches:
        session.clipping.apply()
        session.exchange.arm(lr)
    for position, (inputs, targets) in enumerate(micro_batches, start=1):
        session.beat("compute")
        session.measurement.piece(len(targets))
        if position == len(micro_batches):
            session.exchange.arm(lr)
        losses.append(backward(session, inputs, targets, batch))
    said_here = torch.stack(losses).sum(0) if losses else session.flat.grads_P.new_zeros(2).double()
    session.measurement.end(batch, said_here)
    session.regularisers.restore()
    session.exchange.look_back()
    session.stopwatch.mark("compute")
    session.beat("exchange")


def update(
    session: Session,
    lr: float,
    batch_replica: int,
    unreached: Sequence[int],
    mean_sq: Tensor | None = None,
) -> None:
    """Collective where ranks share the optimiser's work. One update from the flat gradient.

    That is a mean over `batch_replica` samples, and says nothing of `unreached` parameters. A GPU
    leaves the update out by itself where the gradient's squared length `mean_sq` is not finite.
    """
    session.regularisers.adjust_gradient(session.clock.own_step, batch_replica)
    norm = session.optimiser.step(lr, batch_replica, mean_sq, unreached)
    session.clipping.observe(norm, session.run.optimiser.clip_norm)
    session.exchange.spread()
    session.stopwatch.mark("compute")


def gradient(session: Session, batch: Batch) -> None:
    """Local. Add the gradient of this rank's share of a step to the flat gradient."""
    for inputs, targets in batch.micro_batches:
        backward(session, inputs, targets, batch)


def weigh(session: Session, batch: Batch) -> Batch:
    """Collective over the replica, where the mean runs over something else than samples.

    Over tokens or pixels that count, say: samples have different numbers of them, and ranks too. So
    each sample's sum is scaled by samples / (how many count, over all ranks): the mean over samples
    that everything else takes is then the wanted one.
    """
    module, spec = session.flat.module, session.spec
    if not counts_differ(module, spec):
        return batch
    parts = batch.micro_batches
    here = counts(module, spec, parts.inputs, parts.targets) if parts else 0.0
    total = np.array([here])
    session.replicas.inside.allreduce(total)
    return replace(batch, scale=batch.batch_replica / total[0] if total[0] else 0.0)


def backward(session: Session, inputs: Part, targets: Part, batch: Batch) -> Tensor:
    """Per micro-batch. Local, but the last one of a step starts the exchange of its gradients.

    Adds the gradient of (sum of this micro-batch's losses) / batch_replica to the flat gradient.

    Returns:
        (2,): sum of losses and sum of correctness, detached.
    """
    with session.autocast():
        loss_B, correct_B = per_sample_loss(
            session.flat.module, session.spec, inputs, targets, compiles=session.compiles_loss
        )
    loss = loss_B.sum() * batch.scale
    session.clipping.apply()
    (loss / batch.batch_replica).backward()
    return torch.stack([loss.detach(), correct_B.sum() * batch.scale]).double()


@torch.no_grad()
def evaluate(session: Session) -> None:
    """Collective. Measure the model on the held-out set, each rank on its share, and record that.

    Leaves no trace in the training state. With several replicas their average is measured, and
    each of them where `evaluate.replicas` asks for it.
    """
    began = time.perf_counter()
    session.rules.finish_pending()
    with session.views.average(), session.average.in_place():
        own = OwnMetrics(session)
        results = measure(session, session.comm, own.see)
        metrics = own.found(session.comm)
        if session.best.take(results | metrics, session.clock.step) and session.comm.rank == 0:
            session.journal.keep_best(copied_model(session))
    ends = session.clock.done or session.best.exhausted
    wanted = session.run.evaluate.replicas
    if session.replicas.count > 1 and (wanted == "always" or (wanted == "end" and ends)):
        with session.views.own():
            of_each = measure(session, session.replicas.inside)
        results |= session.views.spread(of_each, session.rules.leader)
    session.results = results | metrics
    eval_s = time.perf_counter() - began
    session.journal.evaluation(session.clock, results, eval_s, metrics, session.best.fields())


def copied_model(session: Session) -> dict[str, Tensor]:
    """Local. The present parameters and buffers in host memory, in the module's own names."""
    state = plain_state(session.flat.module)
    return {n: t.detach().cpu().clone() for n, t in state.items() if isinstance(t, Tensor)}


def measure(
    session: Session, comm: Communicator, see: Callable[[Part, Part], None] = lambda *_: None
) -> dict[str, float]:
    """Collective over `comm`. How good the present parameters are on the held-out set.

    `see` gets every batch of this rank too: reading them can be most of the time.
    """
    module, spec = session.flat.module, session.spec
    sums, counted = torch.zeros(2, dtype=torch.float64, device=session.device), 0.0
    for inputs, targets in held_out_batches(session, comm):
        with session.autocast():
            losses = held_out_loss(module, spec, inputs, targets, compiles=session.compiles_loss)
        sums += torch.stack([part.sum() for part in losses]).double()
        counted += counts(module, spec, inputs, targets)
        see(inputs, targets)
    told = torch.tensor([*sums.tolist(), counted], dtype=torch.float64)
    comm.allreduce(told.numpy())
    return results_of(session, *(told[:2] / told[2]).tolist())


def held_out_batches(
    session: Session, comm: Communicator, most: int | None = None
) -> Iterator[tuple[Part, Part]]:
    """Local. This rank's contiguous share of the held-out set, among the ranks of `comm`.

    A batch has at most `most` samples, and never more than `evaluate.batch`.
    """
    run, samples = session.run, session.data.test
    parts = held_out_parts(
        len(samples),
        comm.rank,
        comm.size,
        min(most or run.evaluate.batch, run.evaluate.batch),
        never_single=session.never_single,
    )
    for batch in held_out(samples, parts, session.device, session.data.processes):
        session.beat("evaluate")
        yield batch


def results_of(session: Session, loss: float, correct: float) -> dict[str, float]:
    """Local. What an evaluation says of these means; `correct` is NaN where a task has none."""
    found = {"loss": loss} | error_in_unit(session.flat.module, session.spec, loss)
    return found | ({} if math.isnan(correct) else {"accuracy": correct})


@torch.no_grad()
def try_out(session: Session, most: int) -> None:
    """Local. Evaluate at most so many samples, and leave no trace: a slip would cost an epoch.

    Raises:
        ConfigError: a rank would train on a single sample, which batch normalisation cannot take.
    """
    require_company(session)
    module, metrics = session.flat.module, session.run.evaluate.metrics
    # Compiled for a few samples, layers on a GPU would be made for variable shapes from then on.
    with session.without_trace(), uncompiled(session.device.type == "cuda"):
        module.eval()
        if metrics:
            load_function("evaluate.metrics", metrics, None, None)
        own = OwnMetrics(session)
        batches = list(islice(held_out_batches(session, session.comm, most), 2 if metrics else 1))
        for inputs, targets in batches:
            with session.autocast():
                _, correct_B = held_out_loss(module, session.spec, inputs, targets)
            own.see(inputs, targets)
            if not metrics:
                session.best.require_among(results_of(session, 0.0, float(correct_B.sum())))
        own.joined()  # the function itself may need more samples than these


def require_company(session: Session) -> None:
    """Local. Refuse batches that do not suit a model that cannot take a single sample."""
    batch = session.run.batch
    if session.loader.never_single and batch.micro_batch == 1:
        raise ConfigError(
            "batch.micro_batch = 1 takes every sample by itself, and batch normalisation cannot "
            "normalise that: set it to 3 or more, or choose another normalisation"
        )
    if session.never_single and len(session.data.test) == 1:
        raise ConfigError(
            "a held-out set of one sample is nothing that batch normalisation without running "
            "statistics can be measured with: give it more (data.limit_test, data.test_fraction)"
        )
    if session.clock.step == 0 or not batch.adaptive:
        session.loader.require_company(batch.batch_global)


def refuse_update(session: Session, step: int, batch: Batch, mine: bool) -> None:
    """Collective. Say what is not finite and on which ranks, after the save under way, if any.

    Raises:
        DataError: the samples themselves hold inf or NaN.
        NonFinite: in all other cases, equal on all ranks.
    """
    ranks = session.agreement.ranks_with(mine)
    parts = batch.micro_batches
    spoiled = session.agreement.ranks_with(not parts.finite() if parts else False)
    session.keeper.finish_save(session.clock)
    if spoiled:
        raise DataError(
            f"samples of step {step} hold inf or NaN, on rank(s) {spoiled}: values "
            "that are missing, as a rule. Fill them in, or leave these samples out and start a new "
            "run"
        )
    what = f"the loss of step {step} is inf or NaN on rank(s) {ranks}"
    if not ranks:
        what = f"a gradient of step {step} is inf or NaN (the losses are finite)"
    raise NonFinite(
        f"{what}; stopped before the update. Lower lr.base, lengthen lr.warmup_epochs, set "
        "optimiser.clip_norm, or check the data; --resume auto starts again from the last "
        "checkpoint"
    )


def dry_run(session: Session) -> list[str]:
    """Collective. One gradient without an update or a file; what memory it takes, in words."""
    try_out(session, session.run.evaluate.batch)
    decision = session.batch.next(session.clock).decision
    batch = session.loader.next(decision.batch_global, session.clock.samples_left)
    gradient(session, batch)
    return [
        f"dry run   one batch of {batch.batch_global} samples went through, and held-out ones; no "
        "file was written",
        *memory_report.report(session),
    ]
