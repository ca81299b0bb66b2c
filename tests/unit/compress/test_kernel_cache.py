"""Kernels are compiled once for each node, kept for later jobs, and verified before they load."""

from __future__ import annotations

import errno
import logging
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numba
import pytest

from hpctrain.compress import kernel_cache, kernel_store
from hpctrain.compress.kernel_store import KernelStore
from hpctrain.host import compile_caches
from hpctrain.transport.failure_detection import watchdog
from hpctrain.transport.threads import run_threads

CODE = bytes(range(256)) * 64
HOLDS_THE_LOCK = """
import sys
from hpctrain.compress.kernel_store import KernelStore

def compile_forever():
    print("compiling", flush=True)
    sys.stdin.read()

KernelStore().read_or_compile("kernel", compile_forever)
"""


class Site:
    """A home folder, and jobs that each have a temporary folder of their own."""

    def __init__(self, folder, monkeypatch):
        self.tmp = folder / "tmp"
        self.kept = folder / "home/.cache/hpctrain/numba"
        self.compilations = 0
        (folder / "home").mkdir()
        monkeypatch.setenv("HOME", str(folder / "home"))
        monkeypatch.setenv("HPCTRAIN_JOB_CACHES", str(self.tmp))
        monkeypatch.delenv("XDG_CACHE_HOME")
        self.begin_job()

    def begin_job(self):
        shutil.rmtree(self.tmp, ignore_errors=True)
        self.tmp.mkdir(mode=0o700)

    def compile(self):
        self.compilations += 1
        return CODE

    def run_ranks(self, ranks=1, name="kernel"):
        """Return how often the ranks of a node compile."""
        before = self.compilations
        with ThreadPoolExecutor(ranks) as pool:
            stores = [KernelStore() for _ in range(ranks)]
            results = pool.map(lambda store: store.read_or_compile(name, self.compile), stores)
            assert set(results) == {CODE}
        return self.compilations - before


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


def test_one_rank_compiles_and_one_rank_of_a_later_job_reads_the_home_folder(site, monkeypatch):
    assert site.run_ranks(8) == 1
    assert site.kept.stat().st_mode & 0o777 == 0o700
    site.begin_job()
    read, paths = kernel_store._read_verified, []
    monkeypatch.setattr(kernel_store, "_read_verified", lambda p: paths.append(p) or read(p))
    assert site.run_ranks(8) == 0
    assert paths.count(site.kept / "kernel") == 1
    assert os.listdir(site.kept) == ["kernel"], "nothing is locked there"


def zero_a_block(path):
    with path.open("r+b") as file:
        file.seek(4096)
        file.write(bytes(4096))


def replace_by_link(path):
    path.symlink_to(path.rename(path.with_name("elsewhere")))


DAMAGES = {
    "zeroed block": zero_a_block,
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:100]),
    "empty": lambda path: path.write_bytes(b""),
    "writable by the group": lambda path: path.chmod(0o660),
    "folder writable by all": lambda path: path.parent.chmod(0o777),
    "link": replace_by_link,
    "pipe": lambda path: (path.unlink(), os.mkfifo(path)),
    "another kernel": lambda path: path.with_name("other").replace(path),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_file_that_cannot_be_trusted_is_replaced(damage, site):
    site.run_ranks()
    site.run_ranks(name="other")
    DAMAGES[damage](site.kept / "kernel")
    for expected in (1, 0):
        site.begin_job()
        assert site.run_ranks() == expected


def test_a_damaged_file_on_the_node_is_replaced_from_the_home_folder(site):
    site.run_ranks()
    zero_a_block(next(site.tmp.rglob("kernel")))
    assert site.run_ranks() == 0


def test_the_file_of_another_user_is_not_read(site, monkeypatch):
    site.run_ranks()
    assert kernel_store._read_verified(site.kept / "kernel") == CODE
    other_user = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other_user)
    assert kernel_store._read_verified(site.kept / "kernel") is None


def test_the_users_folder_wins_over_the_home_folder(site, tmp_path, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_CACHES", str(tmp_path / "chosen"))
    site.run_ranks()
    site.begin_job()
    assert site.run_ranks() == 0
    assert not os.listdir(tmp_path / "home")


def test_with_full_disks_a_rank_compiles_once_and_says_so(site, monkeypatch, capsys):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "replace", refuse)
    assert site.run_ranks() == 1
    assert "No space left on device). Set HPCTRAIN_CACHES" in capsys.readouterr().err
    assert not os.listdir(site.kept)


def test_a_home_folder_that_hangs_is_left_after_one_timeout(site, monkeypatch, capsys):
    answers, accesses = threading.Event(), []

    def hang(_):
        accesses.append(threading.current_thread())
        answers.wait()
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(kernel_store, "lasting_cache_dir", hang)
    monkeypatch.setattr(compile_caches, "FOLDER_TIMEOUT_S", 0.2)
    assert site.run_ranks() == 1
    answers.set()
    (thread,) = accesses
    thread.join()
    assert "has not answered" in capsys.readouterr().err


@pytest.mark.parametrize("holder_ends", ["killed", "never"])
def test_a_compiling_rank_cannot_hold_up_the_others(holder_ends, site, monkeypatch):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", HOLDS_THE_LOCK], **pipes) as holder:
        assert holder.stdout.readline() == b"compiling\n"
        if holder_ends == "killed":
            monkeypatch.setattr(kernel_store.time, "sleep", lambda _: holder.kill())
        monkeypatch.setattr(kernel_store, "LOCK_TIMEOUT_S", 1e6 if holder_ends == "killed" else 0.1)
        assert site.run_ranks() == 1
        holder.kill()
    assert site.run_ranks() == 0


def test_the_oldest_kernels_make_room(site, monkeypatch):
    monkeypatch.setattr(kernel_store, "MAX_FOLDER_BYTES", 4 * len(CODE))
    for age in range(8):
        site.run_ranks(name=str(age))
        os.utime(site.kept / str(age), (age, age))
    assert sorted(os.listdir(site.kept)) == ["5", "6", "7"]


def make_kernel():
    @kernel_cache.kernel(numba.int64(numba.int64))
    def double(x):
        return 2 * x

    return double


def test_a_kernel_compiles_at_its_first_call_and_a_later_job_loads_it(site, capsys, caplog):
    caplog.set_level(logging.DEBUG)
    double = make_kernel()
    assert not site.kept.exists()
    assert double(21) == 42
    assert "compiling the kernel double" in capsys.readouterr().err
    assert not [record for record in caplog.records if record.name.startswith("numba")]
    site.begin_job()
    assert make_kernel()(21) == 42
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("variable", "value", "matters"),
    [
        ("NUMBA_LOOP_VECTORIZE", "0", True),
        ("NUMBA_BOUNDSCHECK", "1", True),
        ("NUMBA_OPT", "0", True),
        ("NUMBA_CPU_NAME", "generic", True),
        ("NUMBA_CACHE_DIR", "/new/in/each/job", False),
    ],
)
def test_numbas_settings_are_part_of_the_key(variable, value, matters):
    ordinary = make_kernel()._name_file()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(variable, value)
        assert (make_kernel()._name_file() != ordinary) == matters
    assert make_kernel()._name_file() == ordinary


def test_a_slow_compiler_counts_as_progress_for_the_watchdog(site, monkeypatch):
    now_s = [0.0]
    monkeypatch.setattr(watchdog, "time", SimpleNamespace(monotonic=lambda: now_s[0]))

    def rank_program(comm):
        guard = watchdog.Watchdog(comm, (), 1.0, None, pytest.fail, pytest.fail)
        guard.mark_progress(5, "exchange")
        idle_s = []

        def wait_a_minute():
            now_s[0] += 60.0
            idle_s.append(guard._main_thread_status().idle_s)

        def compile_slowly(_):
            wait_a_minute()
            wait_a_minute()

        monkeypatch.setattr(kernel_cache.CompiledKernel, "_load_or_compile", compile_slowly)
        make_kernel().load()
        wait_a_minute()  # the watchdog learns of the end at its next heartbeat
        wait_a_minute()
        guard.close()
        return idle_s

    assert run_threads(1, rank_program) == [[0.0, 0.0, 0.0, 60.0]]
