"""Each old form of stored state is read as today's. `tests/released` has whole stored runs."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.custom_loop.resume.random_replay import RandomReplay
from hpctrain.custom_loop.resume.state_adapters import ModuleCheckpointer, StateDictCheckpointer
from hpctrain.errors import ConfigError
from hpctrain.migrations import components, run_files, scripts
from hpctrain.migrations.checkpoint import strip_wrappers, upgrade_checkpoint
from hpctrain.params.module_state import get_module_state, load_module_state
from hpctrain.params.state_serialization import deserialize, serialize
from hpctrain.state import CONTENT, Placed, State
from hpctrain.transport.threads import run_threads


@pytest.mark.parametrize(("position", "done"), [(2, 0), (None, 3)])
def test_a_loader_of_a_single_loop_gets_its_passes_in_the_iteration(position, done):
    text, _ = serialize({"passes": 3, "batch": 1, "sampler": None}, "loader")
    parts = {
        "loop": State(counters={"position": position}),
        "loader": State(counters={CONTENT: text}),
        "other": State(counters={CONTENT: serialize({"best": 1}, "other")[0]}),
    }
    upgrade_checkpoint(parts, version=1)
    loader, other = (deserialize(parts[n].counters[CONTENT], []) for n in ("loader", "other"))
    assert loader == {"passes": 3, "batch": 1, "sampler": None, "done": done}
    assert other == {"best": 1}


def test_a_shared_loader_continues_after_its_count_of_global_batches():
    def program(comm):
        loader = hpctrain.share(DataLoader(range(24), batch_size=4), comm=comm)
        old = {"passes": 0, "batch": 2, "batches": 2, "samples": 8, "seed": 0, "sampler": None}
        loader.load_state_dict(old)
        return torch.cat(list(loader)).tolist()

    assert run_threads(1, program) == [list(range(8, 24))]


@pytest.mark.parametrize(("saved", "ranges"), [(0, []), (2, [0, 2]), ([1, 3], [1, 3])])
def test_a_number_of_peeks_becomes_a_range_of_passes(saved, ranges):
    state = scripts.upgrade_loader_position({"passes": 4, "batch": 3, "looks": saved}, 2)
    assert (state["looks"], state["taken"], state["done"]) == (ranges, 6, 4)


def test_todays_loader_position_stays():
    state = {"passes": 4, "done": 1, "taken": 5, "looks": []}
    assert scripts.upgrade_loader_position(state, 2) == state


@pytest.mark.parametrize("order", [[2, 0, 1], ["c", "a", "b"]])
def test_the_order_of_ddps_buckets_is_read_by_position_or_by_name(order):
    assert scripts.name_bucket_order(order, ["a", "b", "c"]) == ["c", "a", "b"]


def test_without_marks_the_ranks_of_another_world_size_get_rank_0s_random_states():
    def program(comm):
        generator = torch.Generator().manual_seed(5)
        replay = RandomReplay(comm, {"noise": generator}, None)
        replay.begin_replay(State(), saved_size=3, step=7)
        replay.observe_seeding()
        generator.manual_seed(10 + comm.rank)  # as the checkpoint restores it
        replay.adapt_to_world_size()
        return torch.rand(1, generator=generator).item()

    expected = torch.rand(1, generator=torch.Generator().manual_seed(10)).item()
    assert run_threads(2, program) == [expected] * 2


def test_a_module_that_was_saved_as_a_packed_state_dict_loads():
    saved, module = nn.Linear(2, 2), nn.Linear(2, 2)
    ModuleCheckpointer("ema", module).load_state(StateDictCheckpointer("ema", saved).state())
    assert torch.equal(module.weight, saved.weight)


def test_wrapper_prefixes_leave_names_but_not_packed_state():
    counters = {"tied._orig_mod.b": "_orig_mod.a", CONTENT: "_orig_mod.a"}
    state = strip_wrappers(State({"param._orig_mod.a": Placed(torch.ones(1))}, counters))
    assert list(state.tensors) == ["param.a"]
    assert state.counters == {"tied.b": "a", CONTENT: "_orig_mod.a"}


def test_only_buffers_inside_activation_checkpointing_may_be_missing():
    saved = nn.Sequential(nn.BatchNorm1d(2))
    nn.init.constant_(saved[0].weight, 3.0)
    state = get_module_state(saved)
    del state.tensors["buffer.0.running_mean"]
    wrapped = nn.Sequential(checkpoint_wrapper(nn.BatchNorm1d(2)))
    load_module_state(wrapped, state)
    assert wrapped[0].weight.tolist() == [3.0, 3.0]
    with pytest.raises(ConfigError, match="running_mean"):
        load_module_state(nn.Sequential(nn.BatchNorm1d(2)), state)


def test_update_counts_are_read_from_counters_or_from_a_tensor():
    assert components.read_update_counts(State(counters={"steps": 10})) == [10, 0]
    assert components.read_update_counts(State({"counts": Placed(torch.tensor([4, 9]))})) == [4, 9]


@pytest.mark.parametrize(
    ("placement", "saved", "n_replicas", "expected"),
    [
        ("replicated", {}, 2, "0/0"),
        ("replicated", {}, 1, "now"),
        ("replica", {}, 2, "now"),
        ("replicated", {"layout": "then"}, 2, "then"),
    ],
)
def test_a_rule_without_a_layout_gets_one(placement, saved, n_replicas, expected):
    state = State({"start": Placed(torch.ones(2), placement, "mean")}, saved)
    assert components.add_rule_layout(state, "now", n_replicas).counters == {"layout": expected}


@pytest.mark.parametrize("saved", [[0, 1, 2, 3, 4], [3, 4]])
def test_a_rule_takes_its_shard_from_a_whole_vector_or_from_a_shard(saved):
    shard = components.read_rule_shard(Placed(torch.tensor(saved)), 5, slice(3, 5))
    assert shard.tolist() == [3, 4]


def test_buffers_that_ddp_ignores_leave_a_rules_vectors():
    state = State({"start": Placed(torch.arange(6)), "round": Placed(torch.arange(1))})
    state = components.drop_ignored_buffers(state, [(2, True), (3, False), (1, True)])
    assert [placed.tensor.tolist() for placed in state.tensors.values()] == [[0, 1, 5], [0]]


def test_a_best_model_without_an_entry_is_the_recorded_one():
    recorded = {"metric": "loss", "value": 0.5, "step": 6}
    own = recorded | {"step": 9}
    assert run_files.complete_best_entry({}, **recorded) == recorded
    assert run_files.complete_best_entry(own, **recorded) == own
    assert run_files.complete_best_entry(None, **recorded) is None
    assert not run_files.complete_best_entry({}, "loss", None, None)
