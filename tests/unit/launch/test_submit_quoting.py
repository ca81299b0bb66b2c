"""Shell quoting in job scripts: user input arrives as one argument and is never executed."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from hpctrain.errors import UsageError
from hpctrain.launch.job_spec import BatchJob, shell_quote
from hpctrain.launch.site_profile import Site
from hpctrain.launch.submit import render_job_script
from tests.support.job_fakes import FakePrograms
from tests.support.scripted_job import JOB

pytestmark = pytest.mark.slow

NASTY = [
    "$(touch canary)", "`touch canary`", "'; touch canary; '", '"; touch canary; "', "a\nb",
    "a\n#SBATCH --nodes=99\ntouch canary", "\\", "\\\n", "$'\\x41'", "!!", "~", "*", "-rf", ":",
    "${PATH}", "a b", "\t", "\r\n", "\x1b[31m", "é", "\u2028", "\udcff", "&", "|", "<x", "%j", "#",
    "$((1+1))", "'", '"', " lead", "trail ", "=", "\x01'\\", "--", "{nodes}",
]  # fmt: skip
TEXTS = st.one_of(
    st.sampled_from(NASTY),
    st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), max_size=12),
    st.lists(st.sampled_from(NASTY), min_size=1, max_size=3).map("".join),
)
SITES = {
    "slurm": Site(scheduler="slurm", launcher="srun"),
    "mpirun": Site(scheduler="slurm", launcher="mpirun"),
    "pbs": Site(scheduler="pbs"),
}


@pytest.fixture(scope="module")
def place(tmp_path_factory) -> tuple[FakePrograms, Path]:
    folder = tmp_path_factory.mktemp("quoting")
    (folder / "work/runs/run.job").mkdir(parents=True)
    (folder / "nodes").write_text("n1\nn2\n")
    return FakePrograms(folder / "fakes"), folder


@given(text=TEXTS)
def test_a_quoted_text_is_one_line_and_one_word(text):
    word = shell_quote(text)
    assert word.isprintable()
    done = subprocess.run(
        ["bash", "-c", f"printf '%s\\0' {word} end"], capture_output=True, check=True
    )
    assert done.stdout == text.encode("utf-8", "surrogateescape") + b"\0end\0"


@settings(max_examples=30)
@given(
    setting=TEXTS, path=TEXTS, config=TEXTS, image=TEXTS, value=TEXTS,
    site=st.sampled_from(sorted(SITES)), array=st.booleans(),
)  # fmt: skip
@example("a=$(touch canary)", ":", "-x", "\n", "'", "slurm", False)
def test_arbitrary_text_reaches_the_program_unchanged_and_is_never_executed(
    place, setting, path, config, image, value, site, array
):
    fakes, folder = place
    job = BatchJob(
        **{**vars(JOB), "after_stop": "chain"}
        | {"out": path or "o", "config": config or "c", "container": image}
        | {"overrides": (f"x={setting}", setting), "environment": {"GIVEN": value}}
        | {"seeds": (4, 5) if array else (), "submit_argv": ("hpctrain", setting, path)}
    )
    script = render_job_script(job, SITES[site])
    fakes.plan("fresh:0")
    code, output = fakes.run(
        script, folder / "work", SLURM_ARRAY_JOB_ID=1, SLURM_ARRAY_TASK_ID=1, PBS_ARRAY_INDEX=1,
        PBS_JOBID="1[1].server", PBS_NODEFILE=folder / "nodes", PBS_O_WORKDIR=folder / "work",
    )  # fmt: skip
    assert code == 0, output
    seed, end = (["--set=seed=5"], "-seed-5") if array else ([], "")
    dot = "./" if job.config[:1] in ("-", ":") else ""
    dots = "./" if job.out[:1] in ("-", ":") else ""
    assert fakes.arguments()[:-1] == [
        "train", dot + job.config, f"--set=x={setting}", f"--set={setting}", *seed,
        f"--out={dots}{job.out}{end}", "--resume=auto",
    ]  # fmt: skip
    assert fakes.environment()["GIVEN"] == value
    if image:
        dot = "./" if image[:1] in ("-", ":") else ""
        argv = fakes.recorded_argv("launcher")
        assert argv[argv.index("hpctrain", argv.index("exec")) - 1] == dot + image
    assert [path.name for path in (folder / "work").rglob("*")] == ["runs", "run.job"]
    assert directives(script) == directives(render_job_script(plain(job), SITES[site]))


def plain(job: BatchJob) -> BatchJob:
    """Return the job with harmless strings instead; its directives must stay the same."""
    return replace(
        job,
        out="o",
        config="c",
        container="i" if job.container else "",
        overrides=(),
        environment={},
        submit_argv=("hpctrain",),
    )


def directives(script: str) -> list[str]:
    """Return the lines before the script's first command, which the scheduler reads."""
    head = script[: script.index("\n\n")].splitlines()
    assert all(line.startswith("#") for line in head)
    return [line for line in head if line.startswith(("#SBATCH", "#PBS"))]


@pytest.mark.parametrize("text", [text for text in NASTY if text != "é"])
@pytest.mark.parametrize("key", ["name", "queue", "account"])
def test_unsafe_directive_values_are_refused_with_the_allowed_characters(key, text):
    with pytest.raises(UsageError, match=rf"^--{key} .*letter"):
        replace(JOB, **{key: f"a{text}" if text[:1] != "-" else text})


@pytest.mark.parametrize("text", ["--x\n#SBATCH --y", "--x\r", "x", "", "--x\x00", "--x\u2028y"])
def test_a_directive_is_one_line_that_starts_with_a_dash(text):
    with pytest.raises(UsageError, match="--directive"):
        replace(JOB, directives=(text,))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"environment": {"A B": "x"}}, "--env"),
        ({"environment": {"SLURM_CPUS_PER_TASK": "4"}}, "set this one themselves"),
        ({"limit_s": 30}, "--time"),
        ({"signal_lead_s": 3600}, "--signal-lead"),
        ({"nodes": 0}, "--nodes"),
        ({"out": ""}, "empty path"),
        ({"out": "a\0b"}, "NUL"),
        ({"seeds": (1, 1)}, "--seeds"),
        ({"seeds": (1,), "overrides": ("seed=2",)}, "one of the two"),
    ],
)
def test_invalid_job_settings_are_refused(changes, message):
    with pytest.raises(UsageError, match=message):
        replace(JOB, **changes)
