"""Tests that no reader misreads repeated names, stray quotation marks or lines with a #."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pandas
import pytest

import hpctrain
from hpctrain.config.loader import load_config
from hpctrain.data import NamedColumns
from hpctrain.data.sources import table_files, tabular
from hpctrain.data.sources.csv_checks import ColumnUse, prepare_csv
from hpctrain.data.text_table.rows import iter_frames
from hpctrain.errors import DataError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

FILE = Path("t.csv")


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(text, named, left_out=(), **options):
    FILE.write_text(text)
    options = prepare_csv(FILE, options, ColumnUse(named, left_out, takes_others=True))
    return table_files.read_dataframe(FILE, options | {"nrows": 1000}).to_dict("list")


def read_texts(text, names, **options):
    FILE.write_text(text)
    return pandas.concat(iter_frames(FILE, options, names)).to_dict("list")


def with_notes(notes, sep="\t"):
    rows = [sep.join([f"{n}.25", notes.get(n, "fine"), f"{n % 7}.5"]) for n in range(30)]
    return "\n".join([sep.join(["x", "note", "y"]), *rows, ""])


@pytest.mark.parametrize("above", ["", "# a comment\n", "# a, b, y\n\n# more\n"])
@pytest.mark.parametrize("sep", [",", ";", "\t"])
@pytest.mark.parametrize("name", ["#", "# of rooms", "x"])
@pytest.mark.parametrize("cells", [[1, 2], ["#a", "b"], ["North", "South"]])
def test_the_header_is_found_among_comments(above, sep, name, cells):
    text = f"{name},y\n{cells[0]},3\n{cells[1]},4\n".replace(",", sep)
    expected = {name: cells, "y": [3, 4]}
    assert read(above + text, [name, "y"]) == expected
    assert read_texts(above + text, [name, "y"])["y"] == ["3", "4"]


def test_a_comment_that_lists_the_names_is_not_the_header():
    assert read_texts("# id,text,y\nid,text,y\n1,a,b\n", ["text", "y"])["text"] == ["a"]


def test_the_header_of_numpy_loses_its_number_sign():
    assert read("# x y\n1 2\n3 4\n", ["y"]) == {"x": [1, 3], "y": [2, 4]}
    assert read("# x y\nnan 2\n3 4\n", ["y"])["y"] == [2, 4]


def test_a_row_that_holds_the_names_of_numpy_is_not_the_header():
    assert read("# 0,1,2\n2,0,7\n3,4,5\n", ["2"]) == {"0": [2, 3], "1": [0, 4], "2": [7, 5]}


def test_rows_with_another_line_terminator_are_no_repeated_names():
    assert read("x,y~1,2~1,2~", ["y"], lineterminator="~") == {"x": [1, 1], "y": [2, 2]}


@pytest.mark.parametrize("first", ["#1,2,3", ",2,"])
def test_a_file_without_a_header_keeps_its_first_row(first):
    assert read(f"# a comment\n{first}\n4,5,6\n", ["b"], names=["a", "b", "c"])["b"] == [2, 5]


@pytest.mark.parametrize("sep", ["\t", ",", ";", " "])
@pytest.mark.parametrize(
    ("notes", "problem"),
    [
        ({3: '"quiet', 20: '"loud'}, "joins the rows up to line 22"),
        ({3: '"quiet', 20: '12"'}, "joins the rows up to line 22"),
        ({3: '"', 4: '"'}, "joins the rows up to line 6"),
        ({3: '"quiet'}, "opens a cell that never ends"),
    ],
)
def test_stray_quotes_are_refused_with_their_line_and_the_remedy_works(sep, notes, problem):
    text = with_notes(notes, sep)
    message = f"line 5: a quotation mark {problem}.*quoting = 3"
    with pytest.raises(DataError, match=message):
        read(text, ["y"], ["note"])
    with pytest.raises(DataError, match=message):
        read_texts(text, ["note"])
    assert read(text, ["y"], quoting=3)["note"] == [notes.get(n, "fine") for n in range(30)]


def test_text_after_a_closing_quote_is_refused_only_in_a_used_column():
    text = with_notes({3: '"Up" is a film'})
    assert len(read(text, ["y"], ["note"])["y"]) == 30
    with pytest.raises(DataError, match=r"line 5: .* cell of note, but does not enclose it"):
        read_texts(text, ["note"])


def test_a_quote_in_a_comment_hides_no_rows():
    with pytest.raises(DataError, match="line 1: a quotation mark in a comment"):
        read('# a,"b\n# x,y\n1,"2"\n3,4\n5,6\n', ["y"])


@pytest.mark.parametrize("label", ["1", "good"])
@pytest.mark.parametrize(
    "text",
    ["Hello,\nBob", "Well, yes\nno", "a\n\nb", 'a 12" pipe\n"b"', "a, b\n" * 40_000 + "c"],
    ids=["letter", "comma", "paragraphs", "quotes", "long"],
)
def test_quoted_cells_with_line_breaks_are_read(text, label):
    written = pandas.DataFrame({"text": ["a", text], "y": label}).to_csv(index=False)
    assert read_texts(written, ["text", "y"])["text"] == ["a", text]


def test_a_short_text_may_look_like_rows_in_a_file_that_quotes():
    table = read_texts('t,y\n"It costs 1,000\nor so",1\n"a, b",0\n', ["t"])
    assert table == {"t": ["It costs 1,000\nor so", "a, b"]}


def test_harmless_quotes_are_read():
    assert read_texts('t,y\n12" pipe,1\n"a" ,2\n', ["t"]) == {"t": ['12" pipe', "a "]}


def test_a_repeated_name_is_refused_only_where_it_matters():
    text = "# a comment\nx,y,id,y,id\n1,2,3,2,4\n"
    with pytest.raises(DataError, match="line 2: has two columns with the name y"):
        read(text, ["y"])
    assert read(text, ["y"], ["y.1", "id.1"])["y"] == [2]
    assert read_texts(text, ["x", "y"]) == {"x": ["1"], "y": ["2"]}
    with pytest.raises(DataError, match="name id, which differ in line 3"):
        read_texts(text, ["id"])
    assert read("x,x.1,,,y\n1,2,,,3\n", ["y"])["x.1"] == [2]


def test_the_preview_of_a_large_table_checks_its_quotes():
    FILE.write_text(with_notes({3: '"quiet', 20: '"loud'}))
    with pytest.raises(DataError, match="line 5: a quotation mark"):
        tabular.check_first_rows(NamedColumns(train=str(FILE), targets="y"), 10)


def train(*overrides, resume="never"):
    loaded = load_config(Path("run.toml"), overrides)
    options = TrainCommandOptions(out=Path("run"), resume=resume)
    return run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [with_notes({3: '"quiet', 9: '"loud'}), "x,y,note,y\n" + "1,2.5,a,3\n2,3.5,b,5\n" * 15],
    ids=["quotes", "names"],
)
def test_a_run_on_a_misread_file_predicts_and_resumes_as_the_message_says(text, monkeypatch):
    FILE.write_text(text)
    Path("run.toml").write_text(
        '[data]\nkind = "table"\ntrain = "t.csv"\ntargets = "y"\nleave_out = ["note"]\n'
        '[model]\nkind = "mlp"\nwidths = [4]\n[lr]\nbase = 0.01\n[train]\nsteps = 2\n'
    )
    with monkeypatch.context() as patch:
        patch.setattr(tabular, "prepare_csv", lambda path, options, use, rows: options)
        train()
    Path("new.csv").write_text("x,y,y\n1,2,3\n")
    assert len(hpctrain.predict("run", "new.csv")) == 1
    with pytest.raises(Exception, match="--set") as caught:
        train("train.steps=4", resume="auto")
    [setting] = shlex.split(re.search(r"--set (.*)", str(caught.value.__cause__))[1])
    assert train("train.steps=4", setting, resume="auto").step == 4


def test_stray_quotes_far_apart_are_refused_even_in_a_file_that_quotes():
    with pytest.raises(DataError, match=r"line 5: .* up to line 12"):
        read(with_notes({1: '"a, b"', 3: '"quiet', 10: '12"'}, ","), ["y"], ["note"])
    assert len(read_texts('id,t\n1,"a\n2,b\n3,c\n4,d"\n5,"e, f"\n', ["t"])["t"]) == 2
