"""A resumed script shuffles as it did, and its ranks' generators stay equal or apart."""

import contextlib
import itertools
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.custom_loop.resume.random_replay import RandomReplay
from hpctrain.state import State
from hpctrain.transport.threads import run_threads
from tests.support.random_sources import SOURCES, RandomSource
from tests.support.resuming import mlp

N = 4


def steps_in(outer):
    def loop(track, source, loader):
        for _ in getattr(track, outer, range)(3):
            order = source.permutation(100)
            for step in track.steps(N):
                yield order[step]

    return loop


def passes_in(outer):
    def loop(track, source, loader):
        for _ in getattr(track, outer, range)(3):
            order = source.permutation(100)
            for index in loader:
                yield order[index]

    loop.tracks_loader = True
    return loop


LOOPS = {f"steps in {outer}": steps_in(outer) for outer in ("epochs", "steps", "range")}
LOOPS |= {f"passes in {outer}": passes_in(outer) for outer in ("epochs", "range")}
NESTED = LOOPS["steps in epochs"]


def launch(out, ranks, stop_after=None, *, loop=NESTED, name="torch", by_rank=False, attach=False):
    """Return the sample and the noise of each rank's steps."""

    def script(comm):
        model = mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        source = RandomSource(name, seed=comm.rank if by_rank else 0)
        loader = DataLoader(range(N))
        given = source.tracked | ({"loader": loader} if hasattr(loop, "tracks_loader") else {})
        if attach:
            hpctrain.attach(model, optimizer, comm=comm)
        drawn = []
        track = hpctrain.track(model, optimizer, out=out, comm=comm, **given)
        with contextlib.suppress(SystemExit), track:
            for sample in loop(track, source, loader):
                drawn.append((sample, source.uniform()))
                model(torch.ones(1, 4)).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                if len(drawn) == stop_after:
                    track._context.resume_manager._run_manager.stop._stop_file_seen = True
        return drawn

    return run_threads(ranks, script)


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS)
def test_an_epoch_keeps_its_order_over_several_resumes(loop, tmp_path):
    (expected,) = launch(tmp_path / "whole", 1, loop=loop)
    jobs = [launch(tmp_path / "parts", 1, stop, loop=loop)[0] for stop in (2, 3, 1, None)]
    assert all(jobs)
    assert [step for job in jobs for step in job] == expected


@pytest.mark.ci_cases("torch", "numpy", "python_generator", "in_a_dictionary")
@pytest.mark.slow
@pytest.mark.parametrize("name", SOURCES)
def test_a_shared_seed_continues_its_stream_on_any_world_size(name, tmp_path):
    (expected,) = launch(tmp_path / "whole", 1, name=name)
    for ranks, stop_after in ((1, 2), (3, 3), (2, None)):
        drawn = launch(tmp_path / "parts", ranks, stop_after, name=name)
        n_steps = len(drawn[0])
        assert n_steps
        assert drawn == [expected[:n_steps]] * ranks
        del expected[:n_steps]


@pytest.mark.ci_cases("python", "torch_generator", "numpy_generator")
@pytest.mark.slow
@pytest.mark.parametrize("name", SOURCES)
def test_seeds_by_rank_never_repeat_a_number_on_any_world_size(name, tmp_path):
    noise = []
    for ranks, stop_after in ((1, 2), (2, 3), (3, None)):
        for drawn in launch(tmp_path, ranks, stop_after, name=name, by_rank=True):
            assert drawn
            noise += [number for _, number in drawn]
    assert len(set(noise)) == len(noise)


@pytest.mark.slow
def test_growing_from_one_rank_keeps_a_common_order_and_gives_each_rank_its_own_noise(tmp_path):
    (expected,) = launch(tmp_path / "whole", 1, attach=True)
    launch(tmp_path / "parts", 1, 5, attach=True)
    first, second = launch(tmp_path / "parts", 2, attach=True)
    assert first[0][0] == expected[5][0]
    for (sample, noise), (other_sample, other_noise) in zip(first, second, strict=True):
        assert sample == other_sample
        assert noise != other_noise


def test_seeding_by_rank_after_track_applies_when_a_run_grows_from_one_rank(tmp_path):
    def loop(track, source, loader):
        torch.manual_seed(track.rank)
        yield from NESTED(track, source, loader)

    launch(tmp_path, 1, 5, loop=loop)
    first, second = launch(tmp_path, 2, loop=loop)
    assert first
    assert set(first).isdisjoint(second)


@pytest.mark.slow
@pytest.mark.parametrize("by_rank", [False, True])
def test_the_scripts_seeding_applies_if_a_checkpoint_has_no_replay_state(
    by_rank, tmp_path, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(RandomReplay, "state", lambda self: State())
        launch(tmp_path, 3, 5, by_rank=by_rank)
    first, second = launch(tmp_path, 2, by_rank=by_rank)
    assert first
    assert (first != second) == by_rank


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_an_untracked_loader_does_not_repeat_the_samples_of_the_first_job(workers, tmp_path):
    def loop(track, source, loader):
        batches = iter(DataLoader(range(10_000), shuffle=True, num_workers=workers))
        next(batches)  # which draws the order before the loop
        for _ in track.steps(N):
            yield int(next(batches))

    (first,) = launch(tmp_path, 1, 2, loop=loop)
    (second,) = launch(tmp_path, 1, loop=loop)
    assert len({sample for sample, _ in first + second}) == N


class GeneratorLoader(DataLoader):
    def _get_iterator(self):
        return (batch for batch in super()._get_iterator())


@pytest.mark.slow
@pytest.mark.parametrize("kind", [DataLoader, GeneratorLoader])
def test_a_loader_that_a_thread_prefetches_gets_new_samples_too(kind, tmp_path):
    def loop(track, source, loader):
        batches = iter(kind(range(10_000), shuffle=True))
        with ThreadPoolExecutor(1) as pool:
            pool.submit(next, batches).result()
        for _ in track.steps(N):
            yield int(next(batches))

    (first,) = launch(tmp_path, 1, 2, loop=loop)
    (second,) = launch(tmp_path, 1, loop=loop)
    assert len({sample for sample, _ in first + second}) == N


class LoaderWithOwnIter(DataLoader):
    def __iter__(self):
        return self._get_iterator()


class CustomSampler:
    def __iter__(self):
        yield from torch.randperm(10_000).tolist()


@pytest.mark.slow
@pytest.mark.parametrize(
    "loaders",
    [
        [LoaderWithOwnIter(range(10_000), shuffle=True)],
        [DataLoader(range(9), shuffle=True), DataLoader(range(10_000), sampler=CustomSampler())],
    ],
    ids=["a subclass", "a second loader with a custom sampler"],
)
def test_other_loaders_that_are_read_ahead_get_new_samples_too(loaders, tmp_path):
    def loop(track, source, loader):
        *_, batches = map(iter, loaders)
        next(batches)
        for _ in track.steps(N):
            yield int(next(batches))

    (first,) = launch(tmp_path, 1, 2, loop=loop)
    (second,) = launch(tmp_path, 1, loop=loop)
    assert len({sample for sample, _ in first + second}) == N


def augment(samples):
    """Draw more random numbers for some samples than for others."""
    return torch.rand(sum(samples)).sum() + sum(random.random() for _ in range(sum(samples)))


def shuffles_after_reading(n_batches, ranks=(0, 1, 2), **options):
    def loop(track, source, loader):
        untracked = DataLoader(range(40), 8, shuffle=True, collate_fn=augment, **options)
        for _ in track.epochs(3):
            if track.rank in ranks:
                list(itertools.islice(untracked, n_batches))
            order = source.permutation(100)
            for step in track.steps(N):
                yield order[step]

    return loop


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "name", "ranks"),
    [
        (shuffles_after_reading(1), "torch", 1),
        (shuffles_after_reading(3), "python", 1),
        (shuffles_after_reading(None, num_workers=1, persistent_workers=True), "torch", 1),
        (shuffles_after_reading(3, ranks=[0]), "torch", 2),
        (shuffles_after_reading(3, ranks=[1]), "torch", 2),
    ],
    ids=["peek", "some batches", "persistent workers", "only rank 0", "only rank 1"],
)
def test_reading_an_untracked_loader_does_not_change_a_shuffle(loop, name, ranks, tmp_path):
    expected = launch(tmp_path / "whole", ranks, loop=loop, name=name)
    jobs = [launch(tmp_path / "parts", ranks, stop, loop=loop, name=name) for stop in (5, 1, None)]
    for rank in range(ranks):
        assert [step for job in jobs for step in job[rank]] == expected[rank]


@pytest.mark.slow
def test_a_shuffle_after_an_untracked_loader_stays_on_another_world_size(tmp_path):
    loop = shuffles_after_reading(3)
    (expected,) = launch(tmp_path / "whole", 1, loop=loop)
    (first,) = launch(tmp_path / "parts", 1, 5, loop=loop)
    assert launch(tmp_path / "parts", 2, loop=loop) == [expected[len(first) :]] * 2
