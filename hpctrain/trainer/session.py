"""Everything one run holds between its steps, and what the loop asks of it.

The loop (`loop.py`) says when things happen; a `Session` knows how. It is the one place where the
classes of all rooms meet. Its methods are collective unless they say Local, and decide by reduced
numbers only.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import cached_property, partial

import numpy as np
import torch

from hpctrain import torch_compat
from hpctrain.batch.controller import BatchControl
from hpctrain.batch.policy import Decision
from hpctrain.clock import Clock, Every, Reached, Stand
from hpctrain.compress.numba_fallback import report_fallbacks
from hpctrain.config.run_config import Run
from hpctrain.config.toml_write import to_toml
from hpctrain.data.loader import Batch, Loader
from hpctrain.data.partition import shards_of
from hpctrain.data.sampler import SampleOrder
from hpctrain.data.spec import DataSets, Samples, Spec
from hpctrain.errors import NonFinite
from hpctrain.exchange.residual_clipping import ResidualClipping
from hpctrain.models.compile_and_checkpoint import uncompiled
from hpctrain.models.ema import AveragedWeights
from hpctrain.models.flat import FlatModel
from hpctrain.models.loss import per_sample_loss
from hpctrain.noise.estimator_choice import choose_form
from hpctrain.noise.full_dataset_diversity import measure_diversity
from hpctrain.noise.measurement import MeasuredStep, Measurement
from hpctrain.regularise.regularisers import Regularisers
from hpctrain.runs.checkpoint.replica_consistency import Expectation
from hpctrain.runs.metrics.name_checks import MetricNames
from hpctrain.runs.metrics.run_logger import Journal
from hpctrain.state import Counter, State, Stateful
from hpctrain.sync.eval_weights import Views
from hpctrain.sync.rule import RuleContext, StepInfo
from hpctrain.sync.sync_schedule import Elapsed
from hpctrain.trainer import stop_request as signals
from hpctrain.trainer.build_distributed import (
    connect,
    find_scopes,
    make_rules,
    probe_forward,
    reserve_probe,
)
from hpctrain.trainer.control_plane import Agreement, News
from hpctrain.trainer.early_stopping import Best
from hpctrain.trainer.node_hour_budget import Budget
from hpctrain.trainer.rng_state import RandomState
from hpctrain.trainer.run_manager import Keeper
from hpctrain.trainer.step_timer import Stopwatch
from hpctrain.trainer.unused_params import Unreached
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_message import Maxima, Sums
from hpctrain.transport.watchdog import Watchdog

_LOOKED_AT = 10
"""Step at which parameters that no loss has reached are named: often a slip in `forward`."""


@dataclass(frozen=True)
class AskedStep:
    """One that a GPU was given, and whose numbers are still to be read."""

    clock: Stand
    """With it."""
    batch: Batch
    lr: float
    measured: MeasuredStep
    finite: bool
    """Whether the exchange found nothing else; equal on all ranks."""


class Session:
    """One run on this rank. Collective to make, as a new run begins it.

    Args:
        run: Its configuration.
        comm: All ranks.
        data: What is learnt.
        random: What the model may draw from.
        flat: The model, on this rank's device.
        watchdog: Hears where the loop is.
        keeper: Stops, saves and records the run.
    """

    def __init__(
        self,
        run: Run,
        comm: Communicator,
        data: DataSets,
        random: RandomState,
        flat: FlatModel,
        watchdog: Watchdog,
        keeper: Keeper,
    ) -> None:
        self.run, self.comm, self.data, self.random = run, comm, data, random
        self.lr, self.flat, self.watchdog, self.keeper = run.lr, flat, watchdog, keeper
        self.device, scopes = flat.params_P.device, find_scopes(run, comm)
        with report_fallbacks(comm):
            self.replicas, self.exchange, self.optimiser = connect(run, comm, flat, scopes)
            self.clipping = ResidualClipping(self.exchange)
            train, probe = reserve_probe(run, data)
            inside = self.replicas.inside
            self.rules = make_rules(
                run.sync,
                scopes,
                self.replicas,
                comm,
                flat,
                self.optimiser,
                partial(RuleContext, gradient_norm=self._norm, lr_base=run.lr.base, seed=run.seed),
                partial(probe_forward, flat, data.spec, probe, inside) if probe else None,
            )
        self.clock, order = self._order(train)
        self.measurement = self._measurement()
        self.batch = BatchControl(
            run.batch,
            run.lr,
            ranks=comm.size,
            replicas=self.replicas.count,
            flat=flat,
            measurement=self.measurement,
            whole_set=lambda: (
                measure_diversity(
                    flat, data.spec, train, comm, tell=partial(self.beat, "measure")
                ).b_s
            ),
        )
        micro, ahead = run.batch.micro_for(comm.size), run.data.prefetch
        self.loader = Loader(train, order, micro, ahead, self.device, data.processes)
        self.agreement = Agreement(comm, self.replicas, own_pace=run.own_pace)
        self.regularisers = Regularisers(
            [(r.label, r.build(flat, run.seed + self.replicas.mine)) for r in run.regulariser]
        )
        self.views = Views(flat, self.replicas, comm)
        self.never_single = self._refuses_one(data.test, trains=False)
        """Whether no batch of an evaluation may be a single sample."""
        self.known = run.model_copy(update={"data": run.data.model_copy(update=data.found)})
        """The configuration, with what it found in its data."""
        self.settings = to_toml(self.known)
        """The same as TOML; a checkpoint names the one that it was trained with."""
        self.settings_before = ""
        """That of the checkpoint from which the run continues; "" where it names none."""
        self.average = AveragedWeights(flat, run.train.average)
        self.best = Best(run.evaluate)
        self.budget = Budget(run, comm, keeper.meter) if run.train.budget else None
        self.results: dict[str, float] = {}
        """Of the last evaluation."""
        self.totals = Sums()
        """This rank's seconds and bytes in its steps."""
        self.unreached = Unreached(flat, self.replicas.inside)
        self.stopwatch = Stopwatch(self.device, self.totals)
        self._by_epochs = Every(run.evaluate.every_epochs)
        self._by_steps = Every(run.evaluate.every_steps)
        self._remarks: set[str] = set()
        self._sent_before = comm.ledger.bytes_sent_intra, comm.ledger.bytes_sent_inter
        self._began_s = time.monotonic()
        self.compiles_loss = run.train.compile and self.device.type == "cuda"
        """Whether torch.compile makes the loss too; on a CPU results stay those of earlier runs."""
        self.length_tells = self.device.type == "cuda" and run.exchange.exact
        """Whether inf and NaN in the summed gradient are known by its length alone."""
        self.updates_unseen = (
            self.device.type == "cuda"
            and self.agreement.in_step
            and not run.sync  # they need the step's loss, and act with one replica too
            and (self.optimiser.leaves_out or not run.exchange.exact)
            and "epoch" not in run.batch.needs
        )
        """Whether a step's update is queued before the host has read its loss. Where the gradient
        holds inf or NaN the exchange says so, or the GPU leaves the update out."""
        self.hears_late = self.updates_unseen and not (run.batch.needs or run.needs_noise)
        """Whether the host reads a step's numbers when it has queued the next one: nothing that the
        next one takes depends on them."""
        self.unheard: AskedStep | None = None
        """The last step, where its numbers are not read yet."""

    @property
    def journal(self) -> Journal:
        """The record, the status file and the display."""
        return self.keeper.journal

    @cached_property
    def metric_names(self) -> MetricNames:
        """Checks the names that `evaluate.metrics` returns, on rank 0."""
        return MetricNames()

    @property
    def spec(self) -> Spec:
        """What the data look like."""
        return self.data.spec

    def beat(self, phase: str) -> None:
        """Local. Tell the watchdog where the loop is."""
        self.watchdog.beat(self.clock.step, phase)

    def autocast(self) -> AbstractContextManager[None]:
        """Local. bfloat16 autocast where the run asks for it."""
        if self.run.train.precision != "bfloat16":
            return contextlib.nullcontext()
        return torch.autocast(self.device.type, torch.bfloat16)

    @contextlib.contextmanager
    def without_trace(self) -> Iterator[None]:
        """Local. Afterwards the model trains, and its buffers and all generators are as before."""
        drawn, module = self.random.state(), self.flat.module
        buffers = {name: buffer.clone() for name, buffer in module.named_buffers()}
        try:
            yield
        finally:
            self.flat.train()
            for name, buffer in module.named_buffers():
                if name in buffers:  # not made inside
                    buffer.copy_(buffers[name])
            self.random.load_state(drawn)

    def decide(self) -> Decision:
        """Collective where something measured decides. What the next step takes."""
        following = self.batch.next(self.clock)
        if self.budget:
            following, remark = self.budget.decide(following, self.clock)
            if remark:
                self.journal.note(self.clock, remark)
        if following.considered:
            self.journal.decision(self.clock, following.decision, tell=following.changes_batch)
        return following.decision

    def lr_for(self, batch: Batch, gain: float) -> float:
        """Local. The step size of the next step, for as many samples as one update takes."""
        return self.lr.lr_at(
            self.clock.samples,
            self.clock.total_samples,
            self.clock.samples_per_epoch,
            batch.batch_global,
            batch.batch_replica or 1,
            self.run.exchange.steps_late,
            gain=gain,
            fallen=self.budget.fallen(self.clock.samples) if self.budget else None,
        )

    def step_info(self, lr: float, loss: float, samples: int) -> StepInfo:
        """Local. The step under way, as [[sync]] rules see it."""
        clock = self.clock
        elapsed = Elapsed(clock.own_step + 1, clock.epoch, clock.step, clock.seconds)
        return StepInfo(elapsed, lr, loss, samples)

    def say(self, samples: int) -> None:
        """Collective over the replica. This rank's part of the step's control message.

        Waits for a GPU, but not for the others.
        """
        (loss, correct), squares = self.measurement.read()
        finite = math.isfinite(loss) and self.measurement.mean_is_finite
        sums = replace(
            self.totals,
            loss=loss,
            correct=correct,
            samples=samples,
            steps_done=self.clock.own_step + 1,
            samples_done=self.clock.own_samples + samples,
            non_finite=float(not finite),
            reached_all=float(self.unreached.all_here),
            **vars(squares),
        )
        code, saves = self.keeper.numbers(self.agreement.polls_late)
        self.agreement.start(sums, Maxima(code, saves, time.monotonic() - self._began_s))

    def take_reduced(self) -> News:
        """Collective. What all ranks said since the last time; see `Agreement.take_reduced`.

        Raises:
            NonFinite: after the save under way, if any; the loss or a gradient of a replica is inf
                or NaN, and no rule mends that.
        """
        news = self.agreement.take_reduced(self.clock.step, self.clock.done)
        if news.maxima:
            self.clock.seconds = news.maxima.seconds
        if news.sums:
            self.clock.follow(news.sums.steps_done, news.sums.samples_done, self.comm.size)
            self.measurement.take_reduced(news.sums)
            self.batch.take_reduced(self.clock.step, news.sums)
        if news.sums and (news.sums.non_finite or news.sums.left_out) and not self.rules.mends:
            self.agreement.drain()
            self.keeper.finish_save(self.clock)
            raise NonFinite(
                f"the loss or a gradient of an update up to step {self.clock.step} was inf or NaN "
                "on some rank, which left the update out. Lower lr.base, lengthen lr.warmup_epochs "
                "or set optimiser.clip_norm; --resume auto starts again from the last checkpoint"
            )
        return news

    def stop_reason(self, news: News) -> str | None:
        """Local, equal on all ranks. Why all ranks stop after this step; None to go on."""
        if not (news.maxima and news.maxima.stop_code):
            return None
        return signals.describe(int(news.maxima.stop_code))

    def evaluation_due(self) -> bool:
        """Local, equal on all ranks."""
        epochs, steps = self._by_epochs.due(self.clock.epoch), self._by_steps.due(self.clock.step)
        if self.budget and (epochs or steps):
            self.budget.evaluates(self.clock.samples)
        return epochs or steps

    def record_step(self, news: News, reached: Reached, batch: Batch, lr: float) -> None:
        """Local. Count, write and show the step with which the run had come to `reached`."""
        ledger = self.comm.ledger
        self.journal.step(
            reached,
            news.sums,
            batch.batch_global,
            len(batch.micro_batches),
            lr,
            ledger.source,
            self.exchange.tally(),
            self.rules.tally(),
            self.regularisers.tally(),
            self.measurement.tally,
        )
        remarks = [*self.rules.remarks(), *self.measurement.remarks()]
        if news.sums and news.sums.left_out:
            remarks.append("replicas leave out updates whose loss or gradient is inf or NaN")
        if news.sums and news.sums.unreadable:
            remarks.append(
                "some images cannot be read; the next ones of their classes stand in for them. The "
                "logs of the ranks name them"
            )
        unreached = self.unreached.names if reached.step == _LOOKED_AT else []
        if unreached and self.comm.rank == 0:
            more = f" and {len(unreached) - 3} more" if len(unreached) > 3 else ""
            remarks.append(
                f"no gradient reaches {', '.join(unreached[:3])}{more}. Is that meant? Freeze what "
                "is not to be trained (requires_grad = False): it then costs no memory and no "
                "network"
            )
        if self._waits_long():
            remarks.append(
                "waiting for gradients takes more than a tenth of the time: exchange.wire_dtype = "
                '"auto" sends them in fewer bits where that is faster'
            )
        if self._waits_for_data(news.sums):
            remarks.append(f"the GPUs wait for data more than a tenth of the time: {self._faster}")
        for remark in remarks:
            if remark not in self._remarks:
                self._remarks.add(remark)
                self.journal.note(reached, remark)
        self.totals.measure_s = self.measurement.seconds
        self.totals.unreadable = len(self.data.unreadable)
        self.totals.bytes_sent_intra = ledger.bytes_sent_intra - self._sent_before[0]
        self.totals.bytes_sent_inter = ledger.bytes_sent_inter - self._sent_before[1]

    def _waits_long(self) -> bool:
        """Local. Whether a network for exact sums takes its time, and fewer bits could help."""
        exact = self.run.exchange.exact and self.run.train.dtype == "float32"
        long = self.totals.exchange_s > 0.1 * self.totals.step_s
        return exact and long and self.totals.steps_timed > 100 and self.comm.topology.n_nodes > 1

    def _waits_for_data(self, sums: Sums | None) -> bool:
        """Local, equal on all ranks. Whether their GPUs have nothing to do until samples come."""
        if sums is None or self.device.type != "cuda" or sums.steps_timed < 100 * self.comm.size:
            return False
        return sums.input_s > 0.1 * sums.step_s

    @property
    def _faster(self) -> str:
        """For people. How the data could come sooner."""
        table, remedies = self.run.data, []
        if hasattr(table, "workers"):
            remedies.append(
                f"set data.workers higher than {self.data.processes}, with as many cores for each "
                "rank"
            )
        if getattr(table, "stage", None) == "":
            remedies.append('let data.stage = "$TMPDIR" copy the files to the node')
        return ", or ".join(remedies) or f"set data.prefetch higher than {table.prefetch}"

    def summarise(self, following: Sequence[str]) -> None:
        """Collective. Show the closing table."""
        attempt = self.agreement.total(self.totals)
        self.journal.summary(self.clock, self.results, attempt, self.comm.ledger.source, following)

    def save_is_due(self, news: News) -> bool:
        """Local, equal on all ranks; once a step. As `Keeper.advance`; then whether to save."""
        if news.maxima:
            self.keeper.advance(self.clock, news.maxima.saves)
        return self.keeper.saves.due(self.clock.step)

    def save(self) -> None:
        """Collective. Start a save."""
        parts = self._finished_parts()
        parameters = [name for name in parts["model"].tensors if name.startswith("param.")]
        compared = {"model": Expectation(parameters), "optimiser": Expectation()}
        self.keeper.save(self.clock, parts, compared)

    def save_and_wait(self, *, stopped: bool) -> None:
        """Collective. Tell the last steps, and save as `Keeper.save_last`."""
        self.beat("checkpoint")
        if not (stopped or self.clock.done):
            self.journal.last_step(self.clock, self.agreement.finish(), self.measurement.tally)
        self.agreement.drain()
        self.keeper.save_last(self.clock, self.save, stopped=stopped)

    def _finished_parts(self) -> dict[str, State]:
        """Collective. As `parts`, when all that is under way has ended."""
        self.rules.finish_pending()
        self.measurement.finish_pending()
        return self.parts()

    def parts(self) -> dict[str, State]:
        """Local. The state of every component, for a checkpoint."""
        parts = {name: part.state() for name, part in self._stateful().items()}
        for name in ("model", "optimiser", "exchange", "sync", "regulariser"):
            parts[name] = self.replicas.each_its_own(parts[name])
        fired: dict[str, Counter] = {
            "by_epochs": self._by_epochs.fired,
            "by_steps": self._by_steps.fired,
            "keep_best": self.best.measure,
            "settings": self.settings,
        }
        fired |= self.budget.counters() if self.budget else {}
        return parts | {
            "evaluation": State(self.agreement.state().tensors, fired | self.unreached.counters()),
            "replicas": State(counters={"of_rank": " ".join(map(str, self.replicas.of_rank))}),
        }

    def load(self, parts: dict[str, State]) -> None:
        """Local. Take every component's state back.

        Raises:
            ConfigError: the checkpoint is of another model, optimiser or order.
        """
        for name, part in self._stateful().items():
            part.load_state(parts[name])
        clock = self.clock
        if clock.total_steps is not None and not (clock.as_released or clock.own_pace):
            # The steps to come may take other batches than those before.
            left = max(clock.total_steps - clock.step, 0)
            to_come = self.loader.samples_in(left, self.run.batch.batch_global)
            clock.total_samples = clock.samples + to_come
        self.agreement.load_state(parts["evaluation"])
        fired = parts["evaluation"].counters
        self._by_epochs.resume(int(fired["by_epochs"] or 0), self.clock.epoch)
        self._by_steps.resume(int(fired["by_steps"] or 0), self.clock.step)
        self.best.measure = str(fired.get("keep_best", self.best.measure))
        self.settings_before = str(fired.get("settings", ""))
        self.unreached.load(fired)
        if self.budget:
            self.budget.load(fired, clock)

    def _stateful(self) -> dict[str, Stateful]:
        average = {"average": self.average} if self.run.train.average else {}
        return {
            "clock": self.clock,
            "model": self.flat,
            **average,  # of that model
            "optimiser": self.optimiser,
            "order": self.loader,
            "exchange": self.clipping,  # the exchange's state, and the usual clipping factor
            "sync": self.rules,
            "regulariser": self.regularisers,
            "batch": self.batch,
            "measurement": self.measurement,
            "random": self.random,
        }

    def _norm(self) -> float:
        norm = self.optimiser.norm
        return self.flat.grad_norm() if norm is None else float(norm)

    def _order(self, train: Samples) -> tuple[Clock, SampleOrder]:
        """Local. The samples in their order, and the clock that counts them."""
        run, size, first = self.run, self.comm.size, self.run.batch.batch_global
        clock = Clock.of(run.train, len(train), first)
        shards = shards_of(run.data, train, size, run.seed)
        order = SampleOrder(len(train), run.seed, self.comm.rank, size, shards, self.replicas.ranks)
        order.never_single = self._refuses_one(train, trains=True)
        if run.train.steps:
            clock.total_samples = order.samples_in(run.train.steps, first)
        norms = any(
            isinstance(layer, torch_compat.BatchNormBase) for layer in self.flat.module.modules()
        )
        if norms and run.batch.adaptive:
            order.least_left = 2 * size
        clock.own_pace = order.own_pace = run.own_pace
        return clock, order

    def _refuses_one(self, samples: Samples, *, trains: bool) -> bool:
        """Local, equal on all ranks. Whether batch normalisation refuses a single sample.

        It does behind a dense layer or after global pooling; an image has more than one pixel to
        normalise by. So the first of `samples` is tried, without a trace. In an evaluation only
        layers without running statistics matter.
        """
        flat, parts = self.flat, list(self.flat.module.modules())
        norms = [part for part in parts if isinstance(part, torch_compat.BatchNormBase)]
        if not any(trains or norm.running_mean is None for norm in norms):
            return False
        # Compiled for a batch of one, the model would be slower with all others.
        with self.without_trace(), uncompiled(), torch.no_grad():
            flat.train() if trains else flat.module.eval()
            try:
                inputs, targets = samples.batch(np.arange(1), epoch=0)
                inputs, targets = inputs.to(self.device), targets.to(self.device)
                per_sample_loss(flat.module, self.spec, inputs, targets)
            except ValueError as error:
                return torch_compat.SINGLE_SAMPLE_ERROR in str(error)
            except Exception:  # noqa: BLE001 - it comes again where there is more to say of it
                return False
        return False

    def _measurement(self) -> Measurement:
        """Collective. What measures gradient noise, in the form that `choose_form` finds."""
        run, replicas = self.run, self.replicas.count
        form = choose_form(
            run.batch.measure,
            needed=run.needs_noise,
            exact=run.leaves_mean,
            ranks=self.comm.size,
            replicas=replicas,
            own_pace=run.own_pace,
        )
        return Measurement(
            form,
            self.comm,
            self.flat,
            run.seed,
            sketch_every=4 if replicas == 1 else 8,
            throttled=run.batch.measure == "auto" and "epoch" not in run.batch.needs,
        )
