"""`hpctrain tokenize` turns shards into token ids, and a new run refuses them as raw text."""

from __future__ import annotations

import fcntl
import gzip
import json
import os
from itertools import islice
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hpctrain.cli.check_config import check
from hpctrain.cli.tokenize_corpus import tokenize
from hpctrain.config.toml_read import parse_toml
from hpctrain.data.config import Text
from hpctrain.data.sources import corpus_shards, tokenizer
from hpctrain.data.sources.corpus_shards import CorpusTokenizer, list_shards
from hpctrain.errors import DataError, UsageError
from tests.support.data_files import load
from tests.support.text_tables import make_tokenizer

needs_transformers = pytest.mark.frameworks("transformers")
DOCUMENTS = [f'Nº {n}: "to be",\nor not' for n in range(40)]
JSONL = "".join(json.dumps({"id": n, "text": text}) + "\n" for n, text in enumerate(DOCUMENTS))
OUT = Path("ids.npy")
START, END = 1, 2


@pytest.fixture(autouse=True)
def corpus(tmp_path, monkeypatch):
    """Write the documents in four shards, which make many small batches."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")  # The command's change is undone.
    monkeypatch.setattr(corpus_shards, "_BATCH_CHARS_PER_CORE", 300)
    monkeypatch.setattr(tokenizer, "_CHUNK_BYTES", 100)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0})
    monkeypatch.setattr(os, "fsync", lambda _: None)
    Path("corpus/more").mkdir(parents=True)
    Path("corpus/2.jsonl").write_text(JSONL + '\n{"text": ""}\n{"text": null}\n')
    Path("corpus/10.json.gz").write_bytes(gzip.compress(JSONL.encode()))
    pq.write_table(pa.table({"text": [None, *DOCUMENTS]}), "corpus/11.parquet")
    Path("corpus/more/book.txt").write_text("\n".join(DOCUMENTS), "utf-8")
    Path("corpus/README.md").write_text("This is no shard.")


def expected_ids(start=()):
    texts = [*DOCUMENTS * 3, "\n".join(DOCUMENTS)]
    return [n for ids in make_tokenizer()(texts)["input_ids"] for n in (*start, *ids, END)]


def write(separator="<|end|>"):
    shards = list_shards(Path("corpus"))
    return CorpusTokenizer(shards, "text", make_tokenizer(), separator).write(OUT)


def interrupt(n_batches):
    steps = write()
    *_, (_, n_tokens) = islice(steps, n_batches + 1)
    steps.close()
    return n_tokens


@needs_transformers
@pytest.mark.parametrize(
    ("template", "start"),
    [
        (None, ()),
        ("<|start|> $A", (START,)),
        ("<|start|> $A <|end|>", (START,)),
        ("<|end|> $A", ()),
    ],
)
def test_each_document_is_whole_and_separated_and_the_printed_keys_read_it(template, start, capsys):
    saved = make_tokenizer(template)
    saved.backend_tokenizer.enable_truncation(4)
    saved.backend_tokenizer.enable_padding(length=64, pad_token="<|pad|>")
    saved.save_pretrained("words")
    tokenize([Path("corpus")], "words", OUT)
    assert np.load(OUT).tolist() == expected_ids(start)
    data = load(Text(**parse_toml(capsys.readouterr().out, "")["data"]))
    assert data.spec.n_outputs == 259
    assert data.train.tokens[:100].tolist() == expected_ids(start)[:100]


@needs_transformers
def test_a_large_vocabulary_gets_wide_ids():
    words = make_tokenizer()
    words.add_tokens([f"<{n}>" for n in range(2**16 - 258)])
    Path("a.txt").write_text(f"<{2**16 - 259}>")
    list(CorpusTokenizer([Path("a.txt")], "text", words, "<|end|>").write(OUT))
    assert np.load(OUT).tolist() == [2**16, END]


@needs_transformers
@pytest.mark.parametrize("n_batches", [1, 6, 11, 12, 13])
def test_an_interrupted_command_continues_where_it_was(n_batches):
    n_tokens = interrupt(n_batches)
    assert not OUT.exists()
    for ending in ("partial", "progress"):  # A killed process leaves parts of its writes.
        with open(f"{OUT}.{ending}", "a") as file:
            file.write("123")
    assert list(write())[0][1] == n_tokens > 0
    assert np.load(OUT).tolist() == expected_ids()
    assert list(write()) == [(4, len(expected_ids()))]


@needs_transformers
@pytest.mark.parametrize(
    "row", ['{"text": "cut', '{"content": "a"}', '{"text": 0}', '{"text": "\\ud83d"}', '["a"]']
)
def test_a_bad_row_is_named_and_its_repair_keeps_the_earlier_shards(row):
    shard = Path("corpus/10.json.gz")
    shard.write_text(JSONL.replace("to be", "wrong") + row)
    with pytest.raises(DataError, match=r'10.json.gz, row 41: .* "text"'):
        list(write())
    shard.write_text(JSONL)
    assert list(write())[0][1] > 0
    assert np.load(OUT).tolist() == expected_ids()


@needs_transformers
def test_the_work_of_other_settings_or_processes_is_kept():
    interrupt(2)
    with pytest.raises(UsageError, match="partial: is from other files or settings"):
        list(write("<|pad|>"))
    with open(f"{OUT}.progress") as journal:
        fcntl.flock(journal, fcntl.LOCK_EX)
        with pytest.raises(UsageError, match="another process"):
            list(write())
    list(write())
    Path("corpus/new.txt").write_text("a")
    with pytest.raises(UsageError, match="npy: is from other files or settings"):
        list(write())
    assert np.load(OUT).tolist() == expected_ids()


@needs_transformers
def test_a_mistyped_separator_or_column_is_refused():
    make_tokenizer().save_pretrained("words")
    with pytest.raises(UsageError, match="--separator"):
        tokenize([Path("corpus")], "words", OUT, separator="<|end>")
    with pytest.raises(DataError, match='row 1: .* "txt"'):
        tokenize([Path("corpus/*.parquet")], "words", OUT, column="txt")
    assert not OUT.exists()


def test_the_splits_of_a_folder_are_not_joined():
    for name in ("train-0.jsonl", "validation-0.jsonl"):
        Path("corpus", name).touch()
    with pytest.raises(DataError, match="several splits"):
        list_shards(Path("corpus"))
    assert list_shards(Path("corpus/*train*")) == [Path("corpus/train-0.jsonl")]


def write_config(train):
    Path("run.toml").write_text(
        f'data = {{ kind = "text", train = "{train}", context = 8 }}\n'
        'model = { kind = "gpt", n_layer = 1, n_head = 1, d_model = 8 }\n'
        "lr.base = 0.01\nbatch.batch_global = 2\ntrain.steps = 1\n"
    )
    return Path("run.toml")


@pytest.mark.parametrize("name", ["2.jsonl", "10.json", "11.parquet", "*.jsonl", "more"])
def test_check_refuses_shards_as_raw_text_and_names_the_command(name):
    with pytest.raises(DataError, match="JSON.*`hpctrain tokenize '.*corpus/"):
        check(write_config(f"corpus/{name}"))


@pytest.mark.parametrize("start", ["{{Infobox}}", "[1] A note", '"Yes," she said', "JSON:\n"])
def test_a_text_that_resembles_json_is_accepted(start):
    Path("a.txt").write_text(start + JSONL)
    check(write_config("a.txt"))
