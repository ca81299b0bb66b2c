"""The check of tests/support/leaks.py sees each kind of leak."""

import threading
from contextlib import ExitStack

import pytest
import torch
from torch.nn.modules.module import register_module_forward_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpctrain.custom_loop.core.method_patches import observe_method
from tests.support import leaks


def start_thread():
    timer = threading.Timer(3600, print)
    timer.start()
    stack = ExitStack()
    stack.callback(timer.cancel)
    return stack


LEAKS = {
    "optimizer_pre_hooks": lambda: register_optimizer_step_pre_hook(print),
    "forward_hooks": lambda: register_module_forward_hook(print),
    "GradScaler.step": lambda: observe_method(torch.amp.GradScaler, "step", print),
    "thread": start_thread,
}


@pytest.mark.parametrize("name", LEAKS)
def test_a_leak_fails_its_test(name):
    with ExitStack() as stack, pytest.raises(pytest.fail.Exception, match=name), leaks.forbidden(0):
        stack.enter_context(LEAKS[name]())
