"""`predict` on texts gives the answers that Transformers gives for the export."""

import csv
import shutil
from pathlib import Path

import numpy as np
import pytest

import hpctrain
from hpctrain.analysis.predict import predictions, texts
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import DataError, UsageError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.text_tables import (
    CHATML,
    make_config,
    make_tokenizer,
    save_models_and_table,
    write_jsonl,
)

pytestmark = [pytest.mark.frameworks("transformers", "peft"), pytest.mark.slow]

LINES = ["the king is my good old lord", "NA", "is my", "007", 'my "good", old lord', "I"]
ROWS = [{"id": f"0{n}", "line": line, "reply": LINES[-n]} for n, line in enumerate(LINES)]
BOTH = pytest.mark.parametrize("lora", [False, True], ids=["whole", "lora"])
NEW_HEAD = {"ignore_mismatched_sizes": True}


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    return save_models_and_table(tmp_path_factory.mktemp("texts"))


@pytest.fixture(autouse=True)
def folder(originals, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(originals, tmp_path / "work"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr(texts, "_WINDOW_ROWS", 4)
    write_jsonl("new.jsonl", ROWS)


def train(name, lora=False, steps=6, **data):
    """Train and export a run, and delete its data."""
    tree = make_config(name, args=NEW_HEAD, **data) | ({"lora": {"r": 2}} if lora else {})
    tree |= {"record": {"progress": "none"}, "train": {"steps": steps}}
    tree |= {"batch": {"batch_global": 8}, "lr": {"base": 0.03}}
    loaded = load_config_from_dict(tree)
    options = TrainCommandOptions(out=Path("run"))
    run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
    assert run_command_line(["export", "run", "exported"]) == 0
    Path(tree["data"]["train"]).unlink()


def open_pipeline(task):
    import transformers

    return transformers.pipeline(task, "exported")


def read_csv(name="predictions.csv"):
    with open(name, newline="") as file:
        return list(csv.DictReader(file))


@BOTH
@pytest.mark.parametrize("inputs", [["line"], ["line", "reply"]], ids=["text", "pair"])
def test_classes_are_those_of_the_pipeline(inputs, lora):
    train("bert", lora, inputs=inputs, targets="speaker")
    keys = ("text", "text_pair")
    given = [{key: row[name] for key, name in zip(keys, inputs, strict=False)} for row in ROWS]
    expected = open_pipeline("text-classification")(given)
    shutil.rmtree("bert")
    found = hpctrain.predict("run", "new.jsonl")
    assert [row["speaker"] for row in found] == [row["label"] for row in expected]
    scores = [row["score"] for row in expected]
    assert [row["probability"] for row in found] == pytest.approx(scores, abs=1e-6)


@BOTH
def test_numbers_are_those_of_the_pipeline(lora):
    train("bert", lora, inputs="line", targets="price")
    expected = [row["score"] for row in open_pipeline("text-classification")(LINES)]
    found = [row["price"] for row in hpctrain.predict("run", "new.jsonl")]
    assert found == pytest.approx(expected, rel=1e-5)


@BOTH
def test_answers_are_those_of_the_pipeline(lora):
    train("gpt", lora, steps=30)
    chats = [[{"role": "user", "content": line}] for line in LINES]
    outputs = open_pipeline("text-generation")(chats, do_sample=False, max_new_tokens=12)
    expected = [output[0]["generated_text"][-1]["content"].strip() for output in outputs]
    shutil.rmtree("gpt")
    found = hpctrain.predict("run", "new.jsonl", max_new_tokens=12)
    assert [row["reply"] for row in found] == expected
    assert lora or any(expected)


def test_answers_are_written_for_more_rows_at_once_than_training_takes(monkeypatch):
    import transformers

    train("gpt", steps=1)
    sizes = []
    generate = transformers.GenerationMixin.generate

    def counted(self, **inputs):
        sizes.append(len(inputs["input_ids"]))
        return generate(self, **inputs)

    monkeypatch.setattr(transformers.GenerationMixin, "generate", counted)
    monkeypatch.setattr(texts, "_WINDOW_ROWS", 100)
    write_jsonl("new.jsonl", ROWS * 2)
    one_row = "batch.micro_batch=1"
    for settings in ([one_row], [one_row, "train.recompute=true"], ["evaluate.batch=5"]):
        hpctrain.predict("run", "new.jsonl", set=settings, max_new_tokens=1)
    assert sizes == [8, 4, *[1] * 12, 5, 5, 2]


def test_a_pattern_or_folder_is_predicted_like_one_file():
    train("bert", steps=1)
    Path("parts").mkdir()
    write_jsonl("parts/2.jsonl", ROWS[:4])
    write_jsonl("parts/10.jsonl", ROWS[4:])
    expected = hpctrain.predict("run", "new.jsonl", keep=["id"])
    for source in ("parts", "parts/*.jsonl"):
        assert hpctrain.predict("run", source, keep=["id"]) == expected


def test_prompts_are_built_as_in_training_whatever_the_encoding(monkeypatch):
    keys = {"prompt": ["line", "speaker"], "answer": "reply", "system": "price"}
    train("gpt", steps=1, **keys, system_prompt="Hi", options={"encoding": "cp1252"})
    prompts = []

    def generate(self, batch, device):
        for row in range(len(batch.keys)):
            prompts.append(make_tokenizer().decode(batch.tokens.take(np.array([row])).tokens_T))
        return np.full(len(batch.keys), "", object)

    monkeypatch.setattr(texts.TextPredictor, "generate", generate)
    Path("new.csv").write_text("line,speaker,price,reply\né,b,c,d\n,b,,d\n", "utf-8")
    Path("new.txt").write_text("é\n", "utf-8")
    hpctrain.predict("run", "new.csv", keep=["reply"])
    hpctrain.predict("run", "new.txt")
    turns = ["c\nUser: é\n\nb", "Hi\nUser: b", "Hi\nUser: é"]
    assert prompts == [f"System: {turn}\nAssistant:" for turn in turns]


@BOTH
def test_texts_of_t5_are_those_of_generate(lora):
    import transformers

    train("t5", lora, steps=30)
    model = transformers.AutoModelForSeq2SeqLM.from_pretrained("exported")
    tokenizer = transformers.AutoTokenizer.from_pretrained("exported")
    outputs = [
        model.generate(**tokenizer(line, return_tensors="pt"), max_new_tokens=12)[0]
        for line in LINES
    ]
    expected = [tokenizer.decode(ids, skip_special_tokens=True).strip() for ids in outputs]
    shutil.rmtree("t5")
    found = hpctrain.predict("run", "new.jsonl", max_new_tokens=12)
    assert [row["reply"] for row in found] == expected
    assert lora or any(expected)


@pytest.mark.parametrize("name", ["gpt", "t5"])
def test_an_answer_keeps_its_length_its_repetitions_and_its_special_tokens(name):
    import transformers

    settings = transformers.GenerationConfig.from_pretrained(name)
    rules = {"min_length": 60, "no_repeat_ngram_size": 1, "repetition_penalty": 9.0}
    settings.update(**rules, forced_eos_token_id=2)
    settings.save_pretrained(name)
    tokenizer = make_tokenizer("<|start|> $A <|end|>", pad_token="<|pad|>")  # as BART's
    tokenizer.add_special_tokens({"additional_special_tokens": ["#"]})
    if name == "gpt":  # it writes a special token before each answer
        tokenizer.chat_template = CHATML.replace("\n{{ m.content", "\n<|start|>{{ m.content")
    tokenizer.save_pretrained(name)
    answer = "a#bb"
    write_jsonl("lines.jsonl", [{"line": "I", "reply": answer}] * 10)
    train(name, steps=100)
    exported = transformers.GenerationConfig.from_pretrained("exported")
    assert not any(getattr(exported, rule) for rule in rules)
    assert exported.forced_eos_token_id == 2
    settings.save_pretrained("run")  # as a run of 0.12.0 has them
    Path("new.txt").write_text("I")
    assert hpctrain.predict("run", "new.txt")[0]["reply"] == answer


def test_every_file_format_gives_the_same_rows():
    import pandas

    train("bert")
    expected = hpctrain.predict("run", "new.jsonl", keep=["id", "line"])
    assert [(row["id"], row["line"]) for row in expected] == [(r["id"], r["line"]) for r in ROWS]
    pandas.DataFrame(ROWS).to_csv("new.csv", index=False)
    pandas.DataFrame(ROWS).to_parquet("new.parquet")
    for name in ("new.csv", "new.parquet"):
        assert hpctrain.predict("run", name, keep=["id", "line"]) == expected
    Path("new.txt").write_text("\r\n".join([*LINES, "", "I", ""]), "utf-16")
    for _ in range(2):  # The second time replaces the first file.
        assert run_command_line(["predict", "run", "new.txt"]) == 0
    written = read_csv()
    assert [row["row"] for row in written] == list("1234568")
    probabilities = [float(row["probability"]) for row in written[:6]]
    assert probabilities == pytest.approx([row["probability"] for row in expected])

    write_jsonl("gaps.jsonl", [{"line": "I"}] + [{"line": " "}] * 4)
    with pytest.raises(DataError, match="row 2: line is empty"):
        hpctrain.predict("run", "gaps.jsonl")
    found = hpctrain.predict("run", "gaps.jsonl", set=["data.drop_empty=true"])
    assert [row["speaker"] for row in found] == [expected[5]["speaker"], None, None, None, None]
    with pytest.raises(DataError, match="no column name"):
        hpctrain.predict("run", "new.csv", keep=["name"])
    with pytest.raises(UsageError, match="writes answers"):
        hpctrain.predict("run", "new.csv", max_new_tokens=3)


def test_a_conversation_is_answered_up_to_the_end_of_the_turn():
    import transformers

    make_tokenizer(chat_template=CHATML).save_pretrained("gpt")
    transformers.GenerationConfig(eos_token_id=0).save_pretrained("gpt")  # not the template's
    answer = {"role": "assistant", "content": "a\nb"}
    chats = [{"chat": [{"role": "user", "content": line}, answer]} for line in LINES]
    write_jsonl("chats.jsonl", chats * 4)
    train("gpt", steps=100, train="chats.jsonl", messages="chat")
    write_jsonl("new.jsonl", chats)
    Path("new.txt").write_text("\n".join(LINES))
    outputs = open_pipeline("text-generation")([row["chat"][:1] for row in chats], do_sample=False)
    expected = [output[0]["generated_text"][-1]["content"].strip() for output in outputs]
    assert "a\nb" in expected
    for name in ("new.jsonl", "new.txt"):
        assert run_command_line(["predict", "run", name]) == 0
        assert [row["answer"] for row in read_csv()] == expected

    # The model has 96 positions, and the template takes 19.
    Path("new.txt").write_text("I\n" + "o" * 76)
    assert len(hpctrain.predict("run", "new.txt")) == 2
    Path("new.txt").write_text("I\n" + "o" * 77)
    with pytest.raises(DataError, match="row 2: the prompt leaves no room"):
        hpctrain.predict("run", "new.txt")


def test_no_line_of_an_answer_is_a_formula():
    assert predictions._escape_lines("a\n=1\tb\x1b") == "a\n'=1\tb^["
