"""What `submit --checkpoints` refuses, and what it says before the job is queued."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest

from hpctrain.errors import UsageError
from hpctrain.launch.job_request import build_job_from_request
from hpctrain.launch.own_checkpoints.options import parse_own_checkpoints
from hpctrain.launch.submit_options import make_submit_request
from tests.support.saving_program import SavingProgram

pytestmark = pytest.mark.slow

RESUME = "--resume {checkpoint}"


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build(command="train.py", **options):
    options = {"scheduler": "pbs", "checkpoints": "out/*", **options}
    request = make_submit_request(options, program=tuple(shlex.split(command)))
    return build_job_from_request(request)[1]


def test_submit_explains_when_the_job_will_end(capsys):
    assert not build().warnings
    said = capsys.readouterr().err
    assert "200 attempts in total" in said
    assert "exit code 0 without the stop signal means that the training is complete" in said


def test_submit_says_which_checkpoint_is_resumed_or_that_none_is_left(capsys):
    program = SavingProgram()
    program.start()
    program.write("out/6.pt")
    program.end(75)
    assert not build().warnings
    assert "will resume from out/6.pt" in capsys.readouterr().err
    assert "runs/b did not write it" in build(name="b").warnings[0]
    program.folder.own_checkpoint = "out/6.pt"
    program.folder.write_final_status("stopped", 6, 0, 0.0, 75)
    assert "another run, runs/train" in build(name="b").warnings[0]
    shutil.rmtree("out")
    assert "starts over" in build().warnings[0]


def test_submit_warns_of_checkpoints_written_between_two_jobs():
    program = SavingProgram()
    program.start()
    program.write("out/6.pt")
    program.end(75)
    program.wait()
    program.write("out/9.pt")
    assert "out/9.pt has a higher number" in build().warnings[0]
    Path("out/6.pt").unlink()
    assert "starts over" not in str(build().warnings)
    assert program.start(is_restart=False) == "out/9.pt"


@pytest.mark.parametrize("text", ["{ckpt}", "{}", "${checkpoint}", "{{checkpoint}}", "{checkpoint"])
def test_a_misspelled_placeholder_is_refused(text):
    with pytest.raises(UsageError, match="the only placeholder is"):
        build(resume_args=f"--resume {text}")


@pytest.mark.parametrize("options", [{"command": f"a.py {RESUME}"}, {"env": ["A={checkpoint}"]}])
def test_a_misplaced_placeholder_is_refused(options):
    with pytest.raises(UsageError, match="only in --resume-args"):
        build(**options)


@pytest.mark.parametrize(
    "command", ["bash -c 'python a.py'", "env sh -o errexit -lc 'python a.py \"$@\"'"]
)
def test_a_shell_that_drops_the_arguments_is_refused_with_a_command_that_works(command):
    with pytest.raises(UsageError, match="would drop --resume-args") as caught:
        build(command, resume_args=RESUME)
    build(str(caught.value).partition(": -- ")[2], resume_args=RESUME)


@pytest.mark.parametrize(
    ("command", "resume_args"),
    [
        ("bash -c 'python a.py'", ""),
        ("bash a.sh -c config", RESUME),
        ("a.py --format checkpoint-{epoch}.pt", "--resume latest"),
        ("a.py", "path=${checkpoint.dir}/last.pt"),
    ],
)
def test_a_program_that_finds_its_checkpoint_is_accepted(command, resume_args):
    build(command, resume_args=resume_args)


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("+a.path='{checkpoint}'", "+a.path='{checkpoint}'"),
        (r"path=\"{checkpoint}\"", 'path="{checkpoint}"'),
        ("--path='{checkpoint}'", "--path={checkpoint}"),
    ],
)
def test_the_quotes_of_an_override_survive_submit_and_run(text, word):
    submitted = parse_own_checkpoints("*", text, "").resume_args
    assert parse_own_checkpoints("*", shlex.join(submitted), "").resume_args == (word,)


def test_the_folder_of_the_checkpoint_pattern_is_bound_into_the_container(tmp_path, monkeypatch):
    SavingProgram().write("scratch/1.pt")
    Path("project").mkdir()
    monkeypatch.chdir("project")
    monkeypatch.setattr("hpctrain.launch.container_binds.DEFAULT_BINDS", [])
    monkeypatch.setattr("hpctrain.launch.container_binds.pwd.getpwuid", {}.__getitem__)
    job = build(container="a.sif", checkpoints=f"{tmp_path}/scratch/*.pt")
    assert str(tmp_path / "scratch") in job.binds


@pytest.mark.parametrize("options", [("", "--resume", ""), ("*", "'", ""), ("*", "", "KILL")])
def test_wrong_options_are_refused(options):
    with pytest.raises(UsageError, match="--resume-args|--stop-signal"):
        parse_own_checkpoints(*options)


@pytest.mark.parametrize(
    ("command", "resume_args"),
    [
        ("a.py --format {checkpoint}-{epoch}.pt", ""),
        ("a.py --format {ckpt}", RESUME),
        ("a.py", "--resume {output_dir}/last.pt"),
        ("a.py", "--resume latest --overrides {}"),
        ("a.py", "path=${ckpt}"),
    ],
)
def test_braces_that_are_not_the_placeholder_get_a_warning(command, resume_args, capsys):
    build(command, resume_args=resume_args)
    assert "fills in the braces itself" in capsys.readouterr().err


@pytest.mark.parametrize(
    "command",
    [
        "bash -c 'python a.py ${1:+--load $1}'",
        "bash -c 'cd a && source train.sh' bash",
        "bash -c -- 'python a.py $@' bash",
        "bash -c 'for a; do P=$a; done; python a.py $P' bash",
        "python a.py --shell bash -c a.yaml",
    ],
)
def test_a_command_may_read_the_resume_arguments_in_other_ways(command):
    assert shlex.join(build(command, resume_args=RESUME).user_argv) == command


@pytest.mark.parametrize("text", ["'source activate && python a.py' bash", "'python a.py $1 $2'"])
def test_a_shell_that_only_seems_to_pass_the_arguments_on_is_refused(text):
    with pytest.raises(UsageError, match="would drop --resume-args"):
        build(f"bash -c {text}", resume_args=RESUME)
