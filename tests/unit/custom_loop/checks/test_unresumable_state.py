"""A first step that creates state which no resume could load is refused, and nothing else is."""

from __future__ import annotations

import random

import pytest
import torch
from torch import nn

from hpctrain.errors import UsageError
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError, run_threads
from tests.support.omitted_state import once
from tests.support.resuming import Script, assert_exact, mlp

pytestmark = pytest.mark.slow


class Changes(Script):
    """Calls `change(script)` at the start of one epoch."""

    def __init__(self, change, epoch=0, model=None, **given):
        super().__init__(model or mlp(), given=given)
        self.change, self.epoch = change, epoch

    def begin_epoch(self, epoch):
        if epoch == self.epoch:
            self.change(self)


def add_layer(script):
    script.model.append(nn.Linear(4, 4))


def add_generator(script):
    script.given["state"]["noise"] = random.Random(0)


@pytest.mark.parametrize(
    ("change", "text"), [(add_layer, "parameter 3.weight did not"), (add_generator, "state holds")]
)
def test_an_addition_in_the_first_step_is_refused_unless_it_is_ignored(change, text, tmp_path):
    with pytest.raises(RankError, match=text) as caught:
        once(Changes(change, state={}), tmp_path / "refused")
    assert isinstance(caught.value.__cause__, UsageError)
    once(Changes(change, state={}, ignore_warnings=["state"]), tmp_path / "ignored")


def test_a_later_addition_only_warns_because_the_job_has_work_to_lose(tmp_path):
    once(Changes(add_layer, epoch=1), tmp_path)
    assert "has added parameters" in read_resume_warnings(tmp_path)[0][1]


def test_a_resumed_job_is_not_refused(tmp_path):
    once(Script(given={"state": {}}), tmp_path, 4)
    script = Script(given={"state": {}})
    script.optimizer.register_step_post_hook(lambda *_: add_generator(script))
    assert isinstance(once(script, tmp_path), list)


class Grows:
    """Adds the layers that its state counts."""

    def __init__(self, model):
        self.model = model

    def state_dict(self):
        return {"layers": len(self.model)}

    def load_state_dict(self, state):
        while len(self.model) < state["layers"]:
            self.model.append(nn.PReLU())


def grows():
    model = mlp()
    growth = Grows(model)
    return Changes(lambda _: growth.load_state_dict({"layers": 4}), model=model, growth=growth)


def replaces_a_generator():
    return Changes(add_generator, state={"noise": random.Random(1)})


def adds_numbers_and_tensors():
    return Changes(lambda s: s.given["state"].update(best=[1.0, torch.ones(2)]), state={})


def adds_a_layer_without_parameters():
    def change(script):
        script.model.register_module("unused", nn.Identity())

    return Changes(change)


@pytest.mark.parametrize(
    "make", [grows, replaces_a_generator, adds_numbers_and_tensors, adds_a_layer_without_parameters]
)
def test_a_similar_script_that_can_be_resumed_is_accepted(make, tmp_path):
    run_threads(1, lambda comm: assert_exact(make, comm, tmp_path))
