"""The data kind "text_table": its cells, its tokens and its messages."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from hpctrain.data.config import NamedColumns, TextTable
from hpctrain.data.sources.tabular import parse_table_for_loading
from hpctrain.data.text_table.chat import PLAIN_TEMPLATE
from hpctrain.data.text_table.encoder import TextEncoder
from hpctrain.data.text_table.rows import iter_frames
from hpctrain.data.text_table.source import RunFiles, load_text_table
from hpctrain.data.text_table.targets import split_table
from hpctrain.data.text_table.text_format import TextFormat
from hpctrain.errors import ConfigError, DataError
from hpctrain.transport.threads import RankError, run_threads
from tests.support.text_tables import (
    CHATML,
    make_config,
    make_tokenizer,
    save_models_and_table,
    write_jsonl,
)

pandas = pytest.importorskip("pandas")
needs_transformers = pytest.mark.frameworks("transformers")

TEXTS = ["NA", "null", "007", 'a ""b; c"", d|e', "one\n\ntwo; three\n# four", " é ", "1.50", "None"]
TURNS = [("system", "Be brief."), ("user", "Hi"), ("assistant", "Hi"), ("user", "Assistant: 2?")]
CHAT = [{"role": role, "content": text} for role, text in [*TURNS, ("assistant", "Twö")]]


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return save_models_and_table(tmp_path_factory.mktemp("models"))


def split(content, test="", model_classes=(), **keys):
    files = {"train": Path("train"), "test": Path("test")} if test else {"train": Path("train")}
    for file, text in zip(files.values(), (content, test), strict=False):
        file.write_text(text)
    columns = {} if "messages" in keys else {"inputs": "t", "targets": "y"}
    config = TextTable(**{key: str(file) for key, file in files.items()}, **columns, **keys)
    return split_table(config, files, model_classes)


def load(models, name, node_of=(0,), **keys):
    """Load a table on ranks with these nodes, and return the last rank's data."""
    config = make_config(name, args={"pretrained_model_name_or_path": str(models / name)}, **keys)
    source = TextTable(**config["data"])
    try:
        return run_threads(
            len(node_of),
            lambda comm: load_text_table(source, *config["model"].values(), comm, RunFiles()),
            node_of=node_of,
        )[-1]
    except RankError as error:
        raise error.__cause__ from None


@pytest.mark.parametrize(
    "write",
    [
        lambda frame, path: frame.to_csv(path, index=False),
        lambda frame, path: frame[["text"]].to_csv(path, index=False),
        lambda frame, path: frame.to_csv(path, sep=";", encoding="utf-16"),
        lambda frame, path: frame.to_json(path, orient="records", lines=True, compression="gzip"),
        lambda frame, path: frame.to_json(path, orient="records", indent=2),
        lambda frame, path: frame.to_parquet(path),
    ],
)
def test_texts_stay_as_they_are_written(write):
    write(pandas.DataFrame({"text": TEXTS * 4, "label": 1}), "table")
    [frame] = iter_frames(Path("table"), {}, ["text"])
    assert frame["text"].tolist() == TEXTS * 4


def test_an_ordinary_table_can_be_jsonl():
    write_jsonl("t.jsonl", [{"x": n, "kind": "ab"[n % 2], "y": n / 2} for n in range(20)])
    found = parse_table_for_loading(NamedColumns(train="t.jsonl", targets="y")).metadata
    assert (found["task"], found["found"]["words"]) == ("regression", {"kind": ["a", "b"]})


ROWS = "t,y\n" + "a,no\nb,yes\n" * 5


@pytest.mark.parametrize(
    ("content", "keys", "message"),
    [
        (ROWS + " ,no\n", {}, "train, row 11: t is empty"),
        (ROWS + "c,\n", {}, "row 11: y is empty"),
        (ROWS + "c,maybe\n", {"classes": ["no", "yes"]}, 'row 11: y holds "maybe"'),
        (ROWS, {"test": "t,y\na,no\nb,Yes\n"}, 'test, row 2: y holds "Yes"'),
        ("t,y\n" + "a,0\nb,1\n" * 5, {"test": "t,y\na,-1\n"}, 'test, row 1: y holds "-1"'),
        ("t,y\na,0.5\nb,NA\n", {}, 'row 2: y holds "NA", which is no usable number'),
        ('{"t": "a", "y": 1}\n\n{"y": 2}\n', {}, "row 3: t is empty"),
        ('{"t": "a", "y": 1}\n{"t": "a\n', {}, "line 2: is not valid JSON"),
        ('{"t": "\\ud83d", "y": 1}\n', {}, "row 1: t holds half a character"),
        ('{"t": "a", "y": [1, 2]}\n', {}, "row 1: y holds"),
        ('{"m": [{"by": "human"}]}\n', {"messages": "m"}, "row 1: m has no role in message 1"),
        ('{"m": [{"role": "assistant"}]}\n', {"messages": "m"}, "row 1: m has no content"),
        ("t,y\n", {}, "has no rows"),
        ("text,y\na,b\n", {}, "there is no column t in train, which has text, y"),
    ],
)
def test_a_bad_cell_is_named(content, keys, message):
    with pytest.raises((DataError, ConfigError), match=message):
        split(content, **keys)


@pytest.mark.parametrize("labels", [["NA", "None"], ["01", "02"], ["+", "-"], ["False", "True"]])
def test_labels_keep_their_spelling(labels):
    content = "t,y\n" + "".join(f"a,{label}\n" for label in labels) * 5
    assert split(content)[1]["classes"] == labels
    assert split(content, classes=labels[::-1])[1]["classes"] == labels[::-1]


def test_classes_take_the_order_of_a_pretrained_head():
    splits, facts = split(ROWS, model_classes=["YES", "NO"])
    assert facts["classes"] == ["yes", "no"]
    assert (splits["train"].targets_N == splits["train"].rows_N % 2).all()


def test_numbers_keep_their_unit_and_options_select_rows():
    content = "t;y\n" + "".join(f"a, b;{n},5\n" for n in range(20)) + ";1\n"
    for keys in ({"drop_empty": True}, {"options": {"nrows": 20}}):
        train = split(content, limit_train=9, **keys)[0]["train"]
        assert len(train.rows_N) == 9
        assert (train.targets_N[:, 0] == train.rows_N - 0.5).all()


def learned_text(template, chat):
    """Return a conversation as the model sees it, and the part on which the loss is computed."""
    tokenizer = make_tokenizer(chat_template=template)
    encoder = TextEncoder(TextTable(train="", messages="m"), tokenizer, TextFormat("chat", 999, 0))
    rows, _ = encoder.encode(Path("t"), pandas.DataFrame({"m": [json.dumps(chat)]}))
    return tokenizer.decode(rows.tokens_T), tokenizer.decode(rows.tokens_T[rows.marks_T == 1])


@pytest.mark.slow
@needs_transformers
@pytest.mark.parametrize(
    ("template", "learned"),
    [
        (CHATML, "Hi<|end|>Twö<|end|>"),
        (CHATML.replace("m.content", "m.content | trim"), "Hi<|end|>Twö<|end|>"),
        (CHATML.replace("m.content", "m.content | upper"), "HI<|end|>TWÖ<|end|>"),
        (
            CHATML.replace(
                "{{ m.content", "{{ '<t>' if loop.last and m.role == 'assistant' }}{{ m.content"
            ),
            "Hi<|end|><t>Twö<|end|>",
        ),
        (PLAIN_TEMPLATE, " Hi<|end|> Twö<|end|>"),
        (
            "{% for m in messages %}{{ '[' + m.content + ']' if m.role != 'assistant' "
            "else ' ' + m.content + ' <|end|>' }}{% endfor %}",
            " Hi <|end|> Twö <|end|>",
        ),
        (CHATML.replace("<|end|>\n", ""), "Hi<|start|>Twö<|end|>"),
    ],
)
def test_the_loss_is_on_every_answer_and_its_end(template, learned):
    text, marked = learned_text(template, CHAT)
    assert marked == learned
    assert text.startswith(
        make_tokenizer(chat_template=template).apply_chat_template(CHAT, tokenize=False)
    )


@pytest.mark.slow
@needs_transformers
def test_tool_calls_and_indented_answers_are_learned():
    template = CHATML.replace("m.content", "m.content ~ (m.tool_calls or '')")
    call = {"role": "assistant", "tool_calls": ["f"]}
    chat = [
        CHAT[1],
        call,
        {"role": "tool", "content": "4"},
        {"role": "assistant", "content": " 4\n"},
    ]
    assert learned_text(template, chat)[1] == "['f']<|end|> 4\n<|end|>"
    with pytest.raises(DataError, match="row 0: the chat template fails: no system"):
        learned_text(
            "{{ raise_exception('no system') if messages[0].role == 'system' }}" + CHATML, CHAT
        )


@pytest.mark.slow
@needs_transformers
@pytest.mark.parametrize("name", ["bert", "t5"])
def test_batches_are_the_tokenizers_own(models, name):
    firsts = ["a", "bcdefgh", "x" * 30, "ij"]
    seconds = ["klm", "n", "o", "y" * 30]
    write_jsonl(
        "t", [{"a": a, "b": b, "y": "pq"[len(a) % 2]} for a, b in zip(firsts, seconds, strict=True)]
    )
    columns = (
        {"inputs": ["a", "b"], "targets": "y"} if name == "bert" else {"prompt": "a", "answer": "b"}
    )
    data = load(models, name, train="t", test="t", max_tokens=11, **columns)
    assert "4 of 8 rows cut to 11 tokens" in data.columns
    options = {"truncation": True, "padding": True}
    for rows in ([0], [3, 0, 2, 1]):
        first, second = ([texts[row] for row in rows] for texts in (firsts, seconds))
        batch = data.train.batch(np.array(rows, np.uint32), 0)[0].tree
        if name == "bert":
            expected = {
                **data.tokenizer(first, second, **options),
                "labels": [len(a) % 2 for a in first],
            }
        else:
            expected = dict(data.tokenizer(first, text_target=second, **options))
            expected["labels"] = [[token or -100 for token in row] for row in expected["labels"]]
        assert {key: tensor.tolist() for key, tensor in batch.items()} == expected


@pytest.mark.slow
@needs_transformers
def test_rows_without_targets_are_counted_or_refused(models):
    pairs = [("a", "b"), ("a", "b" * 30), ("a" * 30, "b")]
    write_jsonl("t", [{"line": line, "reply": reply} for line, reply in pairs])
    data = load(models, "gpt", node_of=[0, 1, 1], train="t", test="t", max_tokens=24)
    assert "4 of 6 rows cut" in data.columns
    assert "2 of 6 rows are left out" in data.warnings[0]
    labels = data.train.batch(np.arange(2), 0)[0].tree["labels"]
    assert [make_tokenizer().decode(row[row >= 0]) for row in labels] == [" b<|end|>", " bbbbb"]
    with pytest.raises(DataError, match="none of the 3 training rows has targets left"):
        load(models, "gpt", node_of=[0, 1], train="t", test="t", max_tokens=9)


@pytest.mark.slow
@needs_transformers
def test_conversations_come_from_parquet_and_validation_groups_them_by_length(models):
    pandas.DataFrame({"m": [CHAT, CHAT[1:3]] * 2}).to_parquet("t")
    samples = load(models, "gpt", train="t", test="t", messages="m").test
    batches = samples.sort_by_length([np.arange(2), np.arange(2, 4)])
    assert [batch.tolist() for batch in batches] == [[1, 3], [0, 2]]


@needs_transformers
def test_stored_tokens_do_not_outlast_another_problem_type(models):
    write_jsonl("t", [{"t": "ab", "y": n % 3} for n in range(30)])
    source = TextTable(train="t", inputs="t", targets="y")
    run = RunFiles(tokens=Path("tokens.npz"), may_write=True)

    def find_task(**args):
        args["pretrained_model_name_or_path"] = str(models / "bert")
        [data] = run_threads(1, lambda comm: load_text_table(source, "m:f", args, comm, run))
        return data.spec.task

    assert find_task() == "classification"
    assert find_task(problem_type="regression") == "regression"
