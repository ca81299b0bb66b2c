"""A script without a seed draws the same numbers in every job of its run, and others elsewhere."""

from __future__ import annotations

import json
import sys

from hpctrain.errors import EXIT_DATA, EXIT_STOPPED

SCRIPT = """
import json, os, random, signal, subprocess, sys
import numpy, torch
from torch.utils.data import DataLoader, DistributedSampler
import hpctrain

def draw(_=None):
    own = numpy.random.default_rng().random()
    return [torch.rand(()).item(), random.random(), numpy.random.rand(), own]

def train(rank, size=1):
    before = draw()
    sampling = numpy.random.default_rng()
    data = torch.rand(8, 3)
    sampler = DistributedSampler(data, size, rank)
    loader = DataLoader(data, 2, sampler=sampler)
    model = torch.nn.Linear(3, 1)
    if size > 1:
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    track = hpctrain.track(model, optimizer, loader=loader)
    with open(f"draws-{rank}.jsonl", "a") as file:
        print(json.dumps([before, sampling.random()]), file=file)
    for epoch in track.epochs(2):
        for x in loader:
            model(x).mean().backward()
            optimizer.step()
            if epoch == 0 and os.environ["STOPS"]:
                os.kill(os.getpid(), signal.SIGUSR1)

if __name__ == "__main__":
    train(0)
"""
PYTHON = sys.executable, "train.py"
RESTART = {"SLURM_JOB_ID": "4711", "SLURM_RESTART_COUNT": "1"}


def write(jobs, *, out="None", main="train(0)", head=""):
    text = SCRIPT.replace("loader=loader)", f"loader=loader, out={out})")
    text = text.replace("import hpctrain\n", f"{head}\nimport hpctrain\n")
    (jobs.folder / "train.py").write_text(text.replace("    train(0)", f"    {main}"))


def launch(jobs, *command, code=0, ranks=1, **variables):
    """Run a job to its end or its stop, and return what rank 0 has drawn before `track`."""
    if command[0] == "run":
        command = *jobs.program, *command
    stops = "1" if code == EXIT_STOPPED else ""
    job = jobs.run(ranks, *command, STOPS=stops, HOME=str(jobs.folder), **variables)
    assert job.wait() == code, job.text()
    return read(jobs)[-1][0]


def read(jobs, name="draws-0"):
    return [json.loads(row) for row in (jobs.folder / f"{name}.jsonl").read_text().splitlines()]


def differ(first, second):
    return all(one != other for one, other in zip(first, second, strict=True))


def test_each_rank_repeats_its_own_draws(jobs):
    main = "torch.distributed.init_process_group('gloo'); train(int(os.environ['RANK']), 2)"
    write(jobs, main=main)
    command = "run", "--ddp", "--out", "run", "train.py"
    launch(jobs, *command, ranks=2, code=EXIT_STOPPED)
    launch(jobs, *command, ranks=2)
    by_rank = read(jobs), read(jobs, "draws-1")
    for (first, first_batch), (second, second_batch) in by_rank:
        assert first == second
        assert first_batch != second_batch, "every job would sample the same batches"
    assert differ(by_rank[0][0][0], by_rank[1][0][0])


def test_libraries_that_the_script_imports_later_get_the_stored_states(jobs):
    write(jobs)
    first = launch(jobs, "run", "--out", "run", "train.py")
    text = SCRIPT.replace("    train(0)", "    open('draws-0.jsonl', 'w').write(str([draw()]))")
    (jobs.folder / "train.py").write_text(text)
    cold = "env", "-u", "WARM_START", *jobs.program
    assert launch(jobs, *cold, "run", "--out", "run", "train.py") == first


def test_plain_python_repeats_the_draws_until_the_run_is_complete(jobs):
    write(jobs)
    first = launch(jobs, *PYTHON, code=EXIT_STOPPED)
    assert launch(jobs, *PYTHON) == first
    assert differ(launch(jobs, *PYTHON), first)


def test_a_folder_that_the_script_names_is_found_but_an_edit_begins_afresh(jobs):
    write(jobs, out="'results/a'")
    first = launch(jobs, *PYTHON)
    assert launch(jobs, *PYTHON) == first
    write(jobs, out="'results/a'", head="# edited")
    assert differ(launch(jobs, *PYTHON, HPCTRAIN_NEW_AFTER_EDIT="1"), first)


def test_a_computed_folder_is_found_at_a_restart_and_otherwise_refused(jobs):
    write(jobs, out="os.environ['MEMBER']")
    first = launch(jobs, *PYTHON, code=EXIT_STOPPED, MEMBER="one")
    second = launch(jobs, *PYTHON, code=EXIT_STOPPED, MEMBER="two", SLURM_JOB_ID="4711")
    assert differ(first, second)
    assert launch(jobs, *PYTHON, MEMBER="two", **RESTART) == second
    launch(jobs, *PYTHON, code=EXIT_DATA, MEMBER="one")
    assert launch(jobs, "run", "--out", "one", "train.py", MEMBER="one") == first


def test_seeding_before_the_import_wins(jobs):
    write(jobs, head="torch.manual_seed(3); random.seed(3); numpy.random.seed(3)")
    first = launch(jobs, "run", "train.py", code=EXIT_STOPPED)
    assert first[1:3] == [0.23796462709189137, 0.5507979025745755]
    assert launch(jobs, *PYTHON)[:3] == first[:3]


def test_workers_subprocesses_and_other_programs_have_their_own_numbers(jobs):
    main = """if sys.argv[1:]:
        print(json.dumps(draw()), file=open("children.jsonl", "a"), flush=True)
        sys.exit()
    subprocess.run([sys.executable, "train.py", "child"], check=True)
    workers = DataLoader([0, 1], num_workers=2, collate_fn=draw, multiprocessing_context="fork")
    assert len({numbers[3] for numbers in workers}) == 2
    train(0)"""
    write(jobs, main=main)
    (jobs.folder / "other.py").write_text((jobs.folder / "train.py").read_text())
    first = launch(jobs, "run", "--out", "run", "train.py", code=EXIT_STOPPED)
    assert launch(jobs, "run", "--out", "run", "train.py") == first
    launch(jobs, "run", "--out", "run", "other.py", "child")
    numbers = [*first, *(number for row in read(jobs, "children") for number in row)]
    assert len(set(numbers)) == 16
