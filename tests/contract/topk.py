"""Additional contract of the top-k exchange: its textbook algorithm, its k and its bytes."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import torch

from contract.rig import (
    LRS,
    ExchangeCase,
    ExchangeRig,
    assert_close,
    assert_conserved,
    assert_same_bits,
    gradient,
    summed_gradient,
)
from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.compress.topk.sparse_codec import SparseEncoding
from hpctrain.exchange import Auto, Topk
from hpctrain.optimizer import AdamW, Sgd
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import Communicator

TINY = {"density": 0.1, "dense_below": 20, "bucket_mib": 2e-4}


def topk(algorithm: str, index: str, values: str, gives: str, **keys: object) -> ExchangeCase:
    who = "" if keys.get("hierarchy", True) else "-flat"
    extra = "".join(f"-{key}" for key in keys if key != "hierarchy")
    table = TINY | {
        "algorithm": algorithm, "index": index, "values": values, "gives": gives, **keys
    }  # fmt: skip
    return ExchangeCase(
        f"{algorithm}-{index}-{values}-{gives}{who}{extra}",
        Topk(**table),
        conserves=bool(keys.get("feedback", True)),
    )


def with_adamw(row: ExchangeCase) -> ExchangeCase:
    """Switch a case to AdamW, whose updates `updates_plus_residual_follow_adamw` checks."""
    return replace(row, name=f"{row}-adamw", sums=False, optimiser=AdamW(weight_decay=0.0))


ROWS = [
    topk("gather", "uint32", "float32", "update"),
    topk("gather", "block16", "float16", "gradient"),
    topk("gather", "uint32", "bfloat16", "update", hierarchy=False),
    topk("gather", "uint32", "float32", "update", feedback=False),
    topk("gather", "block16", "float16", "update", warmup_steps=4),
    topk("exclusive", "uint32", "float32", "update"),
    topk("exclusive", "block16", "float16", "gradient", hierarchy=False),
    topk("exclusive", "block16", "sign", "update"),
    topk("exclusive", "block16", "bfloat16", "update", xi_every=2),
    topk("owner", "uint32", "float32", "gradient"),
    topk("owner", "block16", "float16", "update"),
    topk("owner", "block16", "sign", "update", hierarchy=False),
]


def full_density_is_dense(comm: Communicator, row: ExchangeCase) -> None:
    """At density 1 all ranks are bitwise equal, and match the optimizer up to rounding."""
    rule = {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01}
    config = row.config.model_copy(update={"density": 1.0, "warmup_steps": 0})
    rig = ExchangeRig(comm, replace(row, config=config, optimiser=Sgd(**rule)))
    weights_P = torch.from_numpy(rig.params().astype(np.float64)).requires_grad_()
    sgd = torch.optim.SGD([weights_P], lr=1.0, **rule)
    given_P = np.zeros(rig.n)
    for step, lr in enumerate(LRS):
        assert rig.step([gradient(comm.rank, step, rig.n)], lr)
        given_P += summed_gradient(comm, step, rig.n)
        weights_P.grad = torch.from_numpy(summed_gradient(comm, step, rig.n))
        sgd.param_groups[0]["lr"] = lr
        sgd.step()
    assert not rig.total_residual().any()
    if rig.exchange.gives == "update":
        assert_close(rig.params(), weights_P.detach().numpy())
    else:
        assert_close(rig.total_applied(), given_P)
    assert_same_bits(comm, rig.params().tobytes())
    rig.exchange.close()


def updates_plus_residual_follow_sgd(comm: Communicator, row: ExchangeCase) -> None:
    """The parameters minus all residuals move as under momentum SGD, up to rounding."""
    config = row.config.model_copy(update={"masking": False})
    rig = ExchangeRig(comm, replace(row, config=config, optimiser=Sgd(momentum=0.9)))
    weights_P, velocity_P = rig.params().astype(np.float64), np.zeros(rig.n)
    for step in range(12):
        lr = LRS[step % len(LRS)]
        assert rig.step([gradient(comm.rank, step, rig.n)], lr)
        velocity_P = 0.9 * velocity_P + summed_gradient(comm, step, rig.n)
        weights_P -= lr * velocity_P
        assert_close(rig.params() - rig.total_residual(), weights_P, 1e-4)
    rig.exchange.close()


def updates_plus_residual_follow_adamw(comm: Communicator, row: ExchangeCase) -> None:
    """The parameters get the mean of the groups' AdamW directions, possibly late, and decay."""
    config = row.config.model_copy(update={"masking": False})
    rule = AdamW(betas=[0.8, 0.95], eps=1e-3, weight_decay=0.1, clip_norm=20.0)
    rig = ExchangeRig(comm, replace(row, config=config, optimiser=rule))
    groups, _ = compression_groups(comm, config)
    count = len(groups)
    moved = [torch.zeros(rig.n, dtype=torch.float64, requires_grad=True) for _ in groups]
    adamw = torch.optim.AdamW(moved, betas=tuple(rule.betas), eps=rule.eps, weight_decay=0.0)
    decays_P = np.concatenate([np.full(s.numel(), len(s) > 1) for s in rig.flat.shapes])
    for step in range(12):
        before_P = rig.params()
        waited_P = rig.total_residual()
        lr = LRS[step % len(LRS)]
        for vector, ranks in zip(moved, groups, strict=True):
            grad_P = np.sum([gradient(r, step, rig.n) for r in ranks], axis=0, dtype=np.float64)
            grad_P *= min(1.0, rule.clip_norm / (np.sqrt(count) * np.linalg.norm(grad_P)))
            vector.grad = torch.from_numpy(count * grad_P)
        begun = [vector.detach().clone() for vector in moved]
        adamw.param_groups[0]["lr"] = lr
        adamw.step()
        fresh_P = sum(item - now.detach() for item, now in zip(begun, moved, strict=True)) / count
        assert rig.step([gradient(comm.rank, step, rig.n)], lr)
        sent_P = waited_P + fresh_P.numpy() - rig.total_residual()
        kept_P = 1.0 - lr * rule.weight_decay * decays_P
        assert_close(rig.params(), before_P * kept_P - sent_P, 1e-5)
    assert_same_bits(comm, rig.params().tobytes())
    assert_look_ahead_shift(rig, groups)
    rig.exchange.close()


def assert_look_ahead_shift(rig: ExchangeRig, groups: list[list[int]]) -> None:
    """The shift is half the group's residual times the groups, and is fully undone."""
    waiting = np.zeros((len(groups), rig.n))
    local = next(number for number, ranks in enumerate(groups) if rig.comm.rank in ranks)
    placed = rig.exchange.state().tensors["residual"]
    assert placed.pieces is not None
    at = 0
    for span in placed.pieces.spans[: len(placed.pieces.spans) - placed.pieces.spare]:
        where = span.indices().numpy()
        waiting[local, where] = placed.tensor[at : at + len(where)]
        at += len(where)
    rig.comm.allreduce(waiting.reshape(-1))
    before_P = rig.params()
    rig.exchange.shift_parameters()
    expected_P = before_P - 0.5 * len(groups) * waiting[local]
    assert_close(rig.params(), expected_P)
    rig.exchange.restore_shifted_parameters()
    assert rig.params().tobytes() == before_P.tobytes()


def compression_groups(comm: Communicator, config: Topk) -> tuple[list[list[int]], int]:
    """Return the ranks of each compression group, and the number of shards per bucket."""
    topology = comm.topology
    if not config.hierarchy:
        return [[rank] for rank in range(comm.size)], 1
    nodes = [list(topology.ranks_on_node(node)) for node in range(topology.n_nodes)]
    return nodes, min(len(ranks) for ranks in nodes)


def shard_ranges(rig: ExchangeRig) -> list[tuple[int, int, int]]:
    """Return (start, stop, k) of each shard, with k = 0 if dense; a bucket per large parameter."""
    config = rig.row.config
    assert isinstance(config, Topk)
    groups, places = compression_groups(rig.comm, config)
    result, small = [], []
    for where, shape in zip(rig.flat.slices, rig.flat.shapes, strict=True):
        if config.comes_last(shape):
            small.append(where)
            continue
        for place in range(places):
            start, stop = shard_bounds(where.stop - where.start, place, places)
            count = 0
            if len(groups) > 1 and config.density < 1.0:
                count = min(stop - start, int(np.ceil(config.density * (stop - start))))
            result.append((where.start + start, where.start + stop, count))
    if small:
        first, last = small[0].start, small[-1].stop
        for place in range(places):
            start, stop = shard_bounds(last - first, place, places)
            result.append((first + start, first + stop, 0))
    return result


def gather_is_the_textbook_algorithm(comm: Communicator, row: ExchangeCase) -> None:
    """Alistarh et al. 2018, Algorithm 1, with momentum before selection (Lin et al. 2018)."""
    rule = Sgd(momentum=0.9, nesterov=True, weight_decay=0.02, clip_norm=20.0)
    config = row.config.model_copy(update={"bucket_mib": 1e-6})
    rig = ExchangeRig(comm, replace(row, config=config, optimiser=rule))
    groups, _ = compression_groups(comm, rig.row.config)
    count = len(groups)
    weights_P = rig.params().astype(np.float64)
    residual, velocity = np.zeros((2, count, rig.n))
    for step in range(20):
        lr = LRS[step % len(LRS)]
        total_P = np.zeros(rig.n)
        for group, ranks in enumerate(groups):
            grad_P = np.sum(
                [gradient(rank, step, rig.n) for rank in ranks], axis=0, dtype=np.float64
            )
            grad_P *= min(1.0, rule.clip_norm / (np.sqrt(count) * np.linalg.norm(grad_P)))
            grad_P += rule.weight_decay / count * weights_P
            velocity[group] = rule.momentum * velocity[group] + grad_P
            acc_P = residual[group] + lr * (grad_P + rule.momentum * velocity[group])
            for start, stop, k in shard_ranges(rig):
                chosen = np.argsort(-np.abs(acc_P[start:stop]), kind="stable")[: k or stop - start]
                where = start + chosen
                total_P[where] += acc_P[where]
                acc_P[where] = 0.0
                if k and config.masking:
                    velocity[group, where] = 0.0
            residual[group] = acc_P
        weights_P -= total_P
        assert rig.step([gradient(comm.rank, step, rig.n)], lr)
        assert_close(rig.params(), weights_P, 1e-5)
        assert_close(rig.total_residual(), residual.sum(0), 1e-5)
    for name, group_sum in (("residual", residual), ("velocity", velocity)):
        placed = rig.exchange.state().tensors.get(name)
        if placed is None:
            continue
        assert placed.pieces is not None
        group = next(number for number, ranks in enumerate(groups) if comm.rank in ranks)
        assert (placed.pieces.party, placed.pieces.parties) == (group, count)
        where = [span.indices().numpy() for span in placed.pieces.spans]
        local = group_sum[group][np.concatenate([np.empty(0, int), *where])]
        assert_close(placed.tensor.numpy(), local, 1e-5)
    rig.exchange.close()


def exactly_k_elements_are_sent(comm: Communicator, row: ExchangeCase) -> None:
    """Assert that the residual is zero exactly at the k sent elements (float32 values)."""
    config = row.config.model_copy(update={"bucket_mib": 1e-6, "xi_every": 0})
    rig = ExchangeRig(comm, replace(row, config=config))
    groups, places = compression_groups(comm, config)
    count = len(groups)
    cut = {(start, stop): k for start, stop, k in shard_ranges(rig)}
    for step in range(12):
        before_P = rig.total_applied()
        rig.step([gradient(comm.rank, step, rig.n)], 0.5)
        changed = np.flatnonzero(rig.total_applied() - before_P)
        placed = rig.exchange.state().tensors["residual"]
        assert placed.pieces is not None
        at = 0
        for span in placed.pieces.spans[: len(placed.pieces.spans) - placed.pieces.spare]:
            k = cut[span.start, span.stop]
            n = span.stop - span.start
            sent = int((placed.tensor[at : at + n] == 0.0).sum())
            at += n
            if not k:
                assert sent == n
            elif config.algorithm == "gather":
                assert sent == k
            elif config.algorithm == "exclusive":
                parts = [shard_bounds(n, part, count) for part in range(count)]
                assert sent == sum(min(stop - start, math.ceil(k / count)) for start, stop in parts)
            else:
                assert 0 < sent <= k
        for (start, stop), k in cut.items():
            inside = np.count_nonzero((changed >= start) & (changed < stop))
            per_group = k if config.algorithm == "gather" else math.ceil(k / count)
            max_sent = count * per_group
            assert inside <= (max_sent if k else stop - start)
    rig.exchange.close()


def exact_bytes(rig: ExchangeRig) -> int:
    """Return the bytes that all ranks send per step, including headers and unused capacity."""
    config = rig.row.config
    assert isinstance(config, Topk)
    coding = config.coding
    size = len(compression_groups(rig.comm, config)[0])
    total = 0
    for start, stop, k in shard_ranges(rig):
        n = stop - start
        if not k:
            if config.algorithm == "owner" and not config.sends_all:
                n += -n % size  # each owner's message carries an equal slice of the dense shard
            total += size * (2 * (size - 1) * 4 * n // size)
        elif config.algorithm == "gather":
            total += size * (size - 1) * coding.message_nbytes(n, k)
        elif config.algorithm == "exclusive":
            _, part = shard_bounds(n, 0, size)
            k_part = math.ceil(k / size)
            places = SparseEncoding(coding.index, "none").message_nbytes(part, k_part)
            numbers = SparseEncoding("none", coding.value).message_nbytes(part, k_part)
            total += size * (size - 1) * (places + 2 * numbers)
        else:
            part = BlockCyclicPartition(n, size).part_length(0)
            k_part = k / size
            capacity = min(part, k, int(np.ceil(k_part + 4 * k_part**0.5)))
            scattered = coding.message_nbytes(part, capacity)
            gathered = coding.message_nbytes(part, math.ceil(k / size))
            total += size * (size - 1) * (scattered + gathered)
    return total


def formula_bytes(rig: ExchangeRig) -> float:
    """Return the bytes that one group sends per step by the documented formulas."""
    config = rig.row.config
    assert isinstance(config, Topk)
    size = len(compression_groups(rig.comm, config)[0])
    index = {"uint32": 4, "block16": 2}[config.index]
    value = {"float32": 4, "float16": 2, "bfloat16": 2, "sign": 0.125}[config.values]
    total = 0.0
    for start, stop, k in shard_ranges(rig):
        if not k:
            total += 2 * (size - 1) / size * 4 * (stop - start)
        elif config.algorithm == "gather":
            total += k * (size - 1) * (index + value)
        elif config.algorithm == "exclusive":
            total += k * (size - 1) / size * (index + 2 * value)
        else:
            total += 2 * k * (size - 1) / size * (index + value)
    return total


def bytes_counted_are_bytes_stated(comm: Communicator, row: ExchangeCase) -> None:
    config = row.config.model_copy(update={"bucket_mib": 1e-6, "warmup_steps": 0, "xi_every": 0})
    rig = ExchangeRig(comm, replace(row, config=config), [(90, 800), (6,), (7, 11), (70, 30)])
    ledger = comm.ledger
    for step in range(3):
        before = np.array([ledger.bytes_sent_intra, ledger.bytes_sent_inter], np.int64)
        rig.step([gradient(comm.rank, step, rig.n)])
        spent = np.array([ledger.bytes_sent_intra, ledger.bytes_sent_inter], np.int64) - before
        comm.allreduce(spent)
        # A ring's share is rounded down rank by rank.
        assert abs(int(spent.sum()) - exact_bytes(rig)) <= comm.size
        if config.hierarchy:
            assert spent[0] == 0
        metrics = rig.exchange.metrics_to_log()
        np.testing.assert_allclose(metrics["bytes_formula"], formula_bytes(rig), rtol=1e-9)
        sent = sum(k or stop - start for start, stop, k in shard_ranges(rig))
        np.testing.assert_allclose(metrics["density"], sent / rig.n, rtol=1e-9)
    rig.exchange.close()


def warm_up_goes_down_to_the_density(comm: Communicator, row: ExchangeCase) -> None:
    """The density goes down in stages and nothing is lost on the way."""
    config = row.config.model_copy(update={"warmup_steps": 6, "density": 0.01, "tune": None})
    rig = ExchangeRig(comm, replace(row, config=config))
    expected_P = np.zeros(rig.n)
    densities = []
    for step in range(9):
        rig.step([gradient(comm.rank, step, rig.n)], 0.5)
        expected_P += rig.gradient_scale(0.5) * summed_gradient(comm, step, rig.n)
        assert_conserved(rig, expected_P)
        densities.append(rig.exchange.metrics_to_log()["density"])
    assert densities == sorted(densities, reverse=True)
    if len(compression_groups(comm, config)[0]) > 1:
        assert densities[0] > 2 * densities[-1]
    rig.exchange.close()


def a_dense_step_sends_the_residual(comm: Communicator, row: ExchangeCase) -> None:
    """A dense step empties the residual, unless the step is skipped."""
    rig = ExchangeRig(comm, row)
    for step in range(5):
        assert rig.step([gradient(comm.rank, step, rig.n)])
    before_P = rig.total_residual()
    assert before_P.any()
    rig.step([gradient(comm.rank, 5, rig.n)], keep=False)
    np.testing.assert_array_equal(rig.total_residual(), before_P)
    assert rig.step([gradient(comm.rank, 5, rig.n)])
    assert rig.exchange.metrics_to_log()["density"] == 1.0
    assert not rig.total_residual().any()
    rig.exchange.close()


CHECKS: list[Callable[[Communicator, ExchangeCase], None]] = [
    full_density_is_dense,
    bytes_counted_are_bytes_stated,
    warm_up_goes_down_to_the_density,
]
"""For every row."""
AUTO = [
    ExchangeCase(algorithm, Auto(**TINY, algorithm=algorithm)) for algorithm in ("gather", "owner")
]
"""They time the dense form from the sixth step on."""
TELESCOPES = [row for row in ROWS if row.conserves and row.config.gives == "update"]
ADAMW = [with_adamw(row) for row in TELESCOPES]
TEXTBOOK = [
    topk("gather", "uint32", "float32", "update", masking=False),
    topk("gather", "block16", "float32", "update", hierarchy=False, masking=False),
    topk("gather", "uint32", "float32", "update"),
]
EXACT = [
    topk(algorithm, "block16", "float32", "gradient", hierarchy=hierarchy)
    for algorithm in ("gather", "exclusive", "owner")
    for hierarchy in (True, False)
]
