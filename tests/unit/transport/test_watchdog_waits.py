"""The watchdog sees a rank as waiting even if another thread or torch does the communication."""

from __future__ import annotations

import _thread
import threading
import time

import pytest
import torch
import torch.distributed as dist

from hpctrain.exchange.bucket_pipeline import BucketPipeline
from hpctrain.host import private_tmpdir
from hpctrain.transport.failure_detection.thread_stacks import get_thread_wait_and_line


class Missing:
    """A message from a rank that does not come before it is released."""

    def __init__(self):
        self.comes = threading.Event()
        self.test, self.wait = self.comes.is_set, self.comes.wait


def in_topk(missing):
    pipeline = BucketPipeline(threaded=True)
    pipeline.start(0, iter([missing]))
    pipeline.finish()
    pipeline.close()


def in_torch(missing):
    collectives = {"__name__": dist.distributed_c10d.__name__}
    exec("def barrier(missing): missing.wait()", collectives)
    collectives["barrier"](missing)


def test_waiting_for_a_disk_does_not_count_as_waiting_for_a_peer():
    """This happens while data is staged, for example."""
    disk = {"__name__": private_tmpdir.__name__}
    exec("def look(there, answer): there.set(); answer.wait()", disk)
    entered, answer = threading.Event(), threading.Event()
    thread = threading.Thread(target=disk["look"], args=[entered, answer])
    thread.start()
    entered.wait()
    waits, _ = get_thread_wait_and_line(thread.ident)
    answer.set()
    thread.join()
    assert not waits


def test_a_rank_blocked_in_a_gpu_backward_hook_counts_as_waiting():
    """On a GPU, hooks run in an autograd thread while the main thread is in `backward()`."""
    missing, passed = Missing(), threading.Event()
    engine = {"__name__": torch.autograd.graph.__name__}
    exec("def run_backward(passed): passed.wait()", engine)
    main = threading.Thread(target=engine["run_backward"], args=[passed])
    main.start()
    _thread.start_new_thread(in_torch, (missing,))  # unknown to `threading`, as torch's
    deadline_s = time.monotonic() + 30.0
    while (
        not (location := get_thread_wait_and_line(main.ident))[0] and time.monotonic() < deadline_s
    ):
        time.sleep(0.001)
    passed.set()
    main.join()
    missing.comes.set()
    assert location[0], location
    assert location[1].endswith("in_torch")


@pytest.mark.parametrize("wait", [in_topk, in_torch])
def test_a_rank_blocked_on_a_peer_counts_as_waiting(wait):
    missing = Missing()
    thread = threading.Thread(target=wait, args=[missing])
    thread.start()
    deadline_s = time.monotonic() + 30.0
    while (
        not (location := get_thread_wait_and_line(thread.ident))[0]
        and time.monotonic() < deadline_s
    ):
        time.sleep(0.001)
    missing.comes.set()
    thread.join()
    assert location[0], location
    assert location[1].endswith(wait.__name__)
