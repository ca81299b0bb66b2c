"""The commands that are compared. They run in a copy of `programs/`, with a file named `size`."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path

Command = list[str]
TWO_RANKS = [str(Path(__file__).parents[3] / "tools/launch"), "2", "--"]


@dataclass(frozen=True)
class Case:
    """Two commands that do the same job, and the commands that prepare their input."""

    title: str
    size: int
    """The small input's samples; for `text` its bytes, and for a model its million parameters."""
    hpctrain: Command
    plain: Command
    preparations: tuple[Command, ...] = ()


def python(*words: str) -> Command:
    """Return a command of this environment's Python."""
    return [sys.executable, *words]


def hpctrain(*words: str) -> Command:
    """Return a command of hpctrain."""
    return python("-m", "hpctrain", *words)


def train(kind: str, data: str) -> Command:
    """Return the command that trains the model of a kind of data, with this [data] section."""
    model = f'model={{kind="models:{kind}"}}'
    return hpctrain("train", "train.toml", "--set", f"data={{{data}}}", "--set", model)


def training(kind: str, size: int, data: str) -> Case:
    """Return the case of `hpctrain train` on a kind of data."""
    plain = python("plain_training.py", kind)
    return Case(f"`train`: {kind}", size, train(kind, data), plain, (python("inputs.py", kind),))


def script(title: str, size: int, program: str) -> Case:
    """Return the case of a script that uses hpctrain if it gets that argument."""
    return Case(title, size, python(program, "hpctrain"), python(program, "plain"))


def interruption(moment: str) -> Case:
    """Return the case of a script's stop or resume."""
    commands = [python("interrupted.py", way, moment) for way in ("hpctrain", "plain")]
    return Case(f"A script's {moment}", 10, commands[0], commands[1], tuple(commands))


TABLE = 'kind="table", train="table.csv", targets="label", leave_out=["id"]'
TRAINED_TABLE = (
    python("inputs.py", "table"),
    [*train("table", TABLE), "--set", "train={steps=2}", "--out", "run"],
    python("plain_training.py", "table", "0"),
)
TRAINED_LARGE_MODEL = (
    python("inputs.py", "large"),
    [*train("large", 'kind="synthetic", features=1000'), "--set", "train={steps=1}", "--out=run"],
)
DDP = python(
    "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "loop.py", "plain"
)

CASES = {
    "table": training("table", 15_000, TABLE),
    "arrays": training("arrays", 6_000, 'kind="arrays", inputs="x.npy", targets="y.npy"'),
    "images": training("images", 300, 'kind="images", train="photos", side=32, workers=0'),
    "idx": training("idx", 4_000, 'kind="idx", root=".", folder="."'),
    "libsvm": training("libsvm", 10_000, 'kind="libsvm", train="rows.svm"'),
    "text": training("text", 50_000, 'kind="text", train="text.txt", context=32'),
    "text_table": training(
        "text_table",
        1_000,
        'kind="text_table", train="texts.csv", inputs="text", targets="label", tokenizer="bert"',
    ),
    "function": training("function", 6_000, 'kind="models:make_dataset"'),
    "track": script("`track`", 10_000, "loop.py"),
    "ddp": Case(
        "`track`, DDP",
        4_000,
        [*TWO_RANKS, *hpctrain("run", "--ddp", "--", *python("loop.py", "hpctrain"))],
        DDP,
    ),
    "attach": Case("`attach`", 4_000, [*TWO_RANKS, *python("loop.py", "attach")], DDP),
    "lightning": script("Lightning", 4_000, "with_lightning.py"),
    "trainer": script("The Trainer", 300, "with_trainer.py"),
    "evaluate": Case(
        "`evaluate`",
        30_000,
        hpctrain("evaluate", "run"),
        python("plain_use.py", "evaluate"),
        TRAINED_TABLE,
    ),
    "predict": Case(
        "`predict`",
        30_000,
        hpctrain("predict", "run", "table.csv", "--keep", "id"),
        python("plain_use.py", "predict"),
        TRAINED_TABLE,
    ),
    "export": Case(
        "`export`",
        5,
        hpctrain("export", "run", "exported.safetensors"),
        python("plain_use.py", "export"),
        TRAINED_LARGE_MODEL,
    ),
    "tokenize": Case(
        "`tokenize`",
        1_000,
        hpctrain("tokenize", "corpus.jsonl", "--tokenizer", "bpe", "--out", "runs/tokens.npy"),
        python("plain_tokenizing.py"),
        (python("inputs.py", "corpus"),),
    ),
    "stop": interruption("stop"),
    "resume": interruption("resume"),
}
