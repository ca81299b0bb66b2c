"""Scripts with torch's own DDP get their variables from `hpctrain run --ddp`, by any launcher."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.errors import BackendError, RendezvousTimeoutError, WriteError
from hpctrain.host.launcher_env import RUN_ID, LauncherInfo, detect_torch_launcher
from hpctrain.launch import torch_distributed_env
from hpctrain.launch.torch_distributed_env import RankInfo, compute_torchrun_env_vars

ROOT = Path(__file__).resolve().parents[3]
NODES = ["127.0.0.2", "127.0.0.2", "127.0.0.3"]
"""Hosts that all mean this machine, and that every machine knows."""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts some of the ranks, each as a thread; what it gets."""
    monkeypatch.setattr(torch_distributed_env, "detect_apptainer_gpu_flag", lambda: None)

    with ThreadPoolExecutor(4) as pool:

        def rank(number: int, size: int = 3, job: str = "job.1") -> Future[dict[str, str]]:
            launch = LauncherInfo("openmpi", number, size, None, False, launch_id=job)
            return pool.submit(
                torch_distributed_env.rendezvous_torchrun_env,
                launch,
                tmp_path / "runs",
                host=NODES[number],
            )

        yield rank


def test_all_ranks_agree_on_an_address_that_other_nodes_have_reached(start, tmp_path):
    started = [start(number) for number in (2, 1, 0)]
    result = [rank.result(timeout=30) for rank in reversed(started)]
    assert [env["RANK"] for env in result] == ["0", "1", "2"]
    assert [env["LOCAL_RANK"] for env in result] == ["0", "1", "0"]
    assert [env["LOCAL_WORLD_SIZE"] for env in result] == ["2", "2", "1"]
    assert [env["GROUP_RANK"] for env in result] == ["0", "0", "1"]
    assert {env["WORLD_SIZE"] for env in result} == {"3"}
    assert [env["ROLE_RANK"] for env in result] == ["0", "1", "2"]
    shared = {
        "GROUP_WORLD_SIZE": "2",
        "ROLE_WORLD_SIZE": "3",
        "ROLE_NAME": "default",
        "TORCHELASTIC_RESTART_COUNT": "0",
        "TORCHELASTIC_MAX_RESTARTS": "0",
        "TORCHELASTIC_USE_AGENT_STORE": "False",
    }
    assert all(shared.items() <= env.items() for env in result)
    assert {env["MASTER_ADDR"] for env in result} == {NODES[0]}
    assert len({(env["MASTER_PORT"], env[RUN_ID]) for env in result}) == 1
    assert detect_torch_launcher(result[0]) == "hpctrain run --ddp"
    assert not list((tmp_path / "runs").iterdir())


def test_concurrent_launches_get_separate_rendezvous_ports(start):
    """For example, the launches of two jobs that share a node."""
    started = {(n, job): start(n, 2, job) for n in (1, 0) for job in ("job.1", "job.2")}
    ports = {key: rank.result(timeout=30)["MASTER_PORT"] for key, rank in started.items()}
    assert ports[0, "job.1"] == ports[1, "job.1"] != ports[0, "job.2"] == ports[1, "job.2"]


def test_stale_rendezvous_file_does_not_block(start, tmp_path):
    (tmp_path / "runs").mkdir()
    left = tmp_path / "runs" / torch_distributed_env._rendezvous_file_name("job.1")
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        place = {
            "host": NODES[0],
            "hosts": [NODES[0]],
            "port": deaf.getsockname()[1],
            "token": "old",
        }
        left.write_text(json.dumps(place))
        other = start(1, 2)
        with pytest.raises(TimeoutError):
            other.result(timeout=0.1)
        assert start(0, 2).result(timeout=30)["MASTER_PORT"] == other.result()["MASTER_PORT"]


def test_a_rendezvous_timeout_names_the_missing_rank(start, monkeypatch, caplog):
    monkeypatch.setattr(torch_distributed_env, "WARN_AFTER_S", 0.0)
    accept_peer = torch_distributed_env.accept_peer

    def time_out_after_handshake(*arguments):
        rank = accept_peer(*arguments)
        if rank:
            monkeypatch.setattr(torch_distributed_env, "_STARTUP_TIMEOUT_S", 0.0)
        return rank

    monkeypatch.setattr(torch_distributed_env, "accept_peer", time_out_after_handshake)
    first, last = start(0), start(2)
    with pytest.raises(RendezvousTimeoutError, match="1 of 3 ranks to start, among them rank 1"):
        first.result(timeout=30)
    with pytest.raises(RendezvousTimeoutError, match="rank 0 ended"):
        last.result(timeout=30)
    assert "of 3 ranks to start, among them rank 1" in caplog.text


def test_ranks_report_why_rank_0_is_unreachable(start, tmp_path, monkeypatch, caplog):
    for name, limit_s in (
        ("WARN_AFTER_S", 0.0),
        ("_STARTUP_TIMEOUT_S", 0.1),
        ("_UNREACHABLE_TIMEOUT_S", 0.1),
    ):
        monkeypatch.setattr(torch_distributed_env, name, limit_s)
    with pytest.raises(RendezvousTimeoutError, match="it has not started"):
        start(1).result(timeout=30)
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        place = {"host": NODES[0], "hosts": [NODES[0]], "port": deaf.getsockname()[1], "token": ""}
        (tmp_path / "runs" / torch_distributed_env._rendezvous_file_name("job.1")).write_text(
            json.dumps(place)
        )
        with pytest.raises(
            RendezvousTimeoutError, match=r"127.0.0.2:\d+ does not answer .*refused"
        ):
            start(2).result(timeout=30)
    assert "[rank 2 127.0.0.3] still looking for rank 0" in caplog.text


def test_unresolvable_node_is_reached_by_its_address():
    with socket.create_server(("127.0.0.1", 0)) as server:
        place = {
            "host": "127.0.0.4",
            "hosts": ["127.0.0.4", "127.0.0.1"],
            "port": server.getsockname()[1],
        }
        result = torch_distributed_env._connect_to_rank_0(place, RankInfo(1, "node"))
        assert isinstance(result, socket.socket)
        result.close()


def test_an_unwritable_rendezvous_folder_gives_an_error_with_the_remedy(start, tmp_path):
    (tmp_path / "runs").write_text("")
    with pytest.raises(WriteError, match=r"runs/.*give --out"):
        start(0).result(timeout=30)


def test_a_launcher_that_hides_the_number_of_ranks_is_refused():
    with pytest.raises(BackendError, match="does not say how many ranks"):
        torch_distributed_env.rendezvous_torchrun_env(
            LauncherInfo("pmix", 0, None, None, False, "a PMIx launcher"), Path()
        )


@pytest.mark.parametrize(
    ("visible_gpus", "expected"),
    [
        (["", "", "", ""], "0123"),
        (["abcd", "abcd", "abcd", "abcd"], "0123"),
        (["a", "b", "c", "d"], "0000"),  # srun --gpus-per-task=1, --gpu-bind=single:1
        (["ab", "cd", "ab", "cd"], "0011"),  # --gpu-bind=closest, ranks dealt out to the sockets
        (["ab", "ab", "ab", "ab"], "0123"),  # not enough: those that need one hear it from torch
    ],
)
def test_local_rank_is_the_index_of_the_gpu(visible_gpus, expected):
    ranks = [RankInfo(number, "node", list(gpus)) for number, gpus in enumerate(visible_gpus)]
    assert "".join(place["LOCAL_RANK"] for place in compute_torchrun_env_vars(ranks)) == expected
    assert {place["LOCAL_WORLD_SIZE"] for place in compute_torchrun_env_vars(ranks)} == {"4"}


SCRIPT = """
import os, sys
import torch
import torch.distributed as dist
dist.init_process_group("gloo")
number = torch.tensor([10.0 ** dist.get_rank()])
dist.all_reduce(number)
print("sum", number.item(), *sys.argv[1:], flush=True)
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_plain_ddp_script_starts_under_mpirun(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    argv = [sys.executable, "-m", "hpctrain", "run", "--ddp", "train.py", "--lr", "0.1"]
    done = subprocess.run(
        [ROOT / "tools/launch", "2", "--", *argv],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT), "MASTER_PORT": "1"},
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == ["sum 11.0 --lr 0.1"] * 2
    assert done.stderr.count("--ddp overwrites MASTER_PORT") == 1
    assert [path.name for path in tmp_path.iterdir()] == ["train.py"]


def test_the_ddp_option_is_refused_under_torchrun(monkeypatch, capsys):
    monkeypatch.setattr("hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr))
    monkeypatch.setenv(RUN_ID, "none")
    assert detect_torch_launcher() == "torchrun"
    assert run_command_line(["run", "--ddp", "train.py"]) == 2
    assert "leave out --ddp, or start with mpirun or srun" in capsys.readouterr().err


WITH_FEW_FILES = """
import pathlib, resource, sys
from concurrent.futures import ThreadPoolExecutor
from hpctrain.launch.torch_distributed_env import rendezvous_torchrun_env
from hpctrain.host.launcher_env import LauncherInfo

def start(rank):
    return rendezvous_torchrun_env(LauncherInfo("slurm", rank, 40, 0, True), pathlib.Path.cwd())

resource.setrlimit(resource.RLIMIT_NOFILE, (32, 400))
with ThreadPoolExecutor(40) as pool:
    print(len(list(pool.map(start, range(40)))), resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""


@pytest.mark.cold
def test_more_ranks_start_than_the_soft_limit_on_open_files_allows(tmp_path):
    command = [sys.executable, "-c", WITH_FEW_FILES]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.stdout == "40 400\n", done.stderr


def test_too_low_a_hard_limit_on_open_files_is_reported(start, monkeypatch):
    monkeypatch.setattr(torch_distributed_env, "raise_open_file_limit", lambda: 1024)
    with pytest.raises(BackendError, match="1281 open files for 1024 ranks, .* is 1024. Ask"):
        start(0, size=1024).result(timeout=60)
