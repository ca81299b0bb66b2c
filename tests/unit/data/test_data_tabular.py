"""Tests that CSV and Parquet tables are read correctly, or rejected with a helpful key."""

from __future__ import annotations

import gzip
import re
import sys
import types

import numpy as np
import pandas
import pytest

from hpctrain.config.loader import load_config as read_file
from hpctrain.config.loader import load_config_from_dict
from hpctrain.config.resume_check import with_saved_class_labels
from hpctrain.config.toml_write import dict_to_toml
from hpctrain.data import NamedColumns, text_file_validation
from hpctrain.errors import ConfigError, DataError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.data_files import load, load_on

pytestmark = pytest.mark.slow

ROWS = [(50.5 + i, i * 7 % 90, 1234.5 + 2000 * i) for i in range(40)]
NAMES = "size,age,price\n"
PLAIN = NAMES + "".join(f"{size},{age},{price}\n" for size, age, price in ROWS)
GERMAN = PLAIN.replace(",", ";").replace(".", ",")


def format_rows(form):
    return "".join(form.format(n, *row) for n, row in enumerate(ROWS))


SAVED = {
    "German Excel": (GERMAN, {}),
    "a title": ("Sales in Lyon;;\r\n;;\r\n" + GERMAN.replace("\n", "\r\n"), {}),
    "a title without separators": ("Sales in Lyon\n\n" + PLAIN, {}),
    "German Excel with tabs": (GERMAN.replace(";", "\t"), {}),
    "byte-order mark": ("\ufeff" + PLAIN, {}),
    "Windows lines": (PLAIN.replace("\n", "\r\n"), {}),
    "UTF-16": (PLAIN.encode("utf-16"), {}),
    "UTF-16 without a mark": (PLAIN.encode("utf-16-le"), {}),
    "UTF-32": (PLAIN.encode("utf-32"), {}),
    "numbers of rows": ("," + NAMES + format_rows("{0},{1},{2},{3}\n"), {}),
    "quoted": (NAMES + format_rows('"{1}","{2}","{3}"\n'), {}),
    "thousands": (NAMES + format_rows('{1},{2},"{3:,.2f}"\n'), {"options": {"thousands": ","}}),
    "dates": ("day," + NAMES + format_rows("2024-01-{0:02},{1},{2},{3}\n"), {"leave_out": ["day"]}),
    "a line for Excel": ("sep=;\r\n" + PLAIN.replace(",", ";"), {}),
    "comments": ("# station 4\n# 2024\n" + PLAIN, {}),
    "NumPy": ("# size age price\n" + format_rows("{1:e} {2:e} {3:e}\n"), {}),
    "gzip": (gzip.compress(PLAIN.encode()), {}),
    "Windows letters": (
        PLAIN.replace("size", "Größe").encode("cp1252"),
        {"options": {"encoding": "cp1252"}},
    ),
    "R": (NAMES + format_rows("{0},{1},{2},{3}\n"), {"options": {"index_col": 0}}),
    "no names": (PLAIN[len(NAMES) :], {"options": {"names": ["size", "age", "price"]}}),
    "sums": (PLAIN + "Total,,\n", {"options": {"nrows": 40}}),
    "empty cells": (PLAIN + "3.5,,20\n", {"drop_empty": True}),
}


def write_csv(folder, content):
    path = folder / "houses.csv"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return {"train": str(path), "targets": "price"}


def unscaled_rows(data):
    """All samples in the units of the file, by size."""
    parts = []
    for samples in (data.train, data.test):
        inputs, targets = samples.batch(np.arange(len(samples)), 0)
        inferred, spec = data.found, data.spec
        inputs = inputs.numpy() * inferred["std"] + inferred["mean"]
        targets = targets.numpy() * spec.target_std + spec.target_mean
        parts.append(np.hstack([inputs, targets]))
    rows = np.concatenate(parts)
    return rows[rows[:, 0].argsort()]


@pytest.mark.parametrize("kind", SAVED)
def test_common_csv_dialects_are_read_or_the_error_names_the_needed_option(kind, tmp_path):
    content, key = SAVED[kind]
    fields = write_csv(tmp_path, content)
    if key:
        with pytest.raises((DataError, ConfigError)) as caught:
            load(NamedColumns(**fields))
        message = re.sub(r"[{}\" =]", "", str(caught.value))
        for name, value in key.get("options", key).items():
            assert name in message
            assert str(value) in message or isinstance(value, list | bool)
    data = load(NamedColumns(**fields, **key))
    assert unscaled_rows(data) == pytest.approx(np.array(ROWS), rel=1e-5, abs=1e-3)
    assert data.columns.startswith(("price from size, age", "price from Größe, age"))


def test_parquet_is_read_with_and_without_an_index(tmp_path):
    pytest.importorskip("pyarrow")
    frame = pandas.DataFrame(ROWS, columns=["size", "age", "price"])
    frame["name"] = "x"
    fields = {
        "train": str(tmp_path / "houses.parquet"),
        "targets": "price",
        "inputs": ["size", "age"],
    }
    for variant in (frame, frame[::-1], frame.set_index("age")):
        variant.to_parquet(fields["train"])
        assert unscaled_rows(load(NamedColumns(**fields))) == pytest.approx(
            np.array(ROWS), rel=1e-5, abs=1e-3
        )


def test_an_ambiguous_decimal_point_is_refused(tmp_path):
    text = "size;price\n" + "".join(f"{i};{i + 1}.500\n" for i in range(40))
    fields = write_csv(tmp_path, text)
    with pytest.raises(DataError, match=r'price holds 1\.500.* decimal = "\." .* thousands = "\."'):
        load(NamedColumns(**fields))
    data = load(NamedColumns(**fields, options={"thousands": "."}))
    assert unscaled_rows(data)[0].tolist() == pytest.approx([0, 1500], abs=1e-3)


def test_an_ambiguous_decimal_comma_is_refused(tmp_path):
    text = "size;price\n" + "".join(f"{i};{i + 1},500\n" for i in range(40))
    fields = write_csv(tmp_path, text)
    with pytest.raises(DataError, match=r'decimal = ",".* or .*thousands = ","'):
        load(NamedColumns(**fields))


@pytest.mark.parametrize(
    ("text", "keys", "message"),
    [
        (NAMES, {}, "has no rows"),
        (
            NAMES + format_rows("{1},n{0},{3}\n"),
            {},
            r'age holds 32 different texts in training.*leave_out = \["age"\]',
        ),
        (NAMES + format_rows("{1},?,{3}\n"), {}, r'age holds "\?".* na_values = \["\?"\]'),
        (NAMES + format_rows('{1},"1.{0:03},5",{3}\n'), {}, r'decimal = ",", thousands = "\."'),
        (NAMES + format_rows("{1},{2},7\n"), {}, "price is 7 in every row: nothing to learn"),
        (
            NAMES + format_rows("{1},NA,{3}\n") + "1,old,2\n" * 9,
            {},
            r"empty cells in age \(40\).* keep_default_na = false",
        ),
        (PLAIN, {"inputs": ["price"]}, "columns that are not targets"),
        (PLAIN, {"options": {"seperator": ";"}}, "pandas.read_csv: .*seperator"),
        (
            PLAIN,
            {"leave_out": ["tax"]},
            "no column tax in .*houses.csv, which has size, age, price",
        ),
        ("PK\x03\x04", {}, "save the sheet as CSV"),
    ],
)
def test_unusable_tables_and_keys_are_rejected(text, keys, message, tmp_path):
    with pytest.raises((DataError, ConfigError), match=message):
        load(NamedColumns(**write_csv(tmp_path, text), **keys))


def test_text_columns_are_one_hot_and_classes_are_sorted(tmp_path):
    text = "kind,city,size\n" + "".join(f"{'ab'[i % 2]},{'RKL'[i % 3]}.,{i}\n" for i in range(60))
    fields = write_csv(tmp_path, text) | {"standardise": False}
    data = load(NamedColumns(**fields | {"targets": "kind"}))
    inputs, targets = data.train.batch(np.arange(len(data.train)), 0)
    assert (data.classes, data.spec.n_outputs, inputs.shape[1]) == (["a", "b"], 2, 4)
    assert (inputs[:, 3] % 2).tolist() == targets.tolist()
    assert inputs[:, :3].argmax(1).tolist() == [[2, 0, 1][int(i) % 3] for i in inputs[:, 3]]
    assert data.columns == "kind from city (K., L., R.: 0 or 1 each), size"


def test_a_test_file_changes_neither_the_input_encoding_nor_the_task(tmp_path):
    city = "city,flat,size\n"
    fields = write_csv(tmp_path, city + "".join(f"{'RKL'[i % 3]}.,0.1,{i}\n" for i in range(40)))
    fields |= {"targets": "size", "test": str(tmp_path / "new.csv")}
    rows = [f"{'KO'[i % 2]}.,0.2,{i % 9}\n" for i in range(200)]
    (tmp_path / "new.csv").write_text(city + "".join(rows))
    data = load(NamedColumns(**fields))
    inputs = data.test.batch(np.arange(2), 0)[0].numpy() * data.found["std"] + data.found["mean"]
    assert inputs == pytest.approx(np.array([[1, 0, 0, 0.2], [0, 0, 0, 0.2]]), abs=1e-6)
    assert data.columns == (
        "size from city (K., L., R.: 0 or 1 each; in validation also O.: 0 everywhere), flat"
    )
    assert data.spec.task == "regression", "as the training file has it"


def test_other_files_are_encoded_with_the_trained_categories_and_classes(tmp_path):
    text = "kind,city\n" + "".join(f"{i % 3},{'RKL'[i % 3]}.\n" for i in range(60))
    fields = write_csv(tmp_path, text) | {"targets": "kind"}
    inferred = load(NamedColumns(**fields)).found
    write_csv(tmp_path, "kind,city\n" + "".join(f"{1 + i % 2},{'KL'[i % 2]}.\n" for i in range(40)))
    data = load(NamedColumns(**fields | inferred))
    inputs, targets = data.train.batch(np.arange(len(data.train)), 0)
    assert (data.classes, inputs.shape[1], data.spec.n_outputs) == (["0", "1", "2"], 3, 3)
    assert (inputs[:, :2].argmax(1) + 1).tolist() == targets.tolist()
    with pytest.raises(DataError, match=r"kind holds 1, and data.classes are 0, 2"):
        load(NamedColumns(**fields | inferred | {"classes": ["0", "2"]}))


def test_standardization_uses_the_training_rows_only(tmp_path):
    data = load_on(2, NamedColumns(**write_csv(tmp_path, PLAIN)))[1]
    inputs, targets = data.train.batch(np.arange(len(data.train)), 0)
    for part in (inputs, targets):
        assert part.mean(0).tolist() == pytest.approx([0] * part.shape[1], abs=1e-6)
        assert part.std(0, correction=0).tolist() == pytest.approx(
            [1] * part.shape[1], rel=1e-5, abs=1e-3
        )
    assert abs(data.test.batch(np.arange(len(data.test)), 0)[0].mean(0)).max() > 0.01


@pytest.mark.parametrize(
    ("column", "keys", "task", "question"),
    [
        ("mark", {}, "classification", 'numbers to predict? then data.task = "regression"'),
        ("mark", {"task": "regression"}, "regression", ""),
        ("age", {}, "regression", 'classes? then data.task = "classification"'),
        ("size", {}, "regression", ""),
    ],
)
def test_an_integer_target_with_few_values_is_treated_as_classes(
    column, keys, task, question, tmp_path
):
    text = "mark,size,age\n" + "".join(f"{1 + i % 5},{i}.5,{i}\n" for i in range(60))
    data = load(NamedColumns(**write_csv(tmp_path, text) | {"targets": column}, **keys))
    assert (data.spec.task, data.hint) == (task, question)


def test_a_price_regression_learns_and_reports_its_error_in_the_targets_unit(tmp_path, monkeypatch):
    module = types.ModuleType("own_numbers")
    module.mae = lambda outputs, targets: {
        "mae": float((outputs - targets).abs().mean()), "largest": float(targets.max())
    }  # fmt: skip
    monkeypatch.setitem(sys.modules, "own_numbers", module)
    tree = {
        "data": {"kind": "table", **write_csv(tmp_path, PLAIN)}, "model": {"kind": "mlp"},
        "lr": {"base": 0.01}, "batch": {"batch_global": 8}, "train": {"epochs": 40},
        "record": {"progress": "none"}, "evaluate": {"metrics": "own_numbers:mae"},
    }  # fmt: skip
    run = load_config_from_dict(tree)
    out = TrainCommandOptions(out=tmp_path / "run")
    results = run_threads(2, lambda comm: run_training(ProcessGroupInfo(comm), run, out))[0].results
    assert 10 < results["rmse"] < 0.1 * np.std([row[2] for row in ROWS])
    assert 0.3 * results["rmse"] < results["mae"] <= results["rmse"]
    assert results["largest"] in [pytest.approx(price) for _, _, price in ROWS]
    assert results["rmse"] == pytest.approx(
        np.sqrt(2 * results["loss"])
        * read_file(tmp_path / "run/config.toml").run.data.target_std[0]
    )


NAMED_ROWS = "name," + NAMES + "".join(f"{'n' * (n + 2)},{n}.5,{7 - n},{n}00\n" for n in range(6))


@pytest.mark.parametrize(
    "last", ["Total,18,27,1500", "Summe,18,27,1500", ",18,27,1500", "Alle,,,1500", "Mean,3,4.5,250"]
)
def test_a_totals_row_is_refused_in_a_small_table_of_names(last, tmp_path):
    fields = write_csv(tmp_path, NAMED_ROWS + last) | {"leave_out": ["name"]}
    with pytest.raises(DataError, match="sums.* nrows = 6 } leaves it out, and nrows = 7 keeps it"):
        load(NamedColumns(**fields))
    assert unscaled_rows(load(NamedColumns(**fields, options={"nrows": 6})))[-1] == pytest.approx(
        [5.5, 2, 500]
    )


def test_one_number_that_equals_a_sum_makes_no_totals_row(tmp_path):
    fields = write_csv(tmp_path, NAMED_ROWS + "last,18,1,50") | {"leave_out": ["name"]}
    assert unscaled_rows(load(NamedColumns(**fields)))[-1] == pytest.approx([18, 1, 50], rel=1e-5)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (NAMES + format_rows("{1},{2},${3}\n"), r'Remove "\$" from the cells; .* as numbers$'),
        (NAMES + format_rows("{1}%,{2},{3}\n"), 'Remove "%" from the cells'),
        (PLAIN + "inf,1,2\n", r"csv: infinite values in size \(1\), of 41 rows"),
        (PLAIN + "#DIV/0!,1,2\n3,1,2\n", r'na_values = \["#DIV/0!"\]'),
        (PLAIN + " ,1,2\n3,1,2\n", r"empty cells in size \(1\)"),
        (NAMES + format_rows("{1},{2},1\xa0{0:03}\n"), "without the separator between thousands"),
        (NAMES + "m2,years,EUR\n" + PLAIN[len(NAMES) :], "if the first row holds units"),
        (NAMES + "1,?,2\n" + format_rows("{1},old,{3}\n"), r'age holds "\?", among words'),
        ("size;price\n1;950\n2;1.200\n3;1.450\n", r"1\.200, which can be read in two ways"),
        (f"```csv\n{PLAIN}```\n", "Markdown code fence"),
        (("π" + PLAIN).encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        (PLAIN.replace("size", "Größe").encode("cp1252"), 'encoding = "cp1252"'),
        ("", "is empty"),
    ],
)
def test_a_malformed_table_is_refused_with_its_cause(text, message, tmp_path):
    with pytest.raises(DataError, match=message):
        load(NamedColumns(**write_csv(tmp_path, text)))


@pytest.mark.parametrize("options", [{"encoding": "none"}, {"index_col": 9}, {"chunksize": 5}])
def test_invalid_pandas_options_raise_a_config_error(options, tmp_path):
    with pytest.raises(ConfigError, match=r"data\.options"):
        load(NamedColumns(**write_csv(tmp_path, PLAIN), options=options))


@pytest.mark.parametrize("rows", [[18], range(39)], ids=["line 20", "every line"])
@pytest.mark.parametrize("separators", [",|", ",;", ",\t", ";|", "\t;", ";,"])
def test_a_different_separator_inside_a_cell_does_not_split_it(separators, rows, tmp_path):
    sep, inside = separators
    lines = [f"a{inside if n in rows else ''}b{sep}{n}.5\n" for n in range(39)]
    data = load(NamedColumns(**write_csv(tmp_path, f"tags{sep}price\n" + "".join(lines))))
    assert data.columns.startswith("price from tags (")
    assert f"a{inside}b" in data.columns


@pytest.mark.parametrize("name", ["PK", "PAR1"])
def test_a_csv_whose_header_starts_like_a_binary_format_is_read(name, tmp_path):
    data = load(NamedColumns(**write_csv(tmp_path, PLAIN.replace("size", name))))
    assert data.columns == f"price from {name}, age"


def test_a_partitioned_parquet_folder_is_read(tmp_path):
    pytest.importorskip("pyarrow")
    fields = NamedColumns(train=str(tmp_path), targets="price")
    with pytest.raises(DataError, match="a folder without Parquet files"):
        load(fields)
    frame = pandas.DataFrame(ROWS, columns=["size", "age", "price"]).assign(age=[3, 9] * 20)
    frame.to_parquet(tmp_path, partition_cols=["age"])
    assert unscaled_rows(load(fields)) == pytest.approx(frame.to_numpy(), rel=1e-5)


@pytest.mark.parametrize("cell", [["cat", "dog"], {"cat": 1}])
@pytest.mark.parametrize("targets", ["tag", "price"])
def test_a_list_or_an_object_in_any_json_row_is_no_category(cell, targets, tmp_path):
    frame = pandas.DataFrame({"tag": ["cat", "dog", cell] * 9, "price": range(27)})
    frame.to_json(tmp_path / "t.jsonl", orient="records", lines=True)
    with pytest.raises(DataError, match="tag holds lists"):
        load(NamedColumns(train=str(tmp_path / "t.jsonl"), targets=targets))


@pytest.mark.parametrize("cell", [[1, 2], {"a": 1}, b"\xff"])
def test_parquet_cells_with_lists_or_binary_data_are_refused(cell, tmp_path):
    pytest.importorskip("pyarrow")
    pandas.DataFrame({"photo": [cell] * 9, "price": range(9)}).to_parquet(tmp_path / "t.parquet")
    with pytest.raises(DataError, match="photo holds lists or binary data"):
        load(NamedColumns(train=str(tmp_path / "t.parquet"), targets="price"))


def test_dropped_rows_are_counted_and_none_can_be_a_class(tmp_path):
    rows = [f"{n if n != 4 else ''},{['None', 'Mild', 'Severe'][n % 3]}\n" for n in range(60)]
    fields = write_csv(tmp_path, "size,price\n" + "".join(rows)) | {"drop_empty": True}
    assert load(NamedColumns(**fields)).columns == (
        "price from size; dropped 21 of 60 rows for empty cells in size (1), price (20); NA, None "
        "and null count as empty unless data.options = { keep_default_na = false }"
    )
    data = load(NamedColumns(**fields, options={"keep_default_na": False}))
    assert (data.classes, len(data.train) + len(data.test)) == (["Mild", "None", "Severe"], 59)


@pytest.mark.parametrize(
    ("cells", "keys", "classes"),
    [
        (["010", "007", "9"], {}, ["007", "9", "010"]),
        (["True", "False", "TRUE"], {}, ["False", "True"]),
        (["1", "0", "1.0"], {}, ["0", "1"]),
        (["1.0", "0", "1"], {"classes": ["1", "0"]}, ["1", "0"]),
        (["007", "010"], {"classes": ["10", "7"]}, ["10", "7"]),
        (["01.10", "01.1"], {"task": "classification"}, ["01.1", "01.10"]),
        (["01", "02", "2A"], {"task": "classification"}, ["01", "02", "2A"]),
    ],
)
def test_classes_keep_the_spelling_of_the_file(cells, keys, classes, tmp_path):
    rows = [f"{n % 7}.5,{cells[n % len(cells)]}\n" for n in range(30)]
    fields = write_csv(tmp_path, "size,price\n" + "".join(rows))
    assert load(NamedColumns(**fields, **keys)).classes == classes


def test_rows_in_no_listed_category_get_a_warning(tmp_path):
    fields = write_csv(tmp_path, cities("1.1", "1.10", "2.0")) | {
        "test": str(tmp_path / "houses.csv")
    }
    (warning,) = load(NamedColumns(**fields, words={"city": ["1.1", "2.0"]})).warnings
    assert 'in 20 of 60 training rows, as with "1.10"' in warning


def test_a_column_of_codes_is_refused_with_the_list_of_its_categories(tmp_path):
    with pytest.raises(DataError, match=r'words = { "city" = \["01", "02", "2A"\] }') as caught:
        load(NamedColumns(**write_csv(tmp_path, cities("01", "02", "2A"))))
    assert "Remove" not in str(caught.value)


@pytest.mark.parametrize(
    ("name", "step", "keys", "warns"),
    [
        ("customerId", 17, {}, True),
        ("passenger", 1, {}, True),
        ("paid", 17, {}, False),
        ("id", 1, {"inputs": ["id"]}, False),
    ],
)
def test_a_column_that_looks_like_an_id_gets_a_warning(name, step, keys, warns, tmp_path):
    rows = [f"{n * 7 % 30 * step},{n}.5\n" for n in range(30)]
    data = load(NamedColumns(**write_csv(tmp_path, f"{name},price\n" + "".join(rows)), **keys))
    assert [f'leave_out = ["{name}"]' in text for text in data.warnings] == [True] * warns


def test_check_reads_the_first_rows_of_a_large_table(tmp_path, monkeypatch):
    monkeypatch.setattr(text_file_validation, "PREVIEW_BYTES", 100)
    monkeypatch.setattr(text_file_validation, "PREVIEW_ROWS", 40)
    check = text_file_validation.check_csv_and_libsvm_files
    fields = write_csv(tmp_path, PLAIN + "1,?,2\n")
    assert "rows after the first 40" in check(NamedColumns(**fields))
    with pytest.raises(ConfigError, match="no column prise"):
        check(NamedColumns(**fields | {"targets": "prise"}))
    monkeypatch.setattr(text_file_validation, "PREVIEW_ROWS", 41)
    with pytest.raises(DataError, match=r'age holds "\?"'):
        check(NamedColumns(**fields))


COMPOSED, DECOMPOSED = "\xc9vry", "E\u0301vry"


def cities(*names):
    return "city,price\n" + "".join(f"{names[n % len(names)]},{n}.5\n" for n in range(60))


def test_composed_and_decomposed_accents_are_treated_as_equal(tmp_path):
    text = cities(COMPOSED, "Lyon", DECOMPOSED)
    assert load(NamedColumns(**write_csv(tmp_path, text))).found["words"] == {
        "city": ["Lyon", COMPOSED]
    }
    fields = write_csv(tmp_path, text.replace("city", DECOMPOSED))
    for name in (COMPOSED, DECOMPOSED):
        assert load(NamedColumns(**fields | {"targets": name})).classes == ["Lyon", COMPOSED]


@pytest.mark.parametrize("learnt", [[DECOMPOSED, "Lyon"], [DECOMPOSED, "Lyon", COMPOSED]])
def test_a_released_run_keeps_its_decomposed_categories(learnt, tmp_path):
    data = write_csv(tmp_path, cities(*learnt)) | {"kind": "table", "standardise": False}
    tree = {"data": data, "model": {"kind": "mlp"}, "lr": {"base": 0.1}, "train": {"steps": 1}}
    (tmp_path / "config.toml").write_text(dict_to_toml({"data": {"words": {"city": learnt}}}))
    resumed = load(with_saved_class_labels(load_config_from_dict(tree).run, tmp_path).data)
    inputs, targets = resumed.train.batch(np.arange(len(resumed.train)), 0)
    assert inputs.tolist() == np.eye(len(learnt))[targets[:, 0].long() % len(learnt)].tolist()


@pytest.mark.parametrize("other", ["LYON", "Lyon.", "\uff2cyon", "Lyon\u200b"])
def test_similar_spellings_get_a_warning(other, tmp_path):
    fields = write_csv(tmp_path, cities("Lyon", "Rome", other))
    pair = " and ".join(map(repr, sorted(["Lyon", other])))
    for target in ("price", "city"):
        assert load(NamedColumns(**fields | {"targets": target})).columns.endswith(
            f"; check the spelling in city: {pair} count as different categories"
        )


@pytest.mark.parametrize("cell", ["\u22123.188", "\u2013.5", "1e\u22123"])
def test_the_error_for_a_unicode_minus_advises_the_ascii_one(cell, tmp_path):
    with pytest.raises(DataError, match=r'Replace its Unicode minus .* ASCII "-"'):
        load(NamedColumns(**write_csv(tmp_path, f"{PLAIN}{cell},1,2\n3,1,2\n")))
