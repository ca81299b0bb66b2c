"""A collate function that holds a random generator gives the same batches after a resume."""

from __future__ import annotations

import random
from functools import cached_property, partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

import hpctrain
from hpctrain.data.loading.collate_generators import HeldGenerators, SeededCollate
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError, run_threads
from tests.support.framework_runs import run, stop
from tests.support.leaks import end_data_workers

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

_global_rng = None


@pytest.fixture(autouse=True)
def end_workers_of_stopped_loops(monkeypatch):
    iterators = []
    create = _BaseDataLoaderIter.__init__

    def create_and_keep(iterator, loader):
        create(iterator, loader)
        iterators.append(iterator)

    monkeypatch.setattr(_BaseDataLoaderIter, "__init__", create_and_keep)
    yield
    end_data_workers(iterators)


def add_noise(items, rng):
    return torch.tensor([[item, rng.random()] for item in items], dtype=torch.float32)


class Eager:
    def __init__(self):
        self.rng = torch.Generator().manual_seed(7)

    def __call__(self, items):
        return torch.stack([torch.tensor(items), torch.rand(len(items), generator=self.rng)], 1)


class Lazy:
    is_ready = False

    def __call__(self, items):
        if not self.is_ready:
            self.is_ready = True
            self.rng = np.random.default_rng(7)
        batch = add_noise(items, self.rng)
        items.clear()
        return batch


class Cached:
    @cached_property
    def rng(self):
        return np.random.RandomState(7)

    def collate(self, items):
        return add_noise(items, self.rng)


def closure():
    rng = None

    def collate(items):
        nonlocal rng
        rng = rng or random.Random(7)
        return add_noise(items, rng)

    return collate


def of_module():
    global _global_rng
    _global_rng = random.Random(7)
    return lambda items: add_noise(items, _global_rng)


COLLATES = {
    "attribute": Eager,
    "lazy": Lazy,
    "method": lambda: Cached().collate,
    "closure": closure,
    "global": of_module,
    "partial": lambda: partial(add_noise, rng=np.random.default_rng(7)),
}


class Prefetcher:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        held = []
        for batch in self.loader:
            held.append(batch)
            if len(held) > 2:
                yield held.pop(0)
        yield from held


def train(comm, out, make, seen, stop_at=None, how="track", **options):
    torch.manual_seed(0)
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = DataLoader(range(28), 4, collate_fn=make(), **options)
    if how == "share":
        track = hpctrain.attach(model, optimizer, comm=comm)
        loader = hpctrain.share(loader, comm=comm)
        track.track(out=out, loader=loader)
    else:
        loader = Prefetcher(loader) if how == "prefetch" else loader
        track = hpctrain.track(model, optimizer, loader=loader, out=out, comm=comm)
    for _ in track.epochs(3):
        for batch in loader:
            optimizer.zero_grad()
            model(batch).sum().backward()
            optimizer.step()
            seen.append(batch.tolist())
            if len(seen) == stop_at:
                stop(comm)
    track.join()
    return True


def resume_in_parts(fit, folder, *args, stops=(3, 7, 10), **options):
    """Return the batches of an uninterrupted run, after comparing them with a resumed run's."""
    whole, parts = [], []
    run(fit, folder / "whole", *args, whole, **options)
    for stop_at in stops:
        assert run(fit, folder / "parts", *args, parts, stop_at, **options) is None
    run(fit, folder / "parts", *args, parts, **options)
    assert parts == whole
    assert read_resume_warnings(folder / "parts") == []
    return whole


@pytest.mark.parametrize(
    ("kind", "how"), [*((kind, "track") for kind in COLLATES), ("lazy", "prefetch")]
)
def test_a_script_draws_the_numbers_that_it_would_without_hpctrain(kind, how, tmp_path):
    batches = resume_in_parts(train, tmp_path, COLLATES[kind], how=how)
    plain = DataLoader(range(28), 4, collate_fn=COLLATES[kind]())
    assert batches == [batch.tolist() for _ in range(3) for batch in plain]


@pytest.mark.parametrize(
    ("how", "persistent"), [("track", False), ("track", True), ("share", False)]
)
def test_workers_draw_new_numbers_for_every_batch(how, persistent, tmp_path):
    options = {"num_workers": 2, "persistent_workers": persistent}
    batches = resume_in_parts(train, tmp_path, Eager, stops=[10], how=how, **options)
    assert len({batch[0][1] for batch in batches}) == len(batches)


def test_each_rank_of_a_shared_loader_keeps_its_own_generator(tmp_path):
    def launch(ranks, name, seen, stop_at=None):
        def fit(comm):
            make = lambda: partial(add_noise, rng=random.Random(comm.rank))  # noqa: E731
            train(comm, tmp_path / name, make, seen[comm.rank], stop_at, how="share")

        run_threads(ranks, fit)

    whole, parts = ([], []), ([], [])
    launch(2, "whole", whole)
    with pytest.raises(RankError):
        launch(2, "parts", parts, 3)
    with pytest.raises(RankError):
        launch(2, "parts", parts, 10)
    assert parts == (whole[0][:10], whole[1][:10])
    launch(3, "parts", resized := ([], [], []))
    noise = [batch[0][1] for batches in (*parts, *resized) for batch in batches]
    assert len(set(noise)) == len(noise)


@pytest.mark.parametrize("kind", COLLATES)
def test_a_seeded_batch_depends_only_on_its_key(kind):
    def collate_in_turn(keys):
        seeded = SeededCollate(COLLATES[kind]())
        return [seeded.collate([1, 2], key).tolist() for key in keys]

    _, second, third = collate_in_turn("abc")  # the first call may create the generator
    assert second != third
    assert collate_in_turn("dc")[1] == third


def test_a_function_is_called_once_for_each_batch():
    calls = []
    lazy = Lazy()
    seeded = SeededCollate(lambda items: calls.append(lazy(items)))
    for key in "abc":
        seeded.collate([1], key)
    assert len(calls) == 3


@pytest.mark.parametrize("make", [random.Random, np.random.default_rng, np.random.RandomState])
def test_seeding_leaves_the_stream_of_a_generator_to_its_other_users(make):
    rng, untouched = make(7), make(7)
    seeded = SeededCollate(partial(add_noise, rng=rng))
    for _ in range(3):
        seeded.collate([1], "the same validation batch")
        assert rng.random() == untouched.random()


class Padding:
    tokenizer = None

    def __call__(self, items):
        return torch.tensor([[item, 0.0] for item in items])


def test_a_function_without_a_generator_is_not_inspected_for_each_batch(tmp_path, monkeypatch):
    looks = []
    monkeypatch.setattr(HeldGenerators, "current", lambda _: looks.append(len(seen)) or {})
    seen = []
    run(train, tmp_path, Padding, seen)
    assert set(looks) <= {0}
    seeded = SeededCollate(Padding())
    for key in "abc":
        seeded.collate([1], key)
    assert looks.count(len(seen)) == 1


class Owner(Dataset):
    """Holds one generator for the loader, the loop or itself, and a collate function beside it."""

    def __init__(self, collate_draws):
        self.rng = torch.Generator().manual_seed(7)
        self.collate_draws = collate_draws

    def __len__(self):
        return 28

    def __getitem__(self, index):
        return index

    def collate(self, items):
        noise = torch.rand(len(items), generator=self.rng) if self.collate_draws else items
        return torch.stack([torch.tensor(items), torch.as_tensor(noise)], 1).float()


def train_with_owner(comm, out, user, collate_draws, splits, seen, stop_at=None):
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    data = Owner(collate_draws)
    order = {"shuffle": True, "generator": data.rng} if user == "sampler" else {}
    loader = DataLoader(data, 4, collate_fn=data.collate, **order)
    tracked = {"rng": data.rng} if user == "loop" else {}
    track = hpctrain.track(model, optimizer, loader=loader, out=out, comm=comm, **tracked)
    if user != "sampler":
        splits.append(torch.randperm(9, generator=data.rng).tolist())
    for epoch in track.epochs(3):
        if user == "seeding":
            data.rng.manual_seed(epoch)
        for batch in loader:
            if user == "loop":
                batch += torch.rand(1, generator=data.rng)
            optimizer.zero_grad()
            model(batch).sum().backward()
            optimizer.step()
            seen.append(batch.tolist())
            if len(seen) == stop_at:
                stop(comm)
    track.join()
    return True


@pytest.mark.parametrize("collate_draws", [False, True])
@pytest.mark.parametrize("user", ["sampler", "loop", "seeding"])
def test_a_generator_that_others_use_too_resumes(user, collate_draws, tmp_path):
    splits = []
    resume_in_parts(train_with_owner, tmp_path, user, collate_draws, splits)
    assert all(split == splits[0] for split in splits)


def test_a_generator_that_is_equal_on_all_ranks_stays_so_at_another_world_size(tmp_path):
    def launch(seen, stop_at=None):
        run_threads(len(seen), lambda comm: train(comm, tmp_path, Eager, seen[comm.rank], stop_at))

    with pytest.raises(RankError):
        launch(before := ([], []), 3)
    launch(after := ([], [], []))
    assert after[0] == after[1] == after[2]
    assert not {batch[0][1] for batch in before[0]} & {batch[0][1] for batch in after[0]}


def fit_with_lightning(comm, out, seen, stop_at=None):
    import lightning

    from hpctrain.callbacks.lightning import Track

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(2, 1)

        def training_step(self, batch):
            seen.append(batch.tolist())
            if len(seen) == stop_at:
                stop(comm)
            return self.layer(batch).sum()

        def validation_step(self, batch):
            pass

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    torch.manual_seed(0)
    collate = Lazy()
    trainer = lightning.Trainer(
        max_epochs=3, accelerator="cpu", logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False, val_check_interval=3,
        callbacks=[Track(out=out, comm=comm)],
    )  # fmt: skip
    loader = DataLoader(range(28), 4, collate_fn=collate)
    trainer.fit(Model(), loader, DataLoader(range(8), 4, collate_fn=collate))
    return True


@pytest.mark.frameworks("lightning")
def test_lightning_continues_a_generator_that_its_validation_shares(tmp_path):
    resume_in_parts(fit_with_lightning, tmp_path)


def pretrain(comm, out, seen, stop_at=None, **options):
    import transformers as hf

    from hpctrain.callbacks.transformers import track

    class Model(nn.Linear):
        def forward(self, input_ids, labels, attention_mask):
            seen.append(input_ids.tolist())
            return {"loss": super().forward(input_ids.float()).mean()}

    class Stop(hf.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == stop_at:
                stop(comm)

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefghij"]
    tokenizer = hf.BertTokenizer(vocab={word: index for index, word in enumerate(words)})
    data = [{"input_ids": list(range(5, 15))}] * 16
    args = hf.TrainingArguments(
        f"{out}-own", per_device_train_batch_size=2, gradient_accumulation_steps=2,
        save_strategy="no", use_cpu=True, report_to=[], disable_tqdm=True, **options,
    )  # fmt: skip
    collator = hf.DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.5, seed=7)
    trainer = hf.Trainer(Model(10, 1), args, collator, data, data[:4], callbacks=[Stop()])
    return trainer.train(resume_from_checkpoint=track(trainer, out=out, comm=comm))


@pytest.mark.frameworks("transformers")
@pytest.mark.parametrize(
    "options",
    [
        {"eval_strategy": "epoch"},
        {"eval_strategy": "steps", "eval_steps": 1},
        {"dataloader_num_workers": 2},
    ],
)
def test_the_trainer_masks_the_same_words_after_a_resume(options, tmp_path):
    resume_in_parts(pretrain, tmp_path, stops=(2, 4, 7), **options)
