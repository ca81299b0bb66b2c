"""The events of a loop's updates, and what the exchanges and the rules make of them."""

from __future__ import annotations

import random
import re
import sys
from contextlib import closing
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim import SGD

import hpctrain
from hpctrain import attach, reconcile
from hpctrain.batch import Fixed
from hpctrain.custom_loop.updates.counter import UpdateCounter
from hpctrain.custom_loop.updates.hooks import Event, Stage, UpdateHooks
from hpctrain.errors import ConfigError, HpctrainError, NonFinite, UsageError
from hpctrain.exchange import Delayed, Dense, PowerSgd, Quantize, Topk
from hpctrain.sync import Average, Leader, Nesterov
from hpctrain.transport.threads import run_threads

pytestmark = pytest.mark.slow


def two_weights():
    model = nn.ParameterList([torch.zeros(16, 20) for _ in range(2)])
    return model, [SGD([weight], lr=1.0) for weight in model]


def noise(*seed):
    return torch.randn(16, 20, generator=torch.Generator().manual_seed(hash(seed) % 2**31))


def test_only_the_hooks_module_registers_optimizer_hooks():
    folder = Path(hpctrain.__file__).parent / "custom_loop"
    pattern = re.compile(r"register_\w*(step|state_dict)_(pre|post)_hook")
    assert [f.name for f in folder.rglob("*.py") if pattern.search(f.read_text())] == ["hooks.py"]


class Subclass(SGD):
    fails = False

    def step(self, closure=None):
        if self.fails:
            raise MemoryError
        return super().step(closure)


def test_update_events_fire_in_the_expected_order():
    model, (_, other) = two_weights()
    given, scaler, events = Subclass([model[0]]), torch.amp.GradScaler("cpu"), []

    def reported(action):
        events.clear()
        action()
        return " ".join(events).lower()

    with closing(UpdateHooks(model, given, scaler)) as hooks:
        hooks.subscribe(Stage.RECORDS, {Event.AFTER_UPDATE: lambda _: events.append("later")})
        listened = set(Event) - {Event.ANY_OPTIMIZER_STEPPED}
        hooks.subscribe(Stage.CHECKS, {e: lambda _, e=e: events.append(e.name) for e in listened})
        model[0].register_hook(lambda _: hooks.gradients.on_gradient())
        plain = "step_called before_update after_update later"
        assert reported(given.step) == reported(other.step) == plain
        assert reported(SGD([torch.zeros(1)]).step) == ""
        assert reported(lambda: given.step(lambda: events.append("closure"))) == (
            "step_called before_closure closure before_update after_update later"
        )
        scaler.scale(model[0].sum() * torch.inf).backward()
        assert reported(lambda: scaler.step(given)) == "update_skipped"
        assert reported(scaler.update) == "scaler_updated"
        given.zero_grad(set_to_none=False)
        assert reported(model[0].sum().backward) == "gradients_discarded"
        given.fails = True
        with pytest.raises(MemoryError):
            given.step()
        given.fails = False
        assert reported(model[0].sum().backward) == "update_skipped"
        assert reported(given.step) == plain


@pytest.mark.parametrize(
    "updates",
    [
        "(ab)(ab)(ab)",
        "(ba)(ba)",
        "(a)(a)(a)b(ab)(ab)",
        "(b)(b)(b)",
        "(ab)(a)(a)b(a)(ab)(a)(ab)",
        "(a|b)|(a|b)",
        "(a|)(a)|(ba)|(ba)|",
        "(ba)|(a|b)(a)|(ba)|(ba)|",
    ],
)
def test_steps_of_several_optimizers_are_grouped_into_updates(updates):
    """A step outside the parentheses was not expected, and | ends a batch."""
    model, optimizers = two_weights()
    log = []
    combined = hpctrain.custom_loop.core.multi_optimizer.as_single_optimizer(optimizers)
    with closing(UpdateHooks(model, combined, None)) as hooks:
        counter = UpdateCounter(hooks, lambda: log.append("("), lambda: log.append(")"))
        listeners = {
            Event.STEP_CALLED: counter.before_step,
            Event.BEFORE_UPDATE: lambda step: log.append("ab"[optimizers.index(step.optimizer)]),
            Event.AFTER_UPDATE: counter.after_step,
        }
        hooks.subscribe(Stage.ROUNDS, listeners)
        for name in re.sub("[()]", "", updates):
            if name == "|":
                counter.end_batch()
                log.append(name)
            else:
                optimizers["ab".index(name)].step()
    assert "".join(log) == updates


@pytest.mark.cross_product
@pytest.mark.parametrize("n_given", [1, 2])
@pytest.mark.parametrize("late", [0, 1])
def test_the_sync_period_is_kept_while_one_optimizer_has_not_yet_stepped(late, n_given):
    def rank_program(comm):
        model, optimizers = two_weights()
        equal = []
        with reconcile(model, optimizers[:n_given], Average(every=4), comm=comm):
            for step in range(1, 121):
                model.zero_grad()
                (sum(model) * noise(comm.rank, step)).sum().backward()
                optimizers[1 - late].step()
                if step > 104:
                    optimizers[late].step()
                weights = torch.cat(list(model)).detach().numpy().tobytes()
                equal += [step] * (len(set(comm.allgather_bytes(weights))) == 1)
        return equal

    assert run_threads(2, rank_program)[0] == list(range(4, 121, 4))


@pytest.mark.cross_product
@pytest.mark.parametrize("unfreezes", [False, True])
@pytest.mark.parametrize(
    "exchange",
    [
        *(
            Topk(density=0.1, dense_below=1, kernel="numpy", algorithm=name)
            for name in ("gather", "owner", "exclusive")
        ),
        Dense(wire_dtype="int4"),
        PowerSgd(start_step=0, matrix_rank=1),
        Quantize(chunk=96),
    ],
    ids=lambda exchange: getattr(exchange, "algorithm", exchange.kind),
)
def test_updates_plus_residual_equal_the_applied_gradients(exchange, unfreezes):
    """Both weights share a bucket. Each gradient is applied, discarded or accumulated at random."""

    def rank_program(comm):
        model, optimizers = two_weights()
        model[1].requires_grad_(not unfreezes)
        applied, pending, rng = torch.zeros(2, 16, 20), torch.zeros(2, 16, 20), random.Random(1)
        with attach(model, optimizers, exchange, comm) as sync:
            for step in range(30):
                model[1].requires_grad_(step > 3 or not unfreezes)
                sum((w * noise(comm.rank, step, n)).sum() for n, w in enumerate(model)).backward()
                for n, optimizer in enumerate(optimizers[: 1 + model[1].requires_grad]):
                    pending[n] += sum(noise(rank, step, n) for rank in range(3)) / 3
                    fate = "discard" if step == 4 else rng.choice(["apply", "discard", "keep"])
                    if fate == "apply":
                        optimizer.step()
                        applied[n] += pending[n]
                    if fate != "keep":
                        optimizer.zero_grad()
                        pending[n] = 0
            placed = sync.model.checkpoint_states("0")["exchange.0"].tensors["residual"]
            indices = torch.cat([span.indices() for span in placed.pieces.spans])
            residual = sync.sum(torch.zeros(640).index_add_(0, indices, placed.tensor))
        assert residual.any()
        total = residual.view(2, 16, 20) - torch.stack(list(model))
        torch.testing.assert_close(total, applied, atol=1e-4, rtol=0)

    run_threads(3, rank_program, node_of=[0, 1, 2])


def test_a_delayed_exchange_refuses_discarded_gradients():
    def rank_program(comm):
        model, optimizers = two_weights()
        with attach(model, optimizers, Delayed(), comm):
            for _ in range(4):
                model.zero_grad()
                sum(model).sum().backward()
                optimizers[0].step()

    with pytest.raises(Exception, match="discarded gradients.*another exchange"):
        run_threads(2, rank_program)


def test_gradients_that_are_only_delayed_do_not_count_as_discarded(tmp_path):
    def rank_program(comm):
        model, (optimizer, _) = two_weights()
        loader = torch.utils.data.DataLoader(range(4))
        with attach(model, optimizer, Delayed(delay=1), comm) as sync:
            sync.track(out=tmp_path, loader=loader, diversity=True)
            for _ in loader:
                torch.autograd.grad(model[0].sum(), model[0])
                model[0].sum().backward()
                sync.step()
        assert model[0].eq(-3).all()

    run_threads(2, rank_program)


@pytest.mark.parametrize("result", [torch.Tensor.item, lambda loss: None, lambda loss: loss])
def test_a_closures_loss_is_averaged_and_checked_for_nan(result):
    def rank_program(comm):
        model, (optimizer, _) = two_weights()

        def closure(factor=1.0):
            loss = model[0].sum() * factor + comm.rank
            loss.backward()
            return result(loss)

        with attach(model, optimizer, comm=comm) as sync:
            assert optimizer.step(closure) == result(torch.tensor(0.5))
            with pytest.raises(NonFinite):
                sync.step(lambda: closure(torch.nan))
        assert model[0].eq(-1).all()

    run_threads(2, rank_program)


@pytest.mark.parametrize("method", ["record", "observe"])
def test_a_leader_is_elected_by_a_recent_loss_from_a_closure(method, tmp_path):
    def rank_program(comm):
        model, (optimizer, _) = two_weights()

        def closure():
            model.zero_grad()
            (model[0].sum() * comm.rank).backward()
            getattr(sync, method)(loss=1.0 - comm.rank)

        with reconcile(model, optimizer, Leader(every=2, pull=1.0), comm=comm) as sync:
            sync.track(out=tmp_path)
            optimizer.step(closure)
            optimizer.step()
            assert model[0].eq(-2).all()
            with pytest.raises(UsageError, match="last 2 updates"):
                optimizer.step()

    run_threads(2, rank_program)


class Perturbing(SGD):
    """Evaluates its closure at shifted weights, as sharpness-aware minimization does."""

    def step(self, closure):
        (weight,) = self.param_groups[0]["params"]
        weight.data += 64
        closure()
        weight.data -= 64
        super().step()


def test_a_perturbation_inside_a_step_is_not_taken_for_loaded_weights():
    def rank_program(comm, kind):
        model = nn.ParameterList([torch.zeros(4)])
        optimizer = kind(model.parameters(), lr=0.5)
        with reconcile(model, optimizer, Average(every=2, outer=Nesterov()), comm=comm):
            for _ in range(6):
                optimizer.zero_grad()
                optimizer.step((model[0].sum() * comm.rank).backward)
        return model[0].detach()

    expected = run_threads(2, lambda comm: rank_program(comm, SGD))
    torch.testing.assert_close(
        run_threads(2, lambda comm: rank_program(comm, Perturbing)), expected
    )


def test_a_second_optimizer_may_not_train_parameters_frozen_at_reconcile():
    def rank_program(comm):
        model, (first, second) = two_weights()
        model[1].requires_grad_(False)
        with reconcile(model, first, Average(), comm=comm):
            model.requires_grad_(True)[1].sum().backward()
            with pytest.raises(UsageError, match="frozen"):
                second.step()

    run_threads(2, rank_program)


def test_scripts_get_the_warnings_of_their_rules(capfd):
    def rank_program(comm):
        model, (optimizer, _) = two_weights()
        rules = Average(scope="node"), Leader(every=1)
        with reconcile(model, optimizer, *rules, comm=comm) as sync:
            for _ in range(120):
                sync.observe(comm.rank)
                optimizer.step()

    run_threads(3, rank_program, node_of=[0, 1, 2])
    printed = capfd.readouterr().err
    assert printed.count("replica 0 led") == printed.count("does nothing here") == 1


@pytest.mark.cross_product
@pytest.mark.parametrize("set_to_none", [False, True])
@pytest.mark.parametrize("size", [1, 2])
def test_diversity_ignores_discarded_gradients(tmp_path, size, set_to_none, monkeypatch):
    monkeypatch.setattr("hpctrain.noise.noise_history.COST_LIMIT", 1e9)  # time decides nothing

    def rank_program(comm, leftover):
        model, optimizers = two_weights()
        loader = torch.utils.data.DataLoader(range(160), 2)
        with attach(model, optimizers, comm=comm) as sync:
            sync.track(out=tmp_path / str(leftover), loader=loader, diversity=True)
            for step, _ in enumerate(loader):
                for n, optimizer in enumerate(optimizers):
                    optimizer.zero_grad(set_to_none=set_to_none)
                    own = model[n] * (1 + noise(comm.rank, step, n))
                    (own + leftover * model[1 - n] * noise(comm.rank, step)).sum().backward()
                    optimizer.step()
            return sync._context.resume_manager.measurement.collect_metrics()["bs_bound"]

    expected = run_threads(size, lambda comm: rank_program(comm, 0.0))
    assert expected[0] == pytest.approx(3.0, rel=0.2)
    assert run_threads(size, lambda comm: rank_program(comm, 9.0)) == expected


class Unsavable:
    def state_dict(self):
        raise MemoryError

    load_state_dict = None


def hooks_and_patches(model, optimizers):
    """Everything that an entry point may hook or replace."""
    owners = [model, *optimizers, sys.modules["torch.optim.optimizer"], nn.modules.module]
    hooks = [
        dict(v)
        for o in owners
        for n, v in vars(o).items()
        if n.endswith("_hooks") and isinstance(v, dict)
    ]
    hooks += [
        dict(h or {}) for p in model for h in (p._backward_hooks, p._post_accumulate_grad_hooks)
    ]
    scaler, sampler = torch.amp.GradScaler, torch.utils.data.RandomSampler
    methods = [scaler.step, scaler.update, torch.optim.lr_scheduler.StepLR.step, sampler.__iter__]
    return hooks, methods, torch.randperm, nn.init.normal_, random.shuffle, sys.exit


@pytest.mark.parametrize("entry_point", ["attach", "reconcile", "track"])
def test_a_refused_setup_can_be_retried_and_no_hook_remains_at_the_end(entry_point, tmp_path):
    (tmp_path / "file").touch()
    scripts = [two_weights() for _ in range(1 if entry_point == "track" else 2)]
    before = [hooks_and_patches(*script) for script in scripts]

    def rank_program(comm):
        model, optimizers = scripts[comm.rank]
        if entry_point == "attach":
            with pytest.raises(ConfigError):
                attach(model.double(), optimizers, Topk(), comm)
            attach(model.float(), optimizers, Topk(dense_below=1, kernel="numpy"), comm)
        elif entry_point == "reconcile":
            reconcile(model, optimizers, Average(), comm=comm)
        options = {"batch": Fixed(batch_global=2 * comm.size, micro_batch=1), "comm": comm}
        with pytest.raises(HpctrainError):
            hpctrain.track(model, optimizers, out=tmp_path / "file", **options)
        with pytest.raises(MemoryError):
            hpctrain.track(model, optimizers, out=tmp_path / "run", odd=Unsavable(), **options)
        with hpctrain.track(model, optimizers, out=tmp_path / "run", **options) as handle:
            for _ in handle.steps(4):
                model[0].sum().backward()
                if handle.update_due():
                    optimizers[0].step()
                    model.zero_grad()
        assert model[0].eq(-2).all()

    run_threads(len(scripts), rank_program)
    assert [hooks_and_patches(*script) for script in scripts] == before


@pytest.mark.parametrize(("metric", "is_kept"), [("euclidean", True), ("optimizer", False)])
def test_a_partial_noise_measurement_is_resumed_only_with_the_same_metric(
    tmp_path, metric, is_kept
):
    def train_one_step(comm, diversity):
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.AdamW(model.parameters())
        with attach(model, optimizer, comm=comm) as sync:
            sync.track(out=tmp_path, diversity=diversity)
            for _ in sync.steps(1):
                model(torch.ones(4, 2)).mean().backward()
                optimizer.step()
            counters = sync._context.resume_manager.measurement.state().counters
        return [seed is not None for name, seed in counters.items() if "first_of_pair" in name]

    assert run_threads(1, lambda comm: train_one_step(comm, "euclidean")) == [[True]]
    assert run_threads(1, lambda comm: train_one_step(comm, metric)) == [[is_kept]]
