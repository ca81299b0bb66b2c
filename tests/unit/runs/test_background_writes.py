"""Writing a checkpoint's tensors releases the GIL for the training thread."""

import sys
import threading
import time

import torch

from hpctrain.runs.checkpoint import tensor_writer


def test_writing_tensors_releases_the_gil(tmp_path):
    """No thread is preempted here, so the count moves only if the compiled code releases the GIL.

    The writes are repeated until the counting thread was scheduled, however slow the machine is.
    """
    count, counted_inside, done = [0], [], threading.Event()

    def keep_counting():
        while not done.is_set():
            count[0] += 1
            time.sleep(1e-4)

    def profile(frame, event, function):
        if event in ("c_call", "c_return") and function.__name__ == "write":
            counted_inside.append(count[0])

    tensors, interval = {"weight": torch.zeros(1 << 20)}, sys.getswitchinterval()
    thread, profiler = threading.Thread(target=keep_counting), sys.getprofile()
    sys.setswitchinterval(1000.0)
    thread.start()
    sys.setprofile(profile)
    try:
        for _ in range(200):
            tensor_writer.write_safetensors(tmp_path / "tensors.safetensors", tensors)
            if counted_inside[-1] > counted_inside[-2]:
                break
    finally:
        sys.setprofile(profiler)
        sys.setswitchinterval(interval)
        done.set()
        thread.join()
    assert counted_inside[-1] > counted_inside[-2]
