"""The trained tokens of a text table give back its answers, or a new run is refused."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from hpctrain.data.config import TextTable
from hpctrain.data.text_table.source import RunFiles, load_text_table
from hpctrain.errors import ConfigError, DataError
from hpctrain.runs.data_description import DATA_FILE, read_data_description, write_data_description
from hpctrain.transport.threads import RankError, run_threads
from tests.support.text_tables import CHATML, make_tokenizer, write_jsonl

pytestmark = pytest.mark.frameworks("transformers")

CALL = {"id": "c1", "type": "function", "function": {"name": "add", "arguments": '{"x":"\\u00e9"}'}}
LOSES_REASONING = CHATML.replace("m.content", "m.content.split('</think>')[-1]")
KEEPS_LAST_REASONING = CHATML.replace(
    "m.content", "m.content if loop.last else m.content.split('</think>')[-1]"
)
TWO_ENDINGS = CHATML.replace(
    "<|end|>", "{{ '<|end|>' if loop.last and not add_generation_prompt else '<|pad|>' }}"
)


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)


def converse(*answers):
    """Return a conversation with a question before each answer, which is a text or its keys."""
    chat = []
    for answer in answers:
        keys = {"content": answer} if isinstance(answer, str) else answer
        chat += [{"role": "user", "content": "Why?"}, {"role": "assistant", **keys}]
    return chat


def load(tokenizer, rows, model="Llama", fields=None, **columns):
    import transformers

    tokenizer.save_pretrained("model")
    getattr(transformers, f"{model}Config")().save_pretrained("model")
    write_jsonl("t", rows)
    source = TextTable(train="t", test="t", **columns or {"prompt": "q", "answer": "a"})
    args = {"pretrained_model_name_or_path": "model"}
    run = RunFiles(fields=fields)
    try:
        return run_threads(1, lambda comm: load_text_table(source, "m:f", args, comm, run))[0]
    except RankError as error:
        raise error.__cause__ from None


def load_chat(template, chat, **keys):
    return load(make_tokenizer(chat_template=template), [{"m": chat}], messages="m", **keys)


def learned(data):
    rows = data.train.rows
    return data.tokenizer.decode(rows.tokens_T[rows.marks_T == 1])


def make_letter_tokenizer(unknown):
    """Return a tokenizer that lowercases, strips accents, and knows only letters and spaces."""
    import tokenizers
    import transformers

    tokens = ["</s>", "<unk>", *" :abcdefghijklmnopqrstuvwxyz"]
    model = tokenizers.models.BPE({t: n for n, t in enumerate(tokens)}, [], unk_token=unknown)
    core = tokenizers.Tokenizer(model)
    core.normalizer = tokenizers.normalizers.BertNormalizer()
    core.decoder = tokenizers.decoders.Fuse()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, eos_token="</s>", unk_token=unknown
    )


@pytest.mark.parametrize(
    ("template", "chat", "expected"),
    [
        (
            CHATML,
            converse({"content": "a", "weight": 0}, {"content": "b", "weight": 1}),
            "b<|end|>",
        ),
        (TWO_ENDINGS, converse({"content": "a", "name": "x"}, "b"), "a<|pad|>b<|end|>"),
        (
            KEEPS_LAST_REASONING,
            converse("<think>r</think>a", "<think>s</think>b"),
            "a<|end|><think>s</think>b<|end|>",
        ),
        (
            CHATML.replace("assistant\n{%", "assistant\n<think>{%"),
            converse(" a", {"content": "<b>", "name": "x"}),
            " a<|end|><b><|end|>",
        ),
        (
            "<|start|>system<|end|>" + CHATML,
            converse({"content": "a", "name": "x"}, "b")[1:],
            "a<|end|>b<|end|>",
        ),
        (
            CHATML.replace("<|end|>\n", ""),
            converse({"content": "a", "name": "x"}, "b"),
            "a<|start|>b<|end|>",
        ),
        (
            CHATML.replace(
                "m.content", "m.tool_calls[0].function | tojson if m.tool_calls else m.content"
            ),
            converse({"tool_calls": [CALL]}),
            json.dumps(CALL["function"]) + "<|end|>",
        ),
    ],
    ids=["weight", "two endings", "reasoning", "tag", "greeting", "no ending", "JSON"],
)
def test_each_answer_is_learned_with_its_end(template, chat, expected):
    assert learned(load_chat(template, chat)) == expected


@pytest.mark.parametrize(
    ("template", "answer", "message"),
    [
        (LOSES_REASONING, "<think>hm</think>a", 'leaves "hm" out of the content of message 4'),
        (CHATML, {"content": "a", "reasoning_content": "hm"}, '"hm" out of the reasoning_content'),
        (CHATML, {"tool_calls": [CALL]}, '"add" out of the tool_calls'),
        (
            CHATML.replace(
                "m.content", "m.tool_calls[0].function.name if m.tool_calls else m.content"
            ),
            {"tool_calls": [CALL]},
            '"é" out of the tool_calls',
        ),
        (CHATML.replace("m.content", "m.content[:4]"), "too long", '"too long" out of the content'),
        (CHATML, {"content": "a", "weight": 0.5}, "the weight 0.5; write 0 or 1"),
    ],
)
def test_a_lost_part_refuses_a_new_run_but_no_resume(template, answer, message):
    fields = load_chat(template, converse("a")).fields
    with pytest.raises(DataError, match=f"t, row 1: .*{message}"):
        load_chat(template, converse("a", answer))
    assert learned(load_chat(template, converse("a", answer), fields=fields))


@pytest.mark.parametrize("column", ["input", "context"])
def test_a_new_run_does_not_lose_the_input_of_an_instruction(column):
    tokenizer = make_tokenizer(chat_template=CHATML)
    bare = {"instruction": "a", column: "", "output": "b"}
    rows = [bare, bare | {column: "c"}]
    keys = {"prompt": "instruction", "answer": "output"}
    with pytest.raises(ConfigError, match=f"leaves out the column {column} of"):
        load(tokenizer, rows, **keys)
    fields = load(tokenizer, [bare], **keys).fields
    assert len(load(tokenizer, rows, fields=fields, **keys).train) == 2
    assert len(load(tokenizer, rows, prompt=["instruction"], answer="output").train) == 2


def test_a_stored_run_keeps_its_tokens():
    chat = converse({"content": "a", "weight": 0}, "b")
    data = load_chat(CHATML, chat)
    write_data_description(Path(), data)
    assert (
        learned(load_chat(CHATML, chat, fields=read_data_description(Path()).fields)) == "b<|end|>"
    )
    earlier = {
        k: v for k, v in data.fields.items() if k not in ("has_earlier_rules", "answer_tokens")
    }
    Path(DATA_FILE).unlink()
    write_data_description(Path(), replace(data, fields=earlier))
    fields = read_data_description(Path()).fields
    assert learned(load_chat(CHATML, chat, fields=fields)) == "a<|end|>b<|end|>"


def test_the_rendered_messages_are_linear_in_the_turns(monkeypatch):
    from hpctrain.data.text_table.chat import ChatRenderer

    renderer = ChatRenderer(make_tokenizer(chat_template=TWO_ENDINGS))
    render = renderer._render
    lengths = []
    monkeypatch.setattr(
        renderer,
        "_render",
        lambda chats, **keys: lengths.extend(map(len, chats)) or render(chats, **keys),
    )
    chat = converse(*[{"content": "a", "weight": 1}] * 100)
    renderer.render([chat])
    assert sum(lengths) < 10 * len(chat)


@pytest.mark.parametrize("model", ["Llama", "T5"])
@pytest.mark.parametrize("unknown", ["<unk>", None])
def test_lacking_characters_are_refused_or_counted(model, unknown):
    tokenizer = make_letter_tokenizer(unknown)
    normalized = {"q": "{why}", "a": "Café \x00Au\nlait" + (unknown or "")}
    odd = {"q": "why", "a": "so a{b"}
    assert not load(tokenizer, [normalized], model).warnings
    with pytest.raises(DataError, match=r't, row 2: .*lacks "\{".* 2 of 4 rows'):
        load(tokenizer, [normalized, odd], model)
    data = load(tokenizer, [normalized] * 99 + [odd], model)
    assert "row 100" in data.warnings[0]
    assert "2 of 200 rows" in data.warnings[0]
    assert load(tokenizer, [odd], model, data.fields).warnings


@pytest.mark.parametrize("around", [None, "$A <|end|>"])
def test_an_encoder_decoder_model_learns_one_end_token(around):
    assert learned(load(make_tokenizer(around), [{"q": "a", "a": "b"}], "T5")) == "b<|end|>"


@pytest.mark.parametrize(("around", "start"), [("<|end|> $A", "<|end|>User"), (None, "User")])
def test_the_plain_template_starts_as_the_tokenizer_does(around, start):
    data = load(make_tokenizer(around, bos_token="<|end|>"), [{"q": "a", "a": "b"}])
    assert data.tokenizer.decode(data.train.rows.tokens_T).startswith(start)


@pytest.mark.parametrize(("model", "n_ends"), [("Bart", 1), ("Bert", 2)])
def test_an_end_token_stays_text_for_a_classifier_that_counts_them(model, n_ends):
    import transformers

    rows = [{"q": "a<|end|>b", "a": label} for label in "xy"]
    data = load(make_tokenizer("$A <|end|>"), rows, model, inputs="q", targets="a")
    assert (data.train.rows.tokens_T == 2).sum() == 2 * n_ends
    data.tokenizer.save_pretrained("export")
    assert (
        transformers.AutoTokenizer.from_pretrained("export").encode("a<|end|>b").count(2) == n_ends
    )


def test_a_multilingual_tokenizer_must_know_the_languages():
    import transformers

    vocab = [(word, -1.0) for word in ("<s>", "<pad>", "</s>", "<unk>", "▁chat", "▁Katze")]
    rows = [{"q": "chat", "a": "Katze"}]
    with pytest.raises(ConfigError, match="tgt_lang"):
        load(transformers.MBart50Tokenizer(vocab=vocab), rows, "MBart")
    told = transformers.MBart50Tokenizer(vocab=vocab, src_lang="fr_XX", tgt_lang="de_DE")
    assert learned(load(told, rows, "MBart")) == "de_DE Katze</s>"
