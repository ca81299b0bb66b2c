"""Commands with torchrun or `accelerate launch`, as people paste them into `hpctrain submit`."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from hpctrain.errors import UsageError
from hpctrain.launch.job_request import build_job_from_request
from hpctrain.launch.submit_options import make_submit_request

pytestmark = pytest.mark.slow

YAML = """\
compute_environment: LOCAL_MACHINE
distributed_type: MULTI_GPU  # a comment
downcast_bf16: 'no'
dynamo_config:
  dynamo_backend: INDUCTOR
gpu_ids: all
mixed_precision: bf16
num_machines: 2
num_processes: 8
tpu_env: []
"""
JSON = '{"dynamo_backend": "inductor", "num_machines": 2, "mixed_precision": "bf16"}'


@pytest.fixture(autouse=True)
def empty_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    Path("accelerate").mkdir()


def build(command, **options):
    options = {"scheduler": "slurm", "gpus_per_node": "4", **options}
    request = make_submit_request(options, program=tuple(shlex.split(command)))
    return build_job_from_request(request)[1]


@pytest.mark.parametrize(
    ("command", "program"),
    [
        ("torchrun a.py", "a.py"),
        ("torchrun --standalone --nproc_per_node=gpu -- a.py", "a.py"),
        ("torchrun --nnodes 2 --nproc-per-node 4 --rdzv-id=1 --node_rank 0 a.py", "a.py"),
        ("/env/bin/torchrun a.py", "/env/bin/python3 a.py"),
        ("python3 -u -W ignore -m torch.distributed.run a.py", "python3 a.py"),
        ("python -m torch.distributed.launch --use_env a.py", "python a.py"),
        ("torchrun --local-ranks-filter 0 --role rank -t3 -m a.b", "python3 -m a.b"),
        ("torchrun --no-python ./train", "./train"),
        ("accelerate launch --multi-gpu --num_processes 8 --gpu_ids 0,1,2,3 a.py", "a.py"),
    ],
)
def test_the_script_starts_once_per_gpu_with_its_own_arguments(command, program, capsys):
    arguments = "--nnodes 9 -m 'a b' '' -- torchrun"
    job = build(f"{command} {arguments}", nodes=2)
    assert shlex.join(job.user_argv) == f"{program} {arguments}"
    assert (job.ddp, job.nodes, job.ranks_per_node) == (True, 2, 4)
    assert f"--ranks-per-node 4 --ddp -- {program}" in capsys.readouterr().err


def test_torchruns_node_counts_restarts_and_variables_become_job_options():
    command = "env A=b torchrun --nnodes 3:4 --nproc-per-node 2 --max-restarts 5 a.py"
    job = build(command, gpus_per_node="0", env=["A=a", "B=c"])
    assert (job.nodes, job.min_nodes, job.ranks_per_node, job.max_failures) == (4, 3, 2, 5)
    assert job.environment == {"A": "b", "B": "c"}


def test_a_launcher_with_a_path_keeps_its_interpreter():
    Path("torchrun").write_text("#!/env/bin/python3.12\n")
    assert build("./torchrun a.py").user_argv == ("/env/bin/python3.12", "a.py")


@pytest.mark.parametrize(
    ("launcher", "reason"),
    [
        ("torchrun --nproc-per-node 8", "conflicts with --gpus-per-node 4"),
        ("torchrun --nnodes 1", "conflicts with --nodes 2"),
        ("torchrun --nnodes=", "whole number"),
        ("torchrun --virtual-local-rank", "virtual_local_rank"),
        ("accelerate launch --num_processes 7", "not a multiple"),
        ("accelerate launch --use_fsdp", "use_fsdp"),
        ("accelerate launch --mixed_precision fp8", "fp8"),
        ("deepspeed --num_gpus 4", "deepspeed"),
    ],
)
def test_an_untranslatable_launcher_is_refused_with_the_command_to_use(launcher, reason):
    with pytest.raises(UsageError, match=f"{reason}.* --ddp -- a.py --lr 1"):
        build(f"{launcher} a.py --lr 1", nodes=2)


@pytest.mark.parametrize(
    "launcher",
    ["torchrun --nproc-per-node 4", "torchrun --nproc=gpu", "accelerate launch", "deepspeed"],
)
def test_with_one_rank_per_node_a_multiprocess_launcher_stays_in_the_command(launcher, capsys):
    job = build(f"{launcher} a.py", ranks_per_node=1)
    assert (shlex.join(job.user_argv), job.ddp) == (f"{launcher} a.py", False)
    assert "stays in the command" in capsys.readouterr().err


def test_with_one_rank_per_node_a_single_process_launcher_is_removed():
    assert build("torchrun --nproc-per-node 1 a.py", ranks_per_node=1).user_argv == ("a.py",)


@pytest.mark.parametrize("text", [YAML, JSON], ids=["yaml", "json"])
def test_accelerate_options_override_its_default_config_file(text):
    Path("accelerate/default_config.yaml").write_text(text)
    job = build("accelerate launch --mixed_precision=fp16 a.py")
    assert job.nodes == 2
    assert job.environment["ACCELERATE_MIXED_PRECISION"] == "fp16"
    assert job.environment["ACCELERATE_DYNAMO_BACKEND"] == "INDUCTOR"


def test_the_multi_gpu_flag_overrides_use_cpu_in_the_accelerate_config():
    Path("accelerate/default_config.yaml").write_text("use_cpu: true")
    assert "ACCELERATE_USE_CPU" not in build("accelerate launch --multi_gpu a.py").environment


@pytest.mark.parametrize(
    ("command", "instead"),
    [
        (
            "mpirun -np 8 -x A=b python a.py",
            "--env=A=b --nodes 2 --ranks-per-node 4 -- python a.py",
        ),
        ("/opt/mpiexec.hydra -n 2 ./a.sh -n 6", "--nodes 2 --ranks-per-node 1 -- ./a.sh -n 6"),
        (
            "horovodrun -np 8 -H a:4,b:4 python3 a.py",
            "--nodes 2 --ranks-per-node 4 -- python3 a.py",
        ),
        ("srun torchrun a.py", "-- torchrun a.py"),
        ("conda run -n ml srun --mpi pmix python a.py", "-- conda run -n ml python a.py"),
    ],
)
def test_an_mpi_launcher_is_refused_with_the_command_to_use(command, instead):
    with pytest.raises(UsageError, match=f"hpctrain submit ... {instead}$"):
        build(command, nodes=2)


def test_a_single_rank_may_run_an_mpi_launcher(capsys):
    assert build("mpirun -n 4 python a.py", ranks_per_node=1).user_argv[0] == "mpirun"
    assert "stays in the command" in capsys.readouterr().err


def test_an_accelerate_config_with_fsdp_is_refused():
    Path("sharded").write_text(YAML.replace("MULTI_GPU", "FSDP"))
    with pytest.raises(UsageError, match="FSDP` in sharded"):
        build("accelerate launch --config_file sharded a.py")


def test_a_launcher_behind_another_command_is_noticed(capsys):
    with pytest.raises(UsageError, match="uv calls a launcher"):
        build("uv run torchrun a.py")
    Path("a.sh").write_text("torchrun a.py\n")
    build("bash a.sh")
    assert "a.sh seems to call a launcher" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["env A=b python a.py torchrun x", "fit --strategy deepspeed"])
def test_other_commands_are_unchanged(command):
    assert shlex.join(build(command).user_argv) == command


@pytest.mark.parametrize("gpus", ["0", "1"])
def test_a_job_that_has_one_rank_by_default_may_run_an_mpi_launcher(gpus):
    assert build("mpirun -n 2 python a.py", gpus_per_node=gpus).user_argv[0] == "mpirun"


@pytest.mark.parametrize(
    "command",
    [
        "mpirun ./fit",
        "conda run --no-capture-output mpirun -n 4 ./fit",
        "uv run --python python3 srun a.py",
        "bash -c 'cd a && mpirun python a.py'",
    ],
)
def test_the_refusal_of_an_mpi_launcher_says_how_to_keep_it(command):
    with pytest.raises(UsageError, match="--ranks-per-node 1"):
        build(command)


@pytest.mark.parametrize(
    "command",
    [
        "env MPI=/usr/bin/mpirun python a.py",
        "env A=b python -m fit srun x",
        "conda run -n srun python a.py",
        "uv run fit --launcher srun --lr 1",
        "bash -c 'which mpirun && mpirun --version; python a.py'",
    ],
)
def test_a_command_may_mention_an_mpi_launcher(command):
    assert shlex.join(build(command).user_argv) == command
