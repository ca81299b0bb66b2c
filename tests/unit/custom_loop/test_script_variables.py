"""The variables that a script's loop changes come back in a resumed job, and no others."""

from __future__ import annotations

import copy
import io
import logging
import random
import signal
import tempfile
import time
from argparse import Namespace
from collections import Counter, defaultdict, deque
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch import nn

from hpctrain.custom_loop.resume.script_variables import VARIABLES
from hpctrain.custom_loop.variables.marks import fingerprint
from hpctrain.custom_loop.variables.roles import Roles
from hpctrain.runs.checkpoint import manifest, restore
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError
from tests.support.stoppable_job import Job, launch, values

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("saves_variables")]

VALIDATION = (3.0, 1.0, 2.0, 2.5, 4.0, 0.5)
"""The validation loss of each epoch."""


def step(job, inputs):
    loss = job.loss(inputs)
    loss.backward()
    job.optimizer.step()
    return loss.detach()


def best_model_and_early_stopping(job):
    best, best_state, best_model, best_path = float("inf"), None, None, None
    patience, history = 0, []
    with job.track() as track:
        for epoch in track.epochs(6):
            job.train()
            loss = VALIDATION[epoch]
            history.append({"epoch": epoch, "loss": loss})
            patience += 1
            if loss < best:
                best, patience, best_path = loss, 0, Path(f"best{epoch}.pt")
                best_state = copy.deepcopy(job.model.state_dict())
                best_model = copy.deepcopy(job.model).eval()
            if patience == 3:
                break
    job.model.load_state_dict(best_state)
    return best, best_path, history, epoch, values(best_model), best_model.training


def first_lines_of_an_epoch(job):
    epochs_done, totals, seen = 0, [], []
    order = list(range(5))
    rng = np.random.default_rng(0)
    with job.track() as track:
        for _ in track.epochs(4):
            epochs_done += 1
            if epochs_done > 3:
                break
            rng.shuffle(order)
            running = 0
            first = track.first_batch
            for count, inputs in enumerate(job.batches()):
                index = first + count
                loss = step(job, inputs * order[index])
                running += loss
            totals.append(running.item() / (index + 1))
            seen.append(loss.item())
    return epochs_done, totals, seen


class Meter:
    def __init__(self):
        self.total, self.recent = 0.0, deque(maxlen=3)

    def update(self, value):
        self.total += value
        self.recent.append(value)


def sums_in_a_called_function(job):
    def train(args):
        nonlocal global_step
        meter = Meter()
        meters = {"loss": meter}
        counts = defaultdict(int)
        for inputs in job.batches():
            global_step += 1
            args.scale *= 0.9
            meter.update(step(job, inputs * args.scale).item())
            counts[global_step % 3] += 1
        return meters["loss"].total, list(meter.recent), dict(counts)

    global_step, args = 0, Namespace(scale=1.0)
    results = []
    with job.track() as track:
        for _ in track.epochs(4):
            result = train(args)
            results.append(result)
    return results, global_step, args


class Row(NamedTuple):
    epoch: int
    loss: float


@dataclass(frozen=True)
class Best:
    row: Row
    weights: list


class Trainer:
    n_steps = 0

    def __init__(self, job):
        self.job, self.best, self.rows = job, None, []
        self.log, self.classes = logging.getLogger("trainer"), Counter()
        self.track = job.track()

    def count(self):
        self.n_steps += 1
        self.classes[self.n_steps % 2] += 1

    def fit(self):
        for epoch in self.track.epochs(4):
            self.job.train(self.count)
            self.rows.append(Row(epoch, VALIDATION[epoch]))
            if self.best is None or self.rows[-1].loss < self.best.row.loss:
                self.best = Best(self.rows[-1], values(self.job.model))
        self.track.join()
        return self.best, self.rows, self.n_steps, self.classes.most_common()


def trainer_class(job):
    return Trainer(job).fit()


def moving_averages(job):
    ema = copy.deepcopy(job.model).requires_grad_(False)
    shadow = {name: p.detach().clone() for name, p in job.model.named_parameters()}
    counts = np.zeros(3, dtype=np.uint32)
    with job.track() as track:
        for epoch in track.epochs(4):
            for inputs in job.batches():
                step(job, inputs)
                counts[epoch % 3] += 1
                for average, (name, weight) in zip(
                    ema.parameters(), job.model.named_parameters(), strict=True
                ):
                    average.data.mul_(0.9).add_(weight.data, alpha=0.1)
                    shadow[name] = 0.5 * shadow[name] + 0.5 * weight.detach()
    return values(ema), [each.tolist() for each in shadow.values()], counts.tolist()


class Annealed(nn.Module):
    temperature = 1.0

    def forward(self, inputs):
        return inputs * self.temperature


def attribute_of_a_layer(job):
    job.model.append(Annealed())
    with job.track() as track:
        for _ in track.epochs(4):
            job.train()
            job.model[-1].temperature *= 0.5


class Corpus:
    position = 0

    def __init__(self):
        self.tokens = torch.arange(400.0).view(-1, 4) / 400

    def next_batch(self):
        self.position += 2
        return self.tokens[self.position - 2 : self.position]


def stream_with_a_batch_fetched_ahead(job):
    corpus, rng = Corpus(), random.Random(0)
    scales = iter(torch.linspace(1, 2, 16))
    with job.track(loader={}) as track:
        batch = corpus.next_batch()
        for index in track.steps(16):
            step(job, batch * next(scales) * rng.random())
            batch = corpus.next_batch()
            if index + 1 == job.stop_at:
                job.request_stop()
    return corpus.tokens.sum().item()


def tracked_loader_read_one_step_ahead(job):
    def endless():
        while True:
            yield from job.loader

    with job.track() as track:
        batches = endless()
        batch = next(batches)
        for index in track.steps(16):
            if index + 1 == job.stop_at:
                job.request_stop()
            step(job, batch)
            batch = next(batches)


def stages(job):
    results = []
    with job.track() as track:
        for stage in range(2):
            best, best_state = float("inf"), None
            for epoch in track.epochs(2):
                job.train()
                if VALIDATION[2 * stage + epoch] < best:
                    best = VALIDATION[2 * stage + epoch]
                    best_state = copy.deepcopy(job.model.state_dict())
            results.append((best, best_state["0.bias"].tolist()))
    return results


def cross_validation(job):
    results = []
    for fold in range(2):
        fold_job = Job(job.comm, job.out / str(fold), job.stop_at and job.stop_at - 8 * fold)
        losses = []
        with fold_job.track() as track:
            for _ in track.epochs(2):
                for inputs in fold_job.batches():
                    losses.append(step(fold_job, inputs + fold).item())  # noqa: PERF401 - a loop
        results.append(losses)
    return results


def without_a_resumable_range(job):
    best, patience, n_steps = float("inf"), 0, 0
    with job.track():
        for _ in range(4):
            for inputs in job.batches():
                step(job, inputs)
                n_steps += 1
            loss = job.loss(torch.ones(2, 4)).item()
            patience = 0 if loss < best else patience + 1
            best = min(best, loss)
    return best, patience, n_steps


def own_resume_code(job):
    file = job.out.with_suffix(".pt")
    own = torch.load(file) if file.exists() else {"epoch": 0, "steps": 0, "history": []}
    n_steps, history = own["steps"], own["history"]
    with job.track() as track:
        for epoch in track.epochs(own["epoch"], 4):
            for inputs in job.batches():
                n_steps += 1
                step(job, inputs / n_steps)
            history.append(n_steps)
            torch.save({"epoch": epoch + 1, "steps": n_steps, "history": history}, file)
    return n_steps, history


def flags_that_guard_a_creation(job):
    is_open = is_scaled = False
    scale = 1.0
    with job.track() as track:
        for epoch in track.epochs(4):
            if not is_open:
                log, is_open = io.StringIO(), True
            if epoch >= 1 and not is_scaled:
                scale *= 0.5
                is_scaled = True
            for inputs in job.batches():
                print(step(job, inputs * scale), file=log)


class LazyLog:
    is_open = False

    def open(self):
        self.file = io.StringIO()
        self.is_open = True

    def write(self, value):
        if not self.is_open:
            self.open()
        print(value, file=self.file)


def flags_that_guard_what_no_checkpoint_holds(job):
    def add_hook():
        job.model[0].register_forward_hook(lambda _layer, _inputs, outputs: outputs * 0.5)

    job.model.append(nn.Softplus(threshold=20))
    args = Namespace(scale=1.0)
    log = LazyLog()
    has_hook = is_linear = is_scaled = False
    with job.track() as track:
        for epoch in track.epochs(4):
            for inputs in job.batches():
                if not has_hook:
                    add_hook()
                    has_hook = True
                if epoch >= 1 and not is_linear:
                    job.model[-1].threshold = 0
                    is_linear = True
                if not is_scaled:  # a checkpoint holds this attribute
                    args.scale = args.scale / 2
                    is_scaled = True
                log.write(step(job, inputs * args.scale))


class Scaling(torch.utils.data.Dataset):
    scale = shift = size = 1

    def set_size(self, size):
        self.size = size


def stages_that_change_a_dataset(job):
    dataset, rate = Scaling(), 1.0
    current = shifted = sized = decayed = 0
    with job.track() as track:
        for epoch in track.epochs(4):
            stage = min(epoch, 1)
            if stage > current:
                current = stage
                dataset.scale = 2
            if stage > decayed:  # a checkpoint holds this change
                decayed = stage
                rate *= 0.5
                job.optimizer.param_groups[0]["lr"] *= 0.5
            for inputs in job.batches():
                if shifted < stage:
                    shifted, dataset.shift = stage, 0
                if stage != sized:
                    sized = stage
                    dataset.set_size(3)
                step(job, rate * inputs * dataset.scale / dataset.size + dataset.shift)


def best_scores_beside_what_no_checkpoint_holds(job):
    report, best, most, improved = Scaling(), 9.0, 0, []
    n_correct = iter([5, 7, 6, 6])
    with job.track() as track:
        for epoch in track.epochs(4):
            job.train()
            loss, correct = VALIDATION[epoch], next(n_correct)
            if loss < best:
                best = report.loss = loss
                improved.append(epoch)
            if correct > most:
                most = report.correct = correct
    return best, most, improved


def setting_of_a_library_layer(job):
    job.model.append(nn.LeakyReLU(1.0))
    stages = [(0, 0.8), (1, 0.5), (3, 0.1)]
    with job.track() as track:
        for epoch in track.epochs(4):
            while stages and stages[0][0] <= epoch:
                _, job.model[-1].negative_slope = stages.pop(0)
            job.train()


def first_batch_as_an_argument(job):
    def train(first):
        for count, inputs in enumerate(job.batches()):
            step(job, inputs / (1 + first + count))

    with job.track() as track:
        for _ in track.epochs(4):
            train(track.first_batch)


def tracked_dictionary(job):
    state = {"best": None}
    with job.track(state=state) as track:
        for epoch in track.epochs(4):
            job.train()
            if not epoch:
                state |= {"best": copy.deepcopy(job.model), "file": Path("best.pt")}
    return values(state["best"]), state["file"]


@pytest.mark.parametrize(
    "script",
    [
        best_model_and_early_stopping,
        first_lines_of_an_epoch,
        sums_in_a_called_function,
        trainer_class,
        moving_averages,
        attribute_of_a_layer,
        stream_with_a_batch_fetched_ahead,
        tracked_loader_read_one_step_ahead,
        stages,
        cross_validation,
        without_a_resumable_range,
        own_resume_code,
        flags_that_guard_a_creation,
        flags_that_guard_what_no_checkpoint_holds,
        stages_that_change_a_dataset,
        best_scores_beside_what_no_checkpoint_holds,
        setting_of_a_library_layer,
        first_batch_as_an_argument,
        tracked_dictionary,
    ],
)
def test_a_stopped_script_and_its_relaunch_give_the_uninterrupted_result(script, tmp_path):
    expected = launch(script, tmp_path / "whole")
    for stop_at in (4, 6, 11):
        assert launch(script, tmp_path / "parts", stop_at) == [None]
    assert launch(script, tmp_path / "parts") == expected
    assert launch(script, tmp_path / "parts") == expected
    assert not read_resume_warnings(tmp_path / "parts")


def test_a_range_whose_earlier_steps_the_script_skips_is_not_refused(tmp_path):
    def script(job):
        def endless():
            while True:
                yield from job.batches()

        state = {"step": 0}
        with job.track(state=state):
            batches = endless()
            for index in range(16):
                if index < state["step"]:
                    continue
                job.loss(next(batches)).backward()
                job.optimizer.step()
                state["step"] += 1

    assert launch(script, tmp_path / "parts", 6) == [None]
    assert launch(script, tmp_path / "parts") == launch(script, tmp_path / "whole")


def test_a_long_vector_is_compared_in_blocks():
    tokens = np.zeros(40 << 20, np.uint8)
    before = fingerprint(tokens)
    tokens[20_000:30_000] = 1  # these pages are not read
    assert fingerprint(tokens) == before
    tokens[1] = 1
    assert fingerprint(tokens) != before


def test_each_rank_gets_its_own_values_and_another_world_size_keeps_them_apart(tmp_path):
    def script(job):
        total, n_steps, draws = 0, 0, []
        own, shared = random.Random(job.comm.rank), random.Random(0)
        with job.track() as track:
            for epoch in track.epochs(2):
                shard = epoch * job.comm.size + job.comm.rank
                for _ in job.batches():
                    step(job, torch.ones(2, 4))
                    total += job.comm.rank
                    n_steps += 1
                    draws = [own.random(), shared.random(), shard]
        return total, n_steps, *draws

    expected = launch(script, tmp_path / "whole", ranks=2)
    for name in ("same", "more"):
        launch(script, tmp_path / name, 6, ranks=2)
    assert launch(script, tmp_path / "same", ranks=2) == expected
    results = [result for _, _, result in launch(script, tmp_path / "more", ranks=3)]
    _, n_steps, own, shared, shards = map(set, zip(*results, strict=True))
    assert (len(n_steps), len(own), len(shared), shards) == (1, 3, 1, {3, 4, 5})


def test_a_position_that_differs_by_rank_is_refused_on_another_world_size(tmp_path):
    def script(job):
        position = 2 * job.comm.rank
        with job.track(loader={}) as track:
            for index in track.steps(4):
                step(job, torch.ones(2, 4))
                position += 2 * job.comm.size
                if index == job.stop_at:
                    job.request_stop()

    launch(script, tmp_path, 1, ranks=3)
    with pytest.raises(RankError, match=r"its own script\.position"):
        launch(script, tmp_path, ranks=2)


def test_a_longer_run_keeps_the_best_value_of_a_loop_that_was_left(tmp_path):
    def script(job, epochs):
        best, saved = float("inf"), []
        with job.track() as track:
            for epoch in track.epochs(epochs):
                job.train()
                if VALIDATION[epoch] < best:
                    best = VALIDATION[epoch]
                    saved.append(epoch)
                if epoch == 2:
                    break
        return saved

    launch(script, tmp_path, epochs=3)
    assert launch(script, tmp_path, epochs=5)[0][2] == [0, 1]


def test_the_set_up_of_a_new_job_keeps_its_values(tmp_path):
    def script(job, scratch):
        args = Namespace(scratch=scratch, count=0)
        files = []
        with job.track() as track:
            folder = scratch
            for epoch in track.epochs(2):
                file = f"{folder}/{epoch}"
                for inputs in job.batches():
                    step(job, inputs)
                    args.count += 1
                files.append(file)
        return args, folder, files

    launch(script, tmp_path, 6, scratch="old")
    result = launch(script, tmp_path, scratch="new")[0][2]
    assert result == (Namespace(scratch="new", count=8), "new", ["old/0", "new/1"])


def test_each_job_creates_its_own_temporary_folder(tmp_path):
    def script(job, node):
        folder = None
        with job.track() as track:
            for _ in track.epochs(2):
                if folder is None:
                    folder = Path(tempfile.mkdtemp(prefix=node, dir=tmp_path))
                job.train()
        return folder.name

    launch(script, tmp_path / "run", 6, node="old")
    assert launch(script, tmp_path / "run", node="new")[0][2].startswith("new")


def test_a_path_in_a_temporary_folder_is_new_but_a_result_from_there_is_restored(tmp_path):
    def script(job):
        file, total = None, 0
        with ExitStack() as stack, job.track() as track:
            for _ in track.epochs(2):
                if file is None:
                    folder = stack.enter_context(tempfile.TemporaryDirectory(dir=tmp_path))
                    file = Path(folder, "scores")
                job.train()
                total += file.write_text("four")
        return total

    launch(script, tmp_path / "run", 6)
    assert launch(script, tmp_path / "run")[0][2] == 8


class Killer:
    is_asked = False

    def install(self):
        signal.signal(signal.SIGUSR2, self.handle)

    def handle(self, *_):
        self.is_asked = True


def test_clock_readings_and_stop_flags_belong_to_their_job(tmp_path):
    def script(job, limit_s):
        def is_late():
            return time.monotonic() - start > limit_s

        start, killer = time.monotonic(), Killer()
        stop = by_call = False
        state, waited, best, n_epochs = {"stop": False}, 0.0, 9.0, 0
        with job.track() as track:
            for epoch in track.epochs(3):
                for inputs in job.batches():
                    step(job, inputs)
                    if epoch == 1 and limit_s < 0:
                        killer.handle()
                    if epoch == 1:
                        elapsed = time.monotonic() - start
                        waited += elapsed + 1e6 * (limit_s < 0)
                        by_call = by_call or is_late()
                        state["stop"] |= elapsed > limit_s
                        if elapsed > limit_s:
                            stop = True
                if time.monotonic() > start:  # as for a validation every ten minutes
                    best = min(best, epoch + 1.0)
                n_epochs += 1
                if stop or by_call or state["stop"] or killer.is_asked or waited > 1e6:
                    break
        return n_epochs, best

    assert launch(script, tmp_path, 6, limit_s=-1) == [None]
    assert launch(script, tmp_path, limit_s=1e5)[0][2] == (3, 1.0)


@pytest.mark.parametrize(
    ("source", "of_job"),
    [
        ("signal(SIGTERM, lambda *_: a.append(1))\nb = bool(a)", "a b"),
        ("a = torch.tensor([int(time() > end)])\nif a.item():\n b = 1", "a b"),
        ("a = True\nif time() > end:\n a = False\nb = [time() > end]", "a b"),
        ("def f(*_):\n global a\n a += 1\nsignal(SIGTERM, f)\na = b = 0\nb += 1", "a"),
        ("a = b = 0\nif time() > end:\n a += 1\n b += 1\nif a:\n sys.exit()", "a"),
        ("a = 0\nwhile a < 9:\n if time() > due:\n  a += 1\n  due += 600", ""),
        ("if exists('STOP'):\n a = True", "a"),
        ("if any(handler.signals_received()):\n a = True\nb = core.should_preempt()", "a b"),
        ("if exists(file):\n a = load(file)\nelse:\n a = 1e9\n b = 1\nb += 1", ""),
        ("a = 0\na += n\na = time() - start\nb = 0\nb += time() - start", "b"),
        ("a, b = train(time())\na = {'seconds': time()}\nb = f'{time()}.pt'", ""),
        (
            "class Timer:\n def f(self): self.sum = time()\n"
            "class Meter:\n def f(self): self.sum = 1\na = meter.sum",
            "",
        ),
    ],
)
def test_only_names_that_come_from_a_clock_or_a_signal_belong_to_a_job(source, of_job, tmp_path):
    file = tmp_path / "train.py"
    file.write_text(source)
    roles = Roles()
    roles.read(str(file))
    assert [name for name in "ab" if roles.is_of_job(str(file), name)] == of_job.split()


def from_the_start(tokens, _):
    position = 0
    while True:
        yield tokens[position : position + 2]
        position = (position + 2) % len(tokens)


def at_random(tokens, _):
    for _ in range(100):
        yield tokens[torch.randint(len(tokens), (2,))]


def from_a_saved_position(tokens, state):
    while True:
        position = state["position"]
        state["position"] += 2
        yield tokens[position : position + 2]


@pytest.mark.parametrize("generate", [from_the_start, at_random, from_a_saved_position])
def test_a_generator_is_refused_only_if_every_job_would_repeat_its_data(generate, tmp_path):
    def script(job):
        torch.manual_seed(0)
        state = {"position": 0}
        batches = generate(Corpus().tokens, state)
        with job.track(loader={}) as track:
            for index in track.steps(6):
                step(job, next(batches))
                if index == job.stop_at:
                    job.request_stop()

    if generate is from_the_start:
        with pytest.raises(RankError, match="the generator batches"):
            launch(script, tmp_path)
    else:
        assert launch(script, tmp_path / "parts", 2) == [None]
        assert launch(script, tmp_path / "parts") == launch(script, tmp_path / "whole")


def test_no_batch_cache_or_secret_is_stored(tmp_path):
    secret = "hf_" + "aB3" * 12

    def script(job):
        cache, headers, token = {}, {}, None
        with job.track() as track:
            for _ in track.epochs(2):
                for inputs in job.batches():
                    outputs = job.model(inputs)
                    step(job, outputs.detach())
                    cache[len(cache)] = outputs
                    token = token or secret
                    headers["Authorization"] = f"Bearer {token}"

    launch(script, tmp_path, 6)
    path = manifest.find_latest_checkpoint(tmp_path / "checkpoints").path
    (text,) = restore.load_checkpoint_states(path, 0, 1)[VARIABLES].tensors.values()
    assert secret.encode() not in text.tensor.numpy().tobytes()


@pytest.mark.parametrize("value", [io.StringIO(), nn.Conv1d(1, 1, 1)])
def test_a_later_value_in_a_tracked_dictionary_costs_no_checkpoint(value, tmp_path):
    def script(job):
        state = {"epochs": 0}
        with job.track(state=state) as track:
            for _ in track.epochs(2):
                job.train()
                state |= {"epochs": state["epochs"] + 1, "other": value}
        return state["epochs"]

    assert launch(script, tmp_path, 6) == [None]
    assert launch(script, tmp_path)[0][2] == 2
    assert "state is not saved completely" in read_resume_warnings(tmp_path)[0][1]


def test_the_variables_of_a_module_are_restored(tmp_path):
    source = """
best, history, n_steps = 9, [], 0
def count():
    global n_steps
    n_steps += 1
with job.track() as track:
    for epoch in track.epochs(3):
        job.train(count)
        best = min(best, epoch)
        history.append(n_steps)
result = best, history
"""

    def script(job):
        variables = {"__name__": "train", "job": job}
        exec(source, variables)
        return variables["result"]

    launch(script, tmp_path, 6)
    assert launch(script, tmp_path)[0][2] == (0, [4, 8, 12])
