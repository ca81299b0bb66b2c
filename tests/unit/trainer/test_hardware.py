"""The choice of each rank's device and threads, and the numerical settings of GPUs."""

from __future__ import annotations

import os
import threading
from types import SimpleNamespace

import pytest
import torch

from hpctrain.config_base import Train
from hpctrain.control.device_setup import (
    apply_tf32_and_determinism,
    check_same_gpu_model,
    choose_device,
    describe_device,
    set_thread_count,
    suggest_gpu_speedups,
)
from hpctrain.control.rng_state import RngState
from hpctrain.errors import BackendError, MixedGpusError
from hpctrain.launch.restart.command import answer_job_script
from hpctrain.state import Placed, State
from hpctrain.transport import gpu_assignment
from hpctrain.transport.failure_detection.failure_kinds import classify_failure
from hpctrain.transport.threads import RankError, run_threads
from tests.support.fake_gpu import describe_gpu

ALL = ("GPU-a", "GPU-b", "GPU-c", "GPU-d")


@pytest.fixture
def devices(monkeypatch):
    """`devices("auto", seen)`: what each rank takes that is shown the GPUs `seen[rank]`."""

    def _devices(wanted: str, seen, node_of=None, *, share: bool = False) -> list[str]:
        rank_state = threading.local()
        monkeypatch.setattr(gpu_assignment, "visible_gpu_ids", lambda: list(seen[rank_state.rank]))
        monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)

        def rank_program(comm):
            rank_state.rank = comm.rank
            return str(choose_device(wanted, comm, share=share))

        return run_threads(len(seen), rank_program, node_of=node_of)

    return _devices


def test_auto_without_gpus_is_the_cpu(devices):
    assert devices("auto", [(), ()]) == ["cpu", "cpu"]
    assert devices("cpu", [ALL, ALL]) == ["cpu", "cpu"]


def test_intel_gpus_are_refused_with_the_advice_to_use_cpus(devices, monkeypatch):
    monkeypatch.setattr(torch.xpu, "is_available", lambda: True)
    assert devices("cpu", [()]) == ["cpu"]
    with pytest.raises(RankError, match='Intel GPUs, .* train.device = "cpu"'):
        devices("auto", [(), ()])


def test_gpus_that_torch_does_not_see_are_reported(devices, monkeypatch, capsys):
    monkeypatch.setattr(gpu_assignment, "list_gpu_device_files", lambda: ["nvidia0", "nvidia1"])
    assert devices("auto", [(), ()]) == ["cpu", "cpu"]
    assert capsys.readouterr().err.count("node0 has GPUs (nvidia0, nvidia1), and torch") == 1


@pytest.mark.parametrize(
    ("seen", "node_of", "taken"),
    [
        ([ALL] * 4, None, [0, 1, 2, 3]),
        ([ALL[:2]] * 4, (0, 1, 0, 1), [0, 0, 1, 1]),
        ([(gpu,) for gpu in ALL], None, [0, 0, 0, 0]),  # one each, however it was named
        ([ALL[:1]] * 2, (0, 1), [0, 0]),  # numbered anew on every node
        ([ALL[:2], ALL[2:]], None, [0, 0]),  # two each
        ([ALL[:2], ALL[:1]], None, [1, 0]),
    ],
)
def test_each_rank_has_its_own_gpu(devices, seen, node_of, taken):
    assert devices("auto", seen, node_of) == [f"cuda:{index}" for index in taken]


@pytest.mark.parametrize("wanted", ["auto", "cuda"])
@pytest.mark.parametrize(
    ("seen", "node_of"),
    [([ALL[:1]] * 2, None), ([ALL[:1], ()], None), ([ALL[:2], ALL[:2], ()], (0, 0, 1))],
)
def test_too_few_gpus_are_refused_and_not_replaced_by_the_cpu(devices, wanted, seen, node_of):
    with pytest.raises(RankError, match=f"rank {len(seen) - 1} on .* finds none"):
        devices(wanted, seen, node_of)


@pytest.mark.parametrize(
    ("n_gpus", "node_of", "kinds"),
    [
        ((2, 1), (0, 0, 1, 1), ["lost", "lost", "lost", "device"]),
        ((1, 1), (0, 0, 1, 1), ["permanent"] * 4),
        ((2, 2), (0, 1, 1, 1), ["permanent"] * 4),
    ],
)
def test_a_missing_gpu_is_a_device_failure_only_if_other_nodes_have_more(
    n_gpus, node_of, kinds, monkeypatch
):
    own = threading.local()
    monkeypatch.setattr(gpu_assignment, "visible_gpu_ids", lambda: own.gpus)

    def rank_program(comm):
        own.gpus = ALL[: n_gpus[node_of[comm.rank]]]
        with pytest.raises(BackendError) as raised:
            choose_device("auto", comm)
        return classify_failure(raised.value)

    assert run_threads(4, rank_program, node_of=node_of) == kinds


@pytest.mark.parametrize(
    ("count", "second_gpu", "message"),
    [
        (2, 1.0, ""),
        (1, 1.0, "finds 1 GPUs, and the job needs 2"),
        (2, 0.5, "GPU 1 computes wrong results"),
        (2, None, "GPU 1 has failed: CUDA error"),
    ],
)
def test_the_probe_after_a_failure_uses_every_gpu(count, second_gpu, message, monkeypatch, capsys):
    def ones(*shape, device):
        value = second_gpu if device.index else 1.0
        if value is None:
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
        return torch.full(shape, value)

    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
    monkeypatch.setattr(torch, "ones", ones)
    assert bool(answer_job_script(["probe", "gpus=2"])) == bool(message)
    assert message in capsys.readouterr().err


def test_cuda_without_gpus_is_refused(devices):
    with pytest.raises(RankError, match="rank 0 on node0 finds none"):
        devices("cuda", [()])


def test_ranks_share_gpus_only_if_configured(devices):
    assert devices("auto", [ALL[:2]] * 3, share=True) == ["cuda:0", "cuda:1", "cuda:0"]
    with pytest.raises(RankError, match="rank 1 on node0 finds none"):
        devices("auto", [ALL[:1], ()], share=True)


@pytest.mark.parametrize(
    ("variables", "uuids", "names"),
    [
        ({}, ["a", "b"], ["a", "b"]),
        ({"CUDA_VISIBLE_DEVICES": "1,0"}, ["b", "a"], ["b", "a"]),
        ({"CUDA_VISIBLE_DEVICES": "MIG-1"}, ["a"], ["MIG-1"]),  # parts share the GPU's UUID
        ({"NVIDIA_VISIBLE_DEVICES": "MIG-1"}, ["a"], ["MIG-1"]),  # as containers have it
        ({"CUDA_VISIBLE_DEVICES": "0"}, ["a MIG 1g.5gb"], ["MIG-a MIG 1g.5gb"]),  # by its name
        ({"ROCR_VISIBLE_DEVICES": "2"}, [None], ["2"]),  # a torch that tells no UUID
        ({}, [None, None], ["0", "1"]),
    ],
)
def test_gpus_are_identified_by_uuid_mig_name_or_index(monkeypatch, variables, uuids, names):
    for name in gpu_assignment.VISIBLE_DEVICES_ENVS:
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(uuids))
    identities = [
        SimpleNamespace() if uuid is None else SimpleNamespace(uuid=uuid, name=uuid)
        for uuid in uuids
    ]
    monkeypatch.setattr(torch.cuda, "get_device_properties", identities.__getitem__)
    assert gpu_assignment.visible_gpu_ids() == names


def test_a_torch_without_uuids_queries_the_driver(monkeypatch):
    """Each rank sees its own GPU as number 0, as under a device cgroup."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace())
    monkeypatch.setattr(torch.cuda, "_get_nvml_device_index", lambda index: index)
    monkeypatch.setattr(torch.cuda, "_raw_device_uuid_nvml", lambda: ["GPU-b"])
    assert gpu_assignment.visible_gpu_ids() == ["GPU-b"]


def test_gpus_that_torch_cannot_use_are_refused_with_the_remedy(monkeypatch):
    def too_old(_):
        raise RuntimeError("The NVIDIA driver on your system is too old (found version 12040)")

    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_properties", too_old)
    with pytest.raises(BackendError, match=r"too old .* pip install torch .*/cu126"):
        gpu_assignment.visible_gpu_ids()


def test_a_rank_takes_the_gpu_closest_to_its_cores():
    assert gpu_assignment.assign_gpus_to_ranks([ALL] * 4, [[3], [3], [0], [0, 1]]) == [3, 2, 0, 1]
    assert gpu_assignment.assign_gpus_to_ranks([ALL[:2], ALL[1:2]], [[1], [0]]) == [
        0,
        0,
    ]  # who sees fewest is first


def test_ranks_choose_by_the_cores_that_they_are_bound_to(monkeypatch):
    """As on Frontier, the first GPU is not plugged in beside the first cores."""
    rank_state = threading.local()
    monkeypatch.setattr(gpu_assignment, "visible_gpu_ids", lambda: list(ALL))
    monkeypatch.setattr(
        gpu_assignment, "cores_near_gpu", [[6, 7], [2, 3], [0, 1], [4, 5]].__getitem__
    )
    monkeypatch.setattr(
        os, "sched_getaffinity", lambda pid: {2 * rank_state.rank, 2 * rank_state.rank + 1}
    )
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)

    def rank_program(comm):
        rank_state.rank = comm.rank
        return choose_device("cuda", comm).index

    assert run_threads(4, rank_program) == [2, 1, 3, 0]


@pytest.mark.parametrize(
    ("used", "node_of", "idle"),
    [([0, 0], (0, 0), 3), ([0, 1, 1], (0, 0, 0), 2), ([0, 0], (0, 1), 0), ([0, 1, 2], None, 0)],
)
def test_ranks_that_share_a_gpu_beside_an_idle_one_are_refused(monkeypatch, used, node_of, idle):
    monkeypatch.setattr(gpu_assignment, "unique_gpu_id", ALL.__getitem__)
    monkeypatch.setattr(gpu_assignment, "visible_gpu_ids", lambda: list(ALL))

    def rank_program(comm):
        gpu_assignment.check_gpu_sharing(comm, torch.device("cuda", used[comm.rank]))

    if not idle:
        run_threads(len(used), rank_program, node_of=node_of)
        return
    with pytest.raises(RankError, match=rf"{idle} GPU.* idle.* model.to\(hpctrain.device\(\)\)"):
        run_threads(len(used), rank_program, node_of=node_of)


def test_idle_gpus_are_named(monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    assert 'train.device = "auto" takes them' in describe_device(torch.device("cpu"))
    assert describe_device(torch.device("cuda", 0)) == "cuda:0"


@pytest.mark.parametrize(
    ("other", "is_alike"), [("H200", True), ("H100", True), ("H100 PCIe", False), ("A100", False)]
)
def test_shared_random_numbers_are_refused_on_different_gpu_models(monkeypatch, other, is_alike):
    rank_state = threading.local()
    gpus = describe_gpu("H200"), describe_gpu(other)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: gpus[rank_state.rank])

    def rank_program(comm):
        rank_state.rank = comm.rank
        check_same_gpu_model(comm, torch.device("cuda", 0), "noise")

    if is_alike:
        run_threads(2, rank_program)
        return
    with pytest.raises(RankError) as refused:
        run_threads(2, rank_program)
    assert isinstance(refused.value.__cause__, MixedGpusError)
    assert f"{other} (capability " in str(refused.value)
    assert "H200 (capability 9.0, 132 multiprocessors)" in str(refused.value)


def test_a_run_on_a_gpu_lists_unused_speedups(monkeypatch):
    capability = [(7, 0)]
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability[0])
    plain, gpu = Train(steps=1), torch.device("cuda", 0)
    assert suggest_gpu_speedups(plain, torch.device("cpu")) is None
    assert "bfloat16" not in suggest_gpu_speedups(plain, gpu)  # a V100 computes neither
    capability[0] = (8, 0)
    assert "bfloat16" in suggest_gpu_speedups(plain, gpu)
    assert "train.compile" in suggest_gpu_speedups(plain, gpu)
    assert suggest_gpu_speedups(Train(steps=1, precision="bfloat16", compile=True), gpu) is None
    assert suggest_gpu_speedups(Train(steps=1, precision="tf32", compile=True), gpu) is None


@pytest.mark.parametrize(
    ("cores", "threads"),
    [
        ([range(8)] * 4, [2, 2, 2, 2]),  # not bound, in a part of a larger node
        ([range(4), range(4, 8)], [4, 4]),
        ([range(6), range(4, 8)], [5, 3]),
        ([range(2)] * 4, [1, 1, 1, 1]),
    ],
)
def test_cores_are_divided_among_the_ranks_that_may_use_them(monkeypatch, cores, threads):
    rank_state = threading.local()
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(cores[rank_state.rank]))
    monkeypatch.setattr(torch, "set_num_threads", lambda count: None)

    def rank_program(comm):
        rank_state.rank = comm.rank
        return set_thread_count(None, comm)

    assert run_threads(len(cores), rank_program) == threads


def test_global_torch_settings_are_restored_after_a_run(monkeypatch):
    def settings():
        exact = torch.get_float32_matmul_precision(), torch.backends.cudnn.allow_tf32
        return torch.are_deterministic_algorithms_enabled(), torch.get_num_threads(), *exact

    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    before = settings()
    with apply_tf32_and_determinism(
        Train(steps=1, deterministic=True), torch.device("cpu"), fixed_shapes=True
    ):
        torch.set_num_threads(before[1] + 1)
        assert settings() == (True, before[1] + 1, "highest", False)  # of convolutions, too
    with apply_tf32_and_determinism(
        Train(steps=1, precision="tf32", device="cuda"), torch.device("cpu"), fixed_shapes=True
    ):
        assert settings()[2:] == ("high", True)
    assert settings() == before


@pytest.mark.skipif(not hasattr(torch.backends, "fp32_precision"), reason="an older torch")
@pytest.mark.parametrize("precision", ["float32", "tf32"])
@pytest.mark.parametrize("value", ["tf32", "ieee"])
@pytest.mark.parametrize("where", ["everywhere", "matmul", "conv"])
def test_a_script_may_set_fp32_precision(where, value, precision):
    backends = torch.backends
    operations = [backends.cuda.matmul, backends.cudnn.conv, backends.cudnn.rnn]
    chosen = {"everywhere": backends, "matmul": operations[0], "conv": operations[1]}[where]
    default, chosen.fp32_precision = chosen.fp32_precision, value
    try:
        before = [operation.fp32_precision for operation in operations]
        train = Train(steps=1, precision=precision, device="cuda")
        with apply_tf32_and_determinism(train, torch.device("cpu"), fixed_shapes=False):
            wanted = "ieee" if precision == "float32" else "tf32"
            assert [operation.fp32_precision for operation in operations] == [wanted] * 3
            assert (
                backends.cuda.matmul.allow_tf32 == backends.cudnn.allow_tf32 == (wanted == "tf32")
            )
        assert [operation.fp32_precision for operation in operations] == before
    finally:
        chosen.fp32_precision = default
        backends.cudnn.allow_tf32 = True
    assert torch.get_float32_matmul_precision() == "highest"


@pytest.mark.parametrize(
    ("fixed", "deterministic", "tries"),
    [(True, False, True), (False, False, False), (True, True, False)],
)
def test_cudnn_benchmark_is_on_only_for_fixed_shapes_without_determinism(
    monkeypatch, fixed, deterministic, tries
):
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", False)
    train = Train(steps=1, deterministic=deterministic)
    with apply_tf32_and_determinism(train, torch.device("cpu"), fixed_shapes=fixed):
        assert torch.backends.cudnn.benchmark == tries
    assert not torch.backends.cudnn.benchmark


def test_intel_gpus_are_detected_without_torch_support(tmp_path):
    cards = {"0000:00:02.0": "0x8086", "0000:18:00.0": "0x8086", "0000:42:00.0": "0x1a03"}
    for number, (address, vendor) in enumerate(cards.items(), start=128):
        card, entry = tmp_path / address, tmp_path / f"sys/class/drm/renderD{number}"
        card.mkdir()
        (card / "vendor").write_text(f"{vendor}\n")
        entry.mkdir(parents=True)
        (entry / "device").symlink_to(card)
    assert gpu_assignment.list_gpu_device_files(tmp_path) == ["dri/renderD129"]


def test_a_run_on_a_node_with_intel_gpus_reports_that_it_uses_cpus(devices, monkeypatch, capsys):
    monkeypatch.setattr(gpu_assignment, "list_gpu_device_files", lambda: ["dri/renderD129"])
    assert devices("auto", [(), ()]) == ["cpu", "cpu"]
    output = capsys.readouterr().err
    assert output.count("training on processors: node0 has Intel GPUs") == 1


def test_a_checkpoint_of_a_cpu_run_does_not_initialize_cuda(monkeypatch):
    """A CUDA context would waste GPU memory."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    random = RngState(1, 0)
    state = random.state()
    assert "cuda" not in state.tensors
    random.load_state(State({**state.tensors, "cuda": Placed(torch.zeros(16))}))
