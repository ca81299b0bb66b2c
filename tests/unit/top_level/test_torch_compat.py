"""Each private name of torch that hpctrain uses still behaves as `torch_compat` describes it."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import traceback
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from torch import distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, get_worker_info

from hpctrain import torch_compat as compat

PACKAGE = Path(compat.__file__).parent


def current_frames():
    return [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]


def test_the_backward_pass_can_be_observed():
    weight, events = torch.ones(2, requires_grad=True), []
    loss = weight.square().sum()

    def hook(gradient):
        roots = [compat.backward_root_tensors(frame) for frame in current_frames()]
        ((root,),) = [tensors for tensors in roots if tensors is not None]
        events.extend([root is loss, compat.current_autograd_node().variable is weight])
        events.append(isinstance(compat.backward_pass_id(), int))
        compat.queue_backward_callback(lambda: events.append(weight.grad.tolist()))

    weight.register_hook(hook)
    loss.backward()
    assert events == [True, True, True, [2.0, 2.0]]
    assert (compat.backward_pass_id(), compat.current_autograd_node()) == (None, None)


def test_a_callback_can_wait_for_the_outermost_backward_pass():
    outer = torch.ones(1, requires_grad=True)
    inner = torch.ones(1, requires_grad=True)
    gradients = []
    inner.register_hook(
        lambda _: compat.queue_post_backward_callback(lambda: gradients.append(outer.grad.item()))
    )
    checkpoint(lambda x: x * inner, 3 * outer, use_reentrant=True).backward()
    assert gradients == [3.0]


@pytest.mark.parametrize("can_hook", sorted({False, compat._CAN_HOOK_RUNNING_NODE}))
def test_a_callback_runs_once_after_nested_checkpoints_with_several_inputs(can_hook, monkeypatch):
    monkeypatch.setattr(compat, "_CAN_HOOK_RUNNING_NODE", can_hook)
    outer = torch.ones(1, requires_grad=True)
    inner = torch.ones(1, requires_grad=True)
    gradients = []
    inner.register_hook(
        lambda _: compat.queue_post_backward_callback(lambda: gradients.append(outer.grad.item()))
    )

    def block(*inputs):
        return checkpoint(lambda *terms: sum(terms) * inner, *inputs, use_reentrant=True)

    for _ in range(2):
        tripled = 3 * outer
        checkpoint(block, tripled, tripled, outer, torch.ones(1), use_reentrant=True).backward()
    assert gradients == [7.0, 14.0]


def test_autograd_nodes_reveal_their_reduction_and_divisor():
    values = torch.ones(3, 3, requires_grad=True)
    for reduction in ("sum", "mean"):
        loss = nn.functional.cross_entropy(values, torch.arange(3), reduction=reduction)
        assert compat.is_sum_reduction(loss.grad_fn) == (reduction == "sum")
    quotient = values / 4
    assert float(compat.saved_divisor(quotient.grad_fn)) == 4
    shape = compat.autograd_node_output_shape(quotient.grad_fn)
    assert shape == (3, 3) or (shape == () and torch.__version__ < "2.6")


def test_a_function_transform_is_noticed():
    inside = []
    torch.func.grad(lambda x: inside.append(compat.in_torch_func_transform()) or x)(torch.ones(()))
    assert (inside, compat.in_torch_func_transform()) == ([True], False)


def test_the_wrappers_of_private_tensor_apis_work():
    tensor = torch.zeros(2)
    before = compat.tensor_version(tensor)
    assert compat.tensor_version(tensor.add_(1)) == before + 1
    assert compat.dtensor_local_shard(tensor) is tensor
    assert compat.norm_of_each([torch.ones(2, 2), torch.ones(0)]) == [2.0, 0.0]
    assert compat.tree_map_only(torch.Tensor, len, {"a": [tensor, "b"]}) == {"a": [2, "b"]}
    sparse = torch.cat([torch.ones(1).to_sparse()] * 2)
    assert [part.tolist() for part in compat.sparse_indices_and_values(sparse)] == [
        [[0, 1]],
        [1.0, 1.0],
    ]


def test_the_wrappers_of_private_module_apis_work():
    layer = nn.Linear(2, 2, bias=False)
    layer.register_buffer("cache", torch.ones(1), persistent=False)
    assert compat.parameter_dict(layer).keys() == {"weight", "bias"}
    assert compat.buffer_dict(layer).keys() == compat.non_persistent_buffers(layer) == {"cache"}
    assert compat.child_dict(checkpoint_wrapper(layer)) == {compat.CHECKPOINT_WRAPPER_CHILD: layer}
    prune.identity(layer, "weight")
    (hook,) = compat.forward_pre_hooks(layer).values()
    assert compat.pruned_tensor_name(hook) == "weight"

    class ListsCallers(nn.Module):
        def forward(self):
            return [frame.f_code for frame in current_frames()]

    assert compat.MODULE_CALL_CODE in ListsCallers()()


def test_the_wrappers_of_private_batchnorm_apis_work():
    layer = nn.BatchNorm1d(2)
    assert isinstance(layer, compat.BatchNormBase)
    with pytest.raises(ValueError, match=compat.SINGLE_SAMPLE_ERROR):
        layer(torch.ones(1, 2))
    with pytest.raises(ValueError, match="4D"):
        compat.check_batchnorm_input(layer, torch.ones(2, 2, 2, 2))


def test_the_wrappers_of_private_dynamo_apis_work():
    compat.import_dynamo()
    layer = nn.Linear(1, 1)
    compiled = torch.compile(layer, backend="eager")
    assert compat.child_dict(compiled) == {compat.COMPILE_WRAPPER_CHILD: layer}
    assert compat.is_dynamo_imported()
    with torch._dynamo.config.patch(cache_size_limit=8):
        compat.increase_recompile_limit(77)
        config = torch._dynamo.config
        assert getattr(config, "recompile_limit", config.cache_size_limit) == 77


def test_the_private_nvml_functions_exist_even_without_a_gpu():
    assert callable(torch.cuda._raw_device_uuid_nvml)
    assert callable(torch.cuda._get_nvml_device_index)


def test_the_wrappers_of_private_optimizer_apis_work():
    weight = nn.Parameter(torch.ones(1))
    optimizer = torch.optim.AdamW([weight])
    assert (compat.supports_step_hooks(optimizer), compat.supports_step_hooks(object())) == (
        True,
        False,
    )
    assert not compat.can_skip_step_on_device(optimizer)
    assert compat.can_skip_step_on_device(torch.optim.AdamW([weight], fused=True))
    assert not compat.has_lr_scheduler(optimizer)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    assert compat.has_lr_scheduler(optimizer)
    compat.mark_optimizer_stepped(optimizer)
    scheduler.step()  # a warning about the order of the steps would be an error here


def test_the_fused_kernel_makes_the_step_of_adamw():
    weight = nn.Parameter(torch.tensor([1.0, -2.0]))
    weight.grad = torch.tensor([0.5, 3.0])
    ours, step = weight.detach().clone(), torch.ones(())
    tensors = [ours], [weight.grad], [torch.zeros(2)], [torch.zeros(2)], [], [step]
    settings = {"lr": 0.1, "weight_decay": 0.5, "eps": 1e-8, "amsgrad": False, "maximize": False}

    compat.fused_adamw(*tensors, beta1=0.9, beta2=0.999, **settings)
    torch.optim.AdamW([weight], fused=True, **settings).step()

    assert torch.equal(ours, weight)
    assert step == 1


def test_the_wrappers_of_private_dataloader_apis_work():
    loader = DataLoader(range(6), batch_size=2)
    iterator = getattr(loader, compat.GET_ITERATOR)()
    assert isinstance(iterator, compat.LoaderIterator)
    assert compat.index_sampler(loader) is compat.index_sampler(iterator) is loader.batch_sampler
    assert (compat.iterator_dataset(iterator), compat.iterator_workers(iterator)) == (range(6), 0)
    assert getattr(iterator, compat.NEXT_INDEX)() == [0, 1]
    assert next(iterator).tolist() == [2, 3]
    assert list(compat.remaining_indices(iterator)) == [[4, 5]]
    assert getattr(loader, compat.PERSISTENT_ITERATOR) is None


def test_the_dataloader_worker_info_can_be_set(monkeypatch):
    monkeypatch.setattr(compat.worker, "_worker_info", None)
    compat.set_dataloader_worker_info(id=1, num_workers=2, seed=3, dataset=None)
    assert (get_worker_info().id, get_worker_info().num_workers) == (1, 2)


def check_distributed():
    """Check the names of DDP and DTensor, in a process that may keep a process group."""
    from torch.distributed._tensor import DTensor, init_device_mesh

    timeout = timedelta(seconds=123)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timeout)
    assert compat.process_group_timeouts(dist.group.WORLD) == {timeout}
    sharded = DTensor.from_local(torch.ones(2), init_device_mesh("cpu", (1,)))
    assert type(compat.dtensor_local_shard(sharded)) is torch.Tensor

    layer, active = nn.Sequential(nn.Linear(2, 2)), []
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(layer, ["0.bias"])
    assert [compat.is_ignored_by_ddp(p) for p in layer.parameters()] == [False, True]
    assert compat.names_ignored_by_ddp(layer) == ["0.bias"]
    layer.register_forward_hook(lambda *_: active.append(compat.active_ddp_module()))
    ddp = DistributedDataParallel(layer)
    ddp.register_comm_hook(None, allreduce_hook)
    assert compat.ddp_comm_hooks(ddp) == [(allreduce_hook, None)]
    ddp(torch.ones(2)).sum().backward()
    assert (active, compat.get_ddp_buckets_if_rebuilt(ddp)) == ([ddp], None)
    compat.rebuild_ddp_buckets(ddp)
    (bucket,) = compat.get_ddp_buckets_if_rebuilt(ddp)
    assert bucket.parameters()[0] is layer[0].weight
    assert compat.ddp_option_that_bypasses_hooks(ddp) == ""
    fresh = DistributedDataParallel(nn.Linear(2, 2))
    assert not compat.rebuild_ddp_buckets(fresh)
    compat.simulate_ddp_backward(fresh, [1, 0])
    assert compat.rebuild_ddp_buckets(fresh)
    (bucket,) = compat.get_ddp_buckets_if_rebuilt(fresh)
    assert bucket.parameters()[0] is fresh.module.bias
    other_group = dist.new_group([0])
    compat.set_ddp_process_group(ddp, other_group)
    assert ddp.process_group is other_group
    fresh.register_comm_hook(None, allreduce_hook)
    fresh.module.bias.requires_grad_(False)
    assert compat.find_ddp_parameters(fresh) == set(fresh.parameters())
    compat.rebuild_ddp_reducer(fresh)
    assert compat.find_ddp_parameters(fresh) == {fresh.module.weight}
    assert compat.ddp_comm_hooks(fresh) == []
    net = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    delayed = DistributedDataParallel(
        net,
        delay_all_reduce_named_params=[("1.bias", net[1].bias)],
        param_to_hook_all_reduce=net[0].weight,
    )
    assert compat.ddp_option_that_bypasses_hooks(delayed) == "delay_all_reduce_named_params"
    static = DistributedDataParallel(nn.Linear(2, 2), static_graph=True)
    assert compat.is_before_first_static_pass(static)
    static(torch.ones(2)).sum().backward()
    assert not compat.is_before_first_static_pass(static)
    dist.destroy_process_group()


@pytest.mark.slow
def test_the_wrappers_of_private_distributed_apis_work():
    code = f"from {Path(__file__).stem} import check_distributed; check_distributed()"
    subprocess.run([sys.executable, "-c", code], cwd=Path(__file__).parent, check=True, timeout=120)


def test_lr_schedulers_have_the_attributes_that_hpctrain_reads():
    lr = torch.optim.lr_scheduler
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1)
    members = [
        lr.CosineAnnealingLR(optimizer, 10),
        lr.CosineAnnealingWarmRestarts(optimizer, 11),
        lr.OneCycleLR(optimizer, 0.1, 12),
        lr.CyclicLR(optimizer, 0.01, 0.1, 7),
        lr.MultiStepLR(optimizer, [3, 15]),
        lr.ExponentialLR(optimizer, 0.9),
        lr.SequentialLR(optimizer, [lr.LinearLR(optimizer), lr.StepLR(optimizer, 11)], [5]),
    ]
    chain = lr.ChainedScheduler(members)
    assert compat.schedule_lengths(chain) == [10, 11, 12, 14, 15, 0, 16]
    found = {name for member in compat.nested_schedulers(chain) for name in vars(member)}
    assert found >= {*compat._LENGTHS, *compat.SCHEDULE_SETTINGS, *compat.SCHEDULE_PROGRESS}


def test_a_scheduler_restarts_with_its_first_member():
    lr = torch.optim.lr_scheduler
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    first, second = lr.LinearLR(optimizer, 0.5), lr.StepLR(optimizer, 3)
    sequence = lr.SequentialLR(optimizer, [first, second], [1])
    optimizer.step()
    sequence.step()
    assert compat.active_schedulers(sequence) == [second]
    compat.restart_scheduler(sequence)
    assert compat.active_schedulers(sequence) == [first]
    assert (first.last_epoch, optimizer.param_groups[0]["lr"]) == (0, 0.5)


def test_the_default_store_is_that_of_the_process_group():
    store = dist.HashStore()
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        keys = store.num_keys()
        assert compat.default_store().add("counter", 2) == 2
        assert store.num_keys() == keys + 1
    finally:
        dist.destroy_process_group()


def test_lists_of_tensors_are_changed_in_one_operation():
    targets = [torch.zeros(2), torch.zeros(0)]
    compat.copy_each(targets, [torch.ones(2, dtype=torch.bfloat16), torch.ones(0)])
    compat.multiply_each(targets, 3.0)
    assert targets[0].tolist() == [3.0, 3.0]
    compat.zero_each(targets)
    assert not targets[0].any()
    assert compat.copy_each([], []) is compat.multiply_each([], 2.0) is compat.zero_each([]) is None


@pytest.mark.slow
@pytest.mark.skipif(torch.__version__ < "2.8", reason="`set_gradient_divide_factor` is newer")
def test_the_wrappers_of_fsdp2_work(monkeypatch):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    all_reduces, hooked = [], []
    monkeypatch.setattr(dist, "all_reduce", lambda *_, **__: all_reduces.append(1))
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        mesh = init_device_mesh("cpu", (1, 1), mesh_dim_names=("replica", "shard"))
        layer = fully_shard(nn.Linear(2, 2), mesh=mesh, reshard_after_forward=True)
        (group,) = compat.fsdp2_groups([layer])
        parameters = compat.fsdp2_parameters(group)
        for index, parameter in enumerate(parameters):
            parameter.register_post_accumulate_grad_hook(
                lambda _, i=index: hooked.append((i, compat.is_accumulating_gradient()))
            )
        with compat.fsdp2_without_all_reduce(group):
            layer(torch.ones(1, 2)).sum().backward()
        assert (all_reduces, hooked) == ([], [(0, False), (1, False)])
        layer(torch.ones(1, 2)).sum().backward()
        assert all_reduces == [1]
        layer.bias.sum().backward()
        assert hooked[-1] == (1, True)

        compat.set_dtensor_local_shard(layer.bias.grad, torch.tensor([4.0, 5.0]))
        assert (2 * layer.bias.grad).to_local().tolist() == [8.0, 10.0]
        assert not compat.fsdp2_offloads_to_cpu(group)
        flags = compat.fsdp2_requires_all_reduce, compat.fsdp2_has_own_divisor
        assert [read(group) for read in flags] == [True, False]
        layer.set_requires_all_reduce(False)
        layer.set_gradient_divide_factor(1.0)
        assert [read(group) for read in flags] == [False, True]
    finally:
        dist.destroy_process_group()


def test_every_wrapper_is_tested_here():
    tree = ast.parse(Path(compat.__file__).read_text())
    names = {node.name for node in tree.body if isinstance(node, ast.FunctionDef)}
    targets = [node.targets[0] for node in tree.body if isinstance(node, ast.Assign)]
    names |= {name.id for target in targets for name in ast.walk(target) if hasattr(name, "id")}
    tested = set(re.findall(r"compat\.(\w+)", Path(__file__).read_text()))
    # The first is tested through index_sampler, the second in trainer/test_hardware.py.
    assert names - tested == {"INDEX_SAMPLER", "gpu_uuid_from_nvml"}


def test_operations_can_be_hidden_from_a_profiler():
    with torch.profiler.profile() as profiler:
        compat.set_operations_observed(False)
        torch.ones(1)
        compat.set_operations_observed(True)
    assert not profiler.events()


def test_the_start_of_a_torch_profiler_can_be_intercepted_and_detected(monkeypatch):
    calls = []
    for owner, name in compat.profiler_start_methods():

        def start(self, method=vars(owner)[name]):  # noqa: B008
            calls.append(compat.is_profiler_enabled())
            return method(self)

        monkeypatch.setattr(owner, name, start)
    with torch.profiler.profile():
        assert compat.is_profiler_enabled()
    assert calls == [False]


@pytest.mark.slow
def test_no_other_module_uses_a_private_name_of_torch():
    private = set(re.findall(r"[.\"](_[a-zA-Z]\w+)", Path(compat.__file__).read_text()))
    uses = []
    for file in set(PACKAGE.rglob("*.py")) - {Path(compat.__file__)}:
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Attribute | ast.Import | ast.ImportFrom):
                source = ast.unparse(node)
                is_foreign = isinstance(node, ast.Attribute) and source != f"self.{node.attr}"
                is_of_torch = re.match(r"((from|import) )?torch\b[\w., ]*?[. ]_[a-zA-Z]", source)
                if is_of_torch or (is_foreign and node.attr in private):
                    uses.append(f"{file.relative_to(PACKAGE)}:{node.lineno}: {source}")
    assert not uses


@pytest.mark.slow
def test_a_callback_precedes_compilations_only_inside_its_block():
    calls = []
    with compat.call_before_compiling(lambda: calls.append(1)):
        torch.compile(lambda x: x + 1, backend="eager")(torch.ones(1))
    torch.compile(lambda x: x + 2, backend="eager")(torch.ones(1))
    assert calls == [1]


def test_only_ordinary_tensors_have_readable_values():
    ones = torch.ones(2)
    assert compat.has_readable_values(ones)
    assert not any(map(compat.has_readable_values, [1, ones.to_sparse(), ones.to("meta")]))
    assert not torch.vmap(lambda x: x * compat.has_readable_values(x))(ones).any()


def test_the_step_hooks_of_an_optimizer_are_counted():
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)
    assert compat.count_step_hooks(optimizer) == 0
    optimizer.register_step_pre_hook(lambda *_: None)
    optimizer.register_step_post_hook(lambda *_: None)
    assert compat.count_step_hooks(optimizer) == 2


def test_onednn_says_whether_it_has_bfloat16():
    assert compat.has_onednn_bfloat16() in (True, False)
