"""Tables as people have them: in several files, as Alpaca or ShareGPT, and in mixed encodings."""

from __future__ import annotations

import codecs
import gzip
from pathlib import Path

import pytest

from hpctrain.data.config import NamedColumns, TextTable
from hpctrain.data.sources.table_files import read_dataframe
from hpctrain.data.sources.table_parts import find_tables
from hpctrain.data.sources.tabular import parse_table_for_loading
from hpctrain.data.text_file_validation import check_csv_and_libsvm_files
from hpctrain.data.text_table.rows import iter_frames, read_conversations
from hpctrain.data.text_table.targets import check_rows, split_table
from hpctrain.errors import ConfigError, DataError
from tests.support.text_tables import write_jsonl

pandas = pytest.importorskip("pandas")
pyarrow = pytest.importorskip("pyarrow")

LABELED = {"inputs": "t", "targets": "y"}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)


def create(name):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    return Path(name)


HUB = "README.md data/train-0.parquet data/test-0.parquet data/unsupervised-0.parquet"
GLUE = "train.jsonl validation.jsonl test.jsonl"


@pytest.mark.parametrize(
    ("names", "keys", "expected"),
    [
        (HUB, {"train": "d"}, "data/train-0.parquet"),
        (HUB, {"train": "d/data/*.parquet"}, "data/train-0.parquet"),
        (HUB, {"train": "d", "test": "d"}, "data/train-0.parquet | data/test-0.parquet"),
        (HUB, {"train": "d/data/test-*"}, "data/test-0.parquet"),
        (GLUE, {"train": "d", "test": "d"}, "train.jsonl | validation.jsonl"),
        (GLUE, {"train": ["d/test.jsonl", "d/train.jsonl"]}, "test.jsonl train.jsonl"),
        ("en/train/0.parquet en/dev/0.parquet", {"train": "d"}, "en/train/0.parquet"),
        ("split=train/0.parquet split=test/0.parquet", {"train": "d"}, "split=train"),
        ("all.csv Test.csv latest.csv", {"train": "d"}, "all.csv latest.csv"),
        ("a.csv b.csv", {"train": "d/*.csv", "test": "d/a.csv"}, "b.csv | a.csv"),
        ("10.csv 2.csv 1.tsv", {"train": ["d/*.csv", "d/1.tsv"]}, "2.csv 10.csv 1.tsv"),
        ("README.md data/train-0.parquet", {"train": "d"}, "data/train-0.parquet"),
        ("train_val.csv test.csv", {"train": "d"}, "train_val.csv"),
        # These folders are one Parquet table each.
        ("_SUCCESS .0.crc 0.parquet 1.parquet", {"train": "d"}, "."),
        ("stage=test/0.parquet stage=live/0.parquet", {"train": "d"}, "."),
        ("region=Centre-Val/0.parquet region=Corse/0.parquet", {"train": "d"}, "."),
    ],
)
def test_a_folder_or_pattern_gives_the_files_of_its_split(names, keys, expected):
    for name in names.split():
        create(f"d/{name}").touch()
    files, _ = find_tables(TextTable(**keys, **LABELED))
    found = [
        "| " * (key == "test") + str(f.relative_to(Path.cwd() / "d")) for key, f in files.items()
    ]
    assert " ".join(found) == expected


def test_a_parquet_file_without_an_extension_belongs_to_its_folder():
    for name in ("d/000000_0", "d/added.parquet"):
        pandas.DataFrame({"t": ["a"], "y": [0.5]}).to_parquet(create(name))
    assert find_tables(TextTable(train="d", **LABELED)) == ({"train": Path.cwd() / "d"}, "")


def test_a_folder_with_two_formats_is_refused():
    for name in ("d/train.csv", "d/train.parquet"):
        create(name).touch()
    with pytest.raises(DataError, match="has tables as csv and parquet; choose some"):
        find_tables(TextTable(train="d", **LABELED))


@pytest.mark.parametrize("ending", ["parquet", "arrow"])
def test_both_kinds_of_tables_keep_the_splits_of_a_dataset_apart(ending):
    for split, shard, count in [("train", 0, 4), ("train", 1, 6), ("test", 0, 2), ("test", 1, 1)]:
        table = pyarrow.table({"t": [split] * count, "y": [n + 0.5 for n in range(count)]})
        file = create(f"d/{split}/data-0000{shard}-of-00002.{ending}")
        if ending == "parquet":
            table.to_pandas().to_parquet(file)
            continue
        with pyarrow.ipc.new_stream(str(file), table.schema) as stream:
            stream.write_table(table)
        for name in ("../dataset_dict.json", "state.json", "dataset_info.json", "cache-1f.arrow"):
            (file.parent / name).write_text("{}")
    config = TextTable(train="d", test="d", **LABELED)
    splits, _ = split_table(config, find_tables(config)[0])
    assert splits["train"].rows_N.tolist() == [1, 2, 3, 4, 1, 2, 3, 4, 5, 6]
    assert splits["test"].targets_N[:, 0].tolist() == [0.5, 1.5, 0.5]
    plan = parse_table_for_loading(NamedColumns(train="d", test="d/test", targets="y"))
    assert plan.metadata["found"]["words"] == {"t": ["train"]}
    assert (
        "not read"
        in parse_table_for_loading(NamedColumns(train="d", targets="y")).metadata["columns"]
    )


@pytest.mark.parametrize("options", [{}, {"filters": [["split", "=", "train"]]}])
def test_a_folder_that_is_partitioned_by_split_keeps_its_other_columns(options):
    columns = {"y": [0.5, 1.5, 2.5] * 10, "split": ["train", "train", "test"] * 10}
    frame = pandas.DataFrame(columns | {"k": ["a", "b", "c"] * 10})
    frame.to_parquet("d", partition_cols=["split", "k"])
    config = NamedColumns(train="d", inputs=["k"], targets="y", options=options)
    assert parse_table_for_loading(config).metadata["found"]["words"] == {"k": ["a", "b"]}


def test_check_names_the_file_and_its_own_row():
    Path("1.csv").write_text("t,y\n" + "a,no\nb,yes\n" * 5)
    Path("2.csv").write_text("y;t\nno;a\nyes;\n")
    with pytest.raises(DataError, match=r"2\.csv, row 2: t is empty"):
        check_csv_and_libsvm_files(TextTable(train="*.csv", **LABELED))
    with pytest.raises(DataError, match=r"data\.train\[1\] not found"):
        check_csv_and_libsvm_files(TextTable(train=["1.csv", "3.csv"], **LABELED))


def read_chats(rows, parquet=False, **keys):
    if parquet:
        pandas.DataFrame(rows).to_parquet("t")
    else:
        write_jsonl("t", rows)
    config = TextTable(train="t", **keys)
    check_rows(config, Path("t"))
    [frame] = iter_frames(Path("t"), {}, config.text_columns)
    return read_conversations(config, Path("t"), frame)


def turns(**texts):
    return [{"role": role, "content": text} for role, text in texts.items()]


@pytest.mark.parametrize("parquet", [False, True])
def test_alpaca_rows_join_their_prompt_and_get_a_system_prompt(parquet):
    rows = [
        {"instruction": "Add.", "input": "1 2", "output": "3", "s": "Be brief."},
        {"instruction": "Hi", "input": " ", "output": "Ho", "s": ""},
        {"input": "NA", "output": "?"},
    ]
    keys = {"prompt": ["instruction", "input"], "answer": "output", "system": "s"}
    assert read_chats(rows, parquet, **keys, system_prompt="Help.") == [
        turns(system="Be brief.", user="Add.\n\n1 2", assistant="3"),
        turns(system="Help.", user="Hi", assistant="Ho"),
        turns(system="Help.", user="NA", assistant="?"),
    ]
    assert read_chats(rows, parquet, **keys)[1] == turns(user="Hi", assistant="Ho")
    with pytest.raises(DataError, match="row 4: instruction is empty"):
        read_chats([*rows, {"output": "!"}], parquet, **keys)


@pytest.mark.parametrize("parquet", [False, True])
def test_sharegpt_turns_become_messages_and_keep_their_other_keys(parquet):
    chat = [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Ho", "weight": 0}]
    rows = [{"c": chat}, {"c": [{"from": "system", "value": "Own."}, *chat]}]
    expected = [*turns(user="Hi"), {"role": "assistant", "content": "Ho", "weight": 0}]
    assert read_chats(rows, parquet, messages="c", system_prompt="Help.") == [
        turns(system="Help.") + expected,
        turns(system="Own.") + expected,
    ]
    with pytest.raises(DataError, match='row 1: c has message 3 from "bing"; use system, human'):
        read_chats([{"c": [*chat, {"from": "bing", "value": "?"}]}], parquet, messages="c")


@pytest.mark.parametrize(
    ("named", "actual"),
    [
        ("cp1252", "cp1252"),
        ("cp1252", "utf-8"),
        ("cp1252", "utf-8-sig"),
        ("latin-1", "utf-16"),
        ("utf-16-le", "utf-16-le"),
        ("utf-16-le", "utf-8"),
        ("gbk", "gbk"),
        ("gbk", "utf-8"),
        ("utf-7", "utf-7"),
    ],
)
@pytest.mark.parametrize("content", ["t,y\ntrès été,1\n", '{"t": "très été", "y": 1}\n'])
def test_a_named_encoding_garbles_no_other_file(named, actual, content):
    Path("t").write_bytes(gzip.compress(content.encode(actual)))
    [frame] = iter_frames(Path("t"), {"encoding": named}, ["t"])
    assert frame["t"].tolist() == ["très été"]
    assert read_dataframe(Path("t"), {"encoding": named})["t"].tolist() == ["très été"]


def test_the_whole_file_must_be_utf8(monkeypatch):
    monkeypatch.setattr("hpctrain.data.file_io.CHUNK_BYTES", 16)
    texts = ["Ã©", "a" * 40, "é"]
    Path("t").write_text("\n".join(["t", *texts]), "cp1252")
    assert read_dataframe(Path("t"), {"encoding": "cp1252"})["t"].tolist() == texts


def test_a_file_is_searched_for_utf8_only_once(monkeypatch):
    searches = []
    decode = codecs.iterdecode
    monkeypatch.setattr(codecs, "iterdecode", lambda *args: searches.append(1) or decode(*args))
    Path("t").write_text("t,y\na,1\n")
    list(iter_frames(Path("t"), {"encoding": "cp1252"}, ["t"]))
    assert len(searches) == 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("options", [{}, {"sep": ";", "decimal": ","}, {"quoting": 1}])
@pytest.mark.parametrize("index", [False, True])
def test_a_repeated_header_is_no_row(encoding, options, index):
    part = pandas.DataFrame({"t": ["t", "007", 'a,\r\n"b"'], "y": [0.5, 1.5, 2.0]})
    Path("t").write_bytes(2 * part.to_csv(index=index, **options).encode(encoding))
    [frame] = iter_frames(Path("t"), {}, ["t"])
    assert frame["t"].tolist() == 2 * part["t"].tolist()
    assert read_dataframe(Path("t"), {})["y"].tolist() == 2 * part["y"].tolist()


def test_a_single_column_keeps_a_cell_that_equals_its_name():
    Path("t").write_text("word\napple\nword\npear\n")
    [frame] = iter_frames(Path("t"), {}, ["word"])
    assert frame["word"].tolist() == ["apple", "word", "pear"]


def test_a_single_column_of_another_name_is_named():
    Path("t").write_text("text\nThe review was good\nToo cold for me\n")
    with pytest.raises(ConfigError, match="there is no column review in t, which has text;"):
        list(iter_frames(Path("t"), {}, ["review"]))
    Path("t").write_text('review stars\n"Too cold" 1\n')
    [frame] = iter_frames(Path("t"), {}, ["review"])
    assert frame["review"].tolist() == ["Too cold"]
