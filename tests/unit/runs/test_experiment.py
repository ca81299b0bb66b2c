"""A launch continues only a run of its own experiment, and a restart always finds its run."""

from __future__ import annotations

import json
import os
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path

import pytest

from hpctrain.config.launch_description import describe_configured_launch
from hpctrain.config.loader import load_config
from hpctrain.errors import UsageError
from hpctrain.redaction import MASK
from hpctrain.runs.experiment import matching
from hpctrain.runs.experiment.arguments import find_own_arguments
from hpctrain.runs.experiment.job_identity import identify_job
from hpctrain.runs.experiment.launch_record import Launch, describe_launch, read_launch
from hpctrain.runs.experiment.stamped_folder import find_run_of_earlier_attempt
from hpctrain.runs.run_folder import RunFolder

DIGITS = Path(__file__).resolve().parents[3] / "configs" / "digits.toml"
RUN = Path("runs/a")
TOKENS = ["hf_" + letter * 20 + "123456" for letter in "AB"]


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(matching, "_continued_runs", set())
    monkeypatch.setattr(sys, "orig_argv", ["python", *sys.argv])


def launch(arguments: str, **variables: str) -> Launch:
    job = identify_job(variables)
    return describe_launch(arguments.split()).model_copy(update={"job": job})


def slurm(number: int, restarts: int = 0, **variables: str) -> dict[str, str]:
    return {"SLURM_JOB_ID": str(number), "SLURM_RESTART_COUNT": str(restarts), **variables}


def task(array: int, index: int) -> dict[str, str]:
    return slurm(array + index, SLURM_ARRAY_JOB_ID=str(array), SLURM_ARRAY_TASK_ID=str(index))


def attempt(job: str, number: int) -> dict[str, str]:
    return {"PBS_JOBID": job, "HPCTRAIN_REPORTS": f"/runs/a.job/job-001.{job}.attempt-{number}"}


def pbs(number: int, **variables: str) -> dict[str, str]:
    return {"PBS_JOBID": f"{number}.s", **variables}


def store(earlier: Launch | dict, path: Path = RUN, state: str = "stopped") -> Path:
    folder = RunFolder(path)
    entries = earlier if isinstance(earlier, dict) else {"launch": earlier.model_dump()}
    folder.write_startup_files(None, entries)
    folder.write_final_status(state, 5, 0, 0.0, 0)
    status = path / "status.json"
    status.write_text(json.dumps(json.loads(status.read_text()) | {"pid": os.getpid() + 1}))
    return path


def continues(later: Launch, path: Path = RUN) -> bool:
    try:
        matching.check_same_experiment(
            later, read_launch(path), path, matching.find_requested_run()
        )
    except UsageError:
        return False
    return True


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        ("--fold 0", "--fold 1", False),
        ("--fold 0", "", False),
        ("0 1", "1 0", False),
        ("--shift -1", "--shift -2", False),
        ("--rank 4", "--rank 8", False),
        ("--train a=1 --test b=2", "--train b=2 --test a=1", False),
        ("--local-rank=0 a.csv", "--local-rank=0 b.csv", False),
        ("--resume a.pt", "--resume b.pt", False),
        ("--data /data", "--data .", False),
        ("--pad-token <a>", "--pad-token <b>", False),
        ("--token kmer", "--token codon", False),
        ("--token made-up", "--token codon", False),
        ("--fold 0 --lr 0.1", "--lr=0.1 --fold=0", True),
        ("fold=0 +lr=0.1", "+lr=0.1 fold=0", True),
        ("a.csv", "--local-rank=0 a.csv", True),
        ("--local_rank 0 --master-addr n1", "--master-addr n2", True),
        ("--walltime 4h", "--walltime 3h --resume", True),
        (f"--token {TOKENS[0]}", f"--token={TOKENS[1]}", True),
        ("", f"--token {TOKENS[1]}", True),
        ("--data ./data/", "--data data", True),
        ("--out /scratch/a", "--out runs/a", True),
        ("--output-dir /scratch", "--output-dir runs", True),
    ],
)
def test_only_the_arguments_that_define_an_experiment_count(before, after, is_same):
    store(launch(before))
    assert continues(launch(after)) == is_same


@pytest.mark.parametrize(
    ("before", "old_job", "after", "new_job", "is_same"),
    [
        ("--fold 0", slurm(700), "--fold 1", slurm(700), False),
        ("--fold 0", slurm(700, 1), "--fold 1", slurm(700, 1), False),
        ("--fold 0 700", slurm(700), "--fold 1 701", slurm(701), False),
        ("--fold 1", slurm(1), "--fold 2", slurm(2), False),
        ("--data /tmp/fold1", slurm(1), "--data /tmp/fold2", slurm(2), False),
        ("--seed 700", slurm(700), "--seed 701", slurm(701), False),
        ("", task(700, 0), "", task(700, 1), False),
        ("--fold 0", attempt("7.s", 1), "--fold 1", attempt("9.s", 1), False),
        ("--fold 3", task(700, 3), "--fold 3", task(800, 0), True),
        ("700", slurm(700), "701", slurm(701), True),
        ("--job 1.s", {"PBS_JOBID": "1.s"}, "--job 2.s", {"PBS_JOBID": "2.s"}, True),
        ("/local/700/fold700", slurm(700), "/local/701/fold700", slurm(701), True),
        ("/a/data", slurm(700, TMPDIR="/a"), "/b/data", slurm(701, TMPDIR="/b"), True),
        ("/tmp/tmp.Ab3dEf6hIj/x", slurm(700), "/tmp/tmp.Zy9xWv8uTs/x", slurm(701), True),
        ("--try 0", slurm(700), "--try 1", slurm(700, 1), True),
        ("--try 0", slurm(700), "--try 1", slurm(701, HPCTRAIN_SUCCEEDS="700"), True),
        ("--try 0", attempt("7.s", 1), "--try 1", attempt("7.s", 2), True),
        ("--try 0", attempt("7.s", 1), "--try 2", attempt("9.s", 3), True),
        ("--tag 20250131", pbs(7), "--tag 20250201", pbs(8, attempt="2"), True),
        ("/x/a", pbs(8, attempt="9"), "/x/b", pbs(9, attempt="10"), True),
        ("--fold 0", pbs(8, attempt="2"), "--fold 1", pbs(9), False),
        ("--fold 0", pbs(8, attempt="2"), "--fold 1", pbs(9, attempt="2"), False),
        ("--fold 0", pbs(8), "--fold 1", pbs(9, attempt="first"), False),
    ],
)
def test_a_job_continues_its_own_run_and_no_other(before, old_job, after, new_job, is_same):
    store(launch(before, **old_job))
    assert continues(launch(after, **new_job)) == is_same


def test_a_job_that_pbs_runs_again_is_a_restart(tmp_path):
    nodes = tmp_path / "7.s"
    nodes.touch()
    job = {"PBS_JOBID": "7.s", "PBS_NODEFILE": str(nodes)}
    store(launch("--try 0", **job))
    assert not continues(launch("--try 1", **job))
    os.utime(nodes, (0, 0))
    assert continues(launch("--try 1", **job))


def test_a_restart_passes_off_no_finished_run_of_an_earlier_launch():
    store(launch("--fold 0 --cache /x/a", **slurm(700)), state="complete")
    assert continues(launch("--fold 0 --cache /x/b", **slurm(700, 1)))
    assert not continues(launch("--fold 1 --cache /x/b", **slurm(700, 1)))


def test_each_launch_of_a_requeued_loop_finds_its_own_run(capsys):
    done = store(launch("--fold 0 --time 10", **slurm(700)), Path("runs/x-001"), "complete")
    stopped = store(launch("--fold 1 --time 11", **slurm(700)), Path("runs/x-002"))

    def choose(arguments):
        later = launch(arguments, **slurm(700, 1))
        return matching.choose_own_run(later, [stopped, done], [stopped])

    assert choose("--fold 1 --time 21") == stopped
    assert not capsys.readouterr().err
    assert choose("--fold 0 --time 20") is None
    assert "HPCTRAIN_CONTINUE=runs/x-002" in capsys.readouterr().err


@pytest.mark.parametrize(
    "form", ["--fold {} --day {}", "{} {}", "--tag fold{}-{}", "--tag={}_run{}-1200"]
)
@pytest.mark.parametrize("job", [slurm(700, 1), pbs(701, attempt="2")])
def test_a_restart_tells_a_new_date_from_another_fold(form, job):
    first = slurm(700) if "SLURM_JOB_ID" in job else pbs(700)
    # The second fold began after midnight, so it has the date of the restart.
    done = store(launch(form.format(0, "20250131"), **first), Path("runs/x-001"), "complete")
    stopped = store(launch(form.format(1, "20250201"), **first), Path("runs/x-002"))
    for fold, expected in ((0, None), (1, stopped)):
        later = launch(form.format(fold, "20250201"), **job)
        assert matching.choose_own_run(later, [stopped, done], [stopped]) == expected


@pytest.mark.parametrize(
    ("environment", "is_refused"),
    [
        ({"command": ["train.py", "--fold", "0"]}, True),
        ({"command": ["/bin/hpctrain", "run", "--out=a", "--", "python", "t.py", "0"]}, True),
        ({"command": ["t.py", "--fold=1"], "completed_by": {"command": ["t.py"], "step": 5}}, True),
        ({"command": ["train.py", "--fold", "1"]}, False),
        ({"command": ["/bin/hpctrain", "train", "my.toml"]}, False),
        ({"command": ["hpctrain"]}, False),
        ({"command": 3}, False),
        ({"launch": {"arguments": 3}}, False),
        ({}, False),
    ],
)
def test_a_run_without_the_entry_is_judged_by_its_command(environment, is_refused):
    store(environment)
    assert continues(launch("--fold 1")) != is_refused


def test_a_word_that_an_earlier_record_has_masked_still_continues():
    store({"launch": {"arguments": ["--token", MASK, "--fold", "0"]}})
    assert continues(launch("--token kmer --fold 0"))
    assert not continues(launch("--token kmer --fold 1"))


def test_the_option_continues_the_named_run_and_the_scripts_later_ones(monkeypatch):
    first, second = (store(launch("--epochs 1"), Path("runs", name)) for name in "ab")
    monkeypatch.setenv("HPCTRAIN_CONTINUE", str(first))
    assert not continues(launch("--epochs 2"), second)
    assert continues(launch("--epochs 2"), first)
    assert continues(launch("--epochs 2"), second)
    monkeypatch.setenv("HPCTRAIN_CONTINUE", "1")
    with pytest.raises(UsageError, match="no such folder"):
        matching.find_requested_run()


def test_a_configuration_continues_its_run_when_edited_but_not_that_of_another_file():
    def configure(name, text, *overrides):
        Path(name).write_text(f'base = "{DIGITS}"\nname = "x"\n{text}')
        return describe_configured_launch(load_config(name, overrides), None)

    store(configure("a.toml", "seed = 1"))
    assert continues(configure("a.toml", "seed = 2"))
    assert continues(configure("a.toml", "seed = 1", "lr.base=0.3"))
    assert continues(configure("longer.toml", "seed = 1\n[train]\nepochs = 99"))
    assert continues(configure("faster.toml", "seed = 1\n[lr]\nbase = 0.3"))
    assert continues(configure("copied.toml", "seed = 1\n[data]\nroot = '/scratch/data'"))
    assert not continues(configure("b.toml", "seed = 2"))
    assert not continues(configure("c.toml", "seed = 1\n[data]\nkind = 'synthetic'"))

    done = store(configure("a.toml", "", "seed=1"), Path("runs/x-001"), "complete")
    stopped = store(configure("a.toml", "", "seed=2"), Path("runs/x-002"))
    for seed, expected in ((1, None), (2, stopped)):
        later = configure("a.toml", "", f"seed={seed}")
        assert matching.choose_own_run(later, [stopped, done], [stopped]) == expected


@pytest.mark.parametrize(
    ("name", "overrides", "checksum"),
    [
        ("digits", [], "fcfb2f243be1471f"),
        ("digits", ["exchange.kind=topk"], "f6c7b1a7047337d9"),
        ("instruction-tuning", [], "ee3e330a6cb40166"),
    ],
)
def test_a_configuration_has_the_checksum_that_0_12_0_stored(name, overrides, checksum):
    """Otherwise a copy of the file would begin a new run. New keys go into `_LATER_DEFAULTS`."""
    loaded = load_config(DIGITS.with_stem(name), overrides)
    assert describe_configured_launch(loaded, None).settings == checksum


def test_a_restart_finds_the_run_whose_folder_has_an_earlier_time(monkeypatch):
    monkeypatch.setattr("hpctrain.runs.lock.select_run_folder.has_checkpoint", lambda _: True)
    earlier = store(launch("", **slurm(700)), Path("out/2025-01-31/23-59-00/fold1"))
    folder = Path("out/2025-02-01/04-00-00/fold1")
    assert find_run_of_earlier_attempt(folder, launch("", **slurm(700, 1))) == earlier
    assert not find_run_of_earlier_attempt(folder, launch("", **slurm(701, 1)))
    assert not find_run_of_earlier_attempt(folder.with_name("fold0"), launch("", **slurm(700, 1)))


def test_arguments_count_even_if_the_script_removes_them(monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "train.py", raising=False)
    monkeypatch.setattr(sys, "argv", ["train.py"])
    monkeypatch.setattr(sys, "orig_argv", ["python", "-u", "train.py", "--fold", "1"])
    assert find_own_arguments() == ["--fold", "1"]
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", ModuleSpec("cProfile", None))
    sys.orig_argv[1:2] = ["-m", "cProfile", "-o", "times"]
    assert find_own_arguments() == ["--fold", "1"]
    monkeypatch.delattr(sys.modules["__main__"], "__file__")
    assert find_own_arguments() is None
