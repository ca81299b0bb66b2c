"""Warnings about untracked objects, changed settings and lost gradients, without false alarms."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

from hpctrain.control import stop_request
from hpctrain.custom_loop.resume import grad_accumulation
from hpctrain.errors import UsageError
from hpctrain.runs.resume_warnings import ResumeWarnings, read_resume_warnings
from hpctrain.runs.status_text import format_status
from hpctrain.transport.threads import run_threads
from tests.support.omitted_state import OMISSIONS, Hidden, once, scaled_step, step
from tests.support.resuming import Script, assert_exact, mlp

pytestmark = pytest.mark.slow


class Uses(Script):
    """Has a further object, which `act(object, script)` uses after each batch.

    hpctrain cannot find the object, so it is saved only if it is given.
    """

    def __init__(self, make, act, given=False, **options):
        super().__init__(given=options)
        self.extra, self.act = Hidden(make(self)), act
        if given:
            self.given["extra"] = self.extra.value

    def batch(self, inputs, step):
        super().batch(inputs, step)
        self.act(self.extra.value, self)


@pytest.mark.parametrize("name", OMISSIONS)
def test_an_object_that_cannot_be_found_causes_exactly_one_warning(name, tmp_path, capsys):
    category, make, act = OMISSIONS[name]
    once(Uses(make, act), tmp_path / "forgot", 3)
    ((reported, text),) = read_resume_warnings(tmp_path / "forgot")
    assert (reported, name in text, "track(..., " in text) == (category, True, True)
    once(Uses(make, act), tmp_path / "forgot")
    assert capsys.readouterr().err.count("warning:") == 1
    assert "is not saved" in " ".join(format_status(tmp_path / "forgot").split())

    once(Uses(make, act, ignore_warnings=[category]), tmp_path / "forgot", epochs=4)
    run_threads(1, lambda comm: assert_exact(lambda: Uses(make, act, True), comm, tmp_path))
    assert "warning" not in capsys.readouterr().err + format_status(tmp_path / "forgot")


def test_an_untracked_optimizer_of_another_model_causes_a_warning(tmp_path):
    once(Uses(lambda s: torch.optim.SGD(nn.Linear(1, 1).parameters()), step), tmp_path)
    ((_, text),) = read_resume_warnings(tmp_path)
    assert "SGD is not saved" in text
    assert "other_model=module" in text


class Wrapper:
    def __init__(self, inner):
        self.inner = inner
        self.state_dict, self.load_state_dict = inner.state_dict, inner.load_state_dict


HARMLESS = {
    "initial_lr by hand": (lambda s: s.optimizer.param_groups[0].update(initial_lr=1), None),
    "scaler that is off": (lambda s: torch.amp.GradScaler("cpu", enabled=False), scaled_step),
    "optimizer for one step": (
        lambda s: None,
        lambda _, s: torch.optim.Adagrad([nn.Parameter(torch.ones(1))]).step(),
    ),
    "scheduler inside a wrapper": (
        lambda s: s.given.setdefault("w", Wrapper(lr_scheduler.StepLR(s.optimizer, 1))).inner,
        step,
    ),
    "optimizer inside a wrapper": (
        lambda s: s.given.setdefault("w", Wrapper(torch.optim.Adagrad(s.model.parameters()))).inner,
        step,
    ),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_no_warning_if_no_state_is_lost(name, tmp_path):
    make, act = HARMLESS[name]
    once(Uses(make, act or (lambda *_: None)), tmp_path)
    assert not read_resume_warnings(tmp_path)


def test_an_object_can_be_added_to_track_on_resume_as_the_warning_advises(tmp_path):
    _, make, act = OMISSIONS["AveragedModel"]
    once(Uses(make, act), tmp_path, 3)
    once(Uses(make, act, True), tmp_path, 6)
    assert "extra was not given to track" in read_resume_warnings(tmp_path)[-1][1]
    once(last := Uses(make, act, True), tmp_path)
    assert last.extra.value.n_averaged == 12 - 3


def test_an_unknown_warning_category_is_refused():
    with pytest.raises(UsageError, match="'schedule' is unknown.*scheduler, scaler"):
        ResumeWarnings(["schedule"], 0)


def test_changed_settings_are_reported_with_both_values(tmp_path):
    def script(lr, length):
        net = mlp()
        optimizer = torch.optim.SGD(net.parameters(), lr=lr)
        return Script(net, optimizer, {"cosine": lr_scheduler.CosineAnnealingLR(optimizer, length)})

    once(script(0.1, 12), tmp_path, 3)
    once(later := script(0.2, 24), tmp_path)
    cosine, optimizer = (text for _, text in read_resume_warnings(tmp_path))
    assert "base_lrs[0] was 0.1 and is now 0.2" in cosine
    assert "T_max" not in cosine
    assert "initial_lr was 0.1 and is now 0.2. The checkpoint's settings replace" in optimizer
    assert (later.given["cosine"].T_max, later.optimizer.param_groups[0]["lr"]) == (24, 0.1)


class Accumulates(Script):
    every = 120

    def batch(self, inputs, step):
        self.loss(inputs).backward()
        if step % self.every == 0:
            self.optimizer.step()
            self.optimizer.zero_grad()


def test_a_stop_waits_for_the_end_of_a_long_accumulation(tmp_path):
    options = {"stop_at": 3, "batches": 120, "epochs": 2}
    assert run_threads(1, lambda comm: assert_exact(Accumulates, comm, tmp_path, **options)) == [
        120
    ]
    assert not read_resume_warnings(tmp_path / "stopped")


def near_the_deadline(request):
    request._walltime_end_s = request._clock()


@pytest.mark.parametrize(
    "request_stop", [near_the_deadline, lambda r: setattr(r, "_signaled", stop_request.TERM)]
)
def test_an_urgent_stop_checkpoints_and_warns_of_lost_gradients(
    request_stop, tmp_path, monkeypatch
):
    monkeypatch.setitem(grad_accumulation.SIGNAL_TIMEOUT_S, stop_request.TERM, 0.0)
    assert once(Accumulates(), tmp_path, 3, batches=120, request=request_stop) <= 5
    ((category, text),) = read_resume_warnings(tmp_path)
    assert (category, "could not wait for the next update" in text) == ("gradients", True)


def test_a_loop_that_updates_by_hand_stops_after_an_update(tmp_path):
    class ByHand(Script):
        def batch(self, inputs, step):
            if step % 3 == 1:
                self.model.zero_grad()
            self.loss(inputs).backward()
            for parameter in self.model.parameters() if step % 3 == 0 else ():
                parameter.data -= 0.1 * parameter.grad

    assert run_threads(1, lambda comm: assert_exact(ByHand, comm, tmp_path, stop_at=4)) == [6]


class StepsFirst(Script):
    """Computes a gradient after the update: for the next one, or by the way, as a GAN does."""

    discards = False

    def batch(self, inputs, step):
        if self.discards:
            self.optimizer.zero_grad()
            self.loss(inputs).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.loss(inputs).backward()


def test_gradients_that_the_loop_discards_do_not_hold_up_a_stop(tmp_path):
    gan = type("Gan", (StepsFirst,), {"discards": True})
    assert run_threads(1, lambda comm: assert_exact(gan, comm, tmp_path, stop_at=5))[0] <= 8
    assert not read_resume_warnings(tmp_path / "stopped")


def test_a_loop_that_always_has_pending_gradients_checkpoints_with_a_warning(tmp_path):
    assert once(StepsFirst(), tmp_path, 2, batches=20) <= 13
    ((_, text),) = read_resume_warnings(tmp_path)
    assert "call optimizer.step() after the last backward pass" in text
