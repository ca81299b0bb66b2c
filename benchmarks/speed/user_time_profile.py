"""Splits a process's user time into kernels, copies, MPI and Python, by sampling it with `perf`.

A sample is classified by the library and the function in which the thread was running:

    model    matrix products and attention, which an exchange can only slow down through the caches
    kernels  code that numba generated, and the other arithmetic of torch and NumPy
    copies   memcpy, memmove and memset, and torch's and NumPy's copies, casts and fills
    MPI      Open MPI, mpi4py and Gloo, including the time that they spend polling
    Python   the interpreter, and the bindings through which it calls torch and numba
    other    the rest, such as memory allocation, locks and reading the clock
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

SAMPLE_S = 0.001
_PATTERNS = {
    "model": r"gemm|flash_attention",
    "copies": r"mem(cpy|move|set)|copy_kernel|copy_impl|fill_kernel|_contig_cast_|_contig_to_",
    "MPI": r"libmpi|libopen-pal|libevent|libpmix|/mca_|mpi4py|gloo::",
    "Python": r"\(.*(libpython|/python[\d.]*\)|libtorch_python|lib-dynload|numba/)",
    "kernels": r"/perf-\d+\.map|//anon|libtorch_cpu|numpy|mkl|blas|libm\.so",
}
"""The first pattern that matches a sample's "function (library)" decides its category."""
CATEGORIES = ("model", "kernels", "copies", "MPI", "Python", "other")


def classify(location: str) -> str:
    """Return the category of a sample that `perf script` prints as "function (library)"."""
    return next((name for name, text in _PATTERNS.items() if re.search(text, location)), "other")


@contextmanager
def sample_user_time() -> Iterator[list[tuple[float, str]]]:
    """Sample all threads of this process while the block runs.

    After the block, the yielded list holds each sample's `time.monotonic()` and its location. A
    sample stands for `SAMPLE_S` seconds of user time.
    """
    samples: list[tuple[float, str]] = []
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder) / "perf.data"
        record = [
            "perf", "record", "--quiet", "--no-buildid", "--no-buildid-cache",
            "--clockid=monotonic", "--event=cpu-clock:u", f"--count={SAMPLE_S * 1e9:.0f}",
            f"--pid={os.getpid()}", f"--output={data}",
        ]  # fmt: skip
        with subprocess.Popen(record, stdin=subprocess.DEVNULL) as perf:
            try:
                while not (data.exists() and data.stat().st_size):
                    if perf.poll() is not None:
                        raise RuntimeError(f"perf record ended with code {perf.returncode}")
                    time.sleep(0.05)
                yield samples
            finally:
                perf.send_signal(signal.SIGINT)
        script = ["perf", "script", f"--input={data}", "--fields=time,ip,sym,dso"]
        text = subprocess.run(script, capture_output=True, text=True, check=True).stdout
    for line in text.splitlines():
        moment, _, location = line.split(maxsplit=2)
        samples.append((float(moment.rstrip(":")), location))
