"""Inputs at a limit of docs/development/input-limits.md are read; inputs beyond it are refused."""

from __future__ import annotations

import gzip
import os
import re
import subprocess
import sys
from pathlib import Path

import pandas
import pytest

from hpctrain.cli import shared_options as cli_options
from hpctrain.config import size_limits
from hpctrain.config.loader import load_config, load_config_from_dict, parse_cli_overrides
from hpctrain.config.toml_read import parse_toml
from hpctrain.config_base import MAX_THREADS
from hpctrain.data import Libsvm, NamedColumns, file_io
from hpctrain.data.sources import (
    categorical_columns,
    chunked_text_reader,
    csv_sniffer,
    libsvm,
    libsvm_parser,
    tabular,
)
from hpctrain.errors import ConfigError, DataError, UsageError
from hpctrain.launch import job_spec, submit_options, sweep_grid
from hpctrain.launch.pip_requirements import MAX_REQUIREMENTS_BYTES
from hpctrain.launch.site_profile import load_site_profile
from hpctrain.research.batch.replay_policy import MAX_PLAN_BYTES
from hpctrain.runs import size_limited_read
from hpctrain.runs.metrics import metric_name_checks
from hpctrain.units import format_memory, parse_duration_s
from tests.support.data_files import load as load_data

PAGE = Path(__file__).resolve().parents[3] / "docs/development/input-limits.md"
LIMITS = {
    "size of a TOML file": format_memory(size_limits.MAX_TOML_BYTES),
    "files in a chain": size_limits.MAX_BASE_FILES,
    "nesting": size_limits.MAX_DEPTH,
    "digits": size_limits.MAX_DIGITS,
    "characters of one `--set`": size_limits.MAX_SET_CHARACTERS,
    "`train.threads`": MAX_THREADS,
    "size of the file that `batch": format_memory(MAX_PLAN_BYTES),
    "mistakes": size_limits.MAX_LISTED_MISTAKES,
    "size of a CSV": format_memory(chunked_text_reader.MAX_FILE_BYTES),
    "length of a line in a CSV": format_memory(chunked_text_reader.MAX_LINE_BYTES),
    "columns": csv_sniffer.MAX_COLUMNS,
    "characters of a cell": tabular.MAX_CELL_CHARACTERS,
    "categories": categorical_columns.MAX_CATEGORIES,
    "classes of a table": tabular.MAX_CLASSES,
    "magnitude": tabular.MAX_MAGNITUDE,
    "features": libsvm_parser.MAX_FEATURES,
    "classes of a LIBSVM": libsvm._MAX_CLASSES,
    "counts": submit_options.MAX_COUNT,
    "runs": sweep_grid.MAX_RUNS,
    "bytes in the folder name": sweep_grid.MAX_NAME_BYTES,
    "days": job_spec.MAX_TIME_DAYS,
    "seconds of `--signal-lead`": job_spec.MAX_SIGNAL_LEAD_S,
    "characters of `--queue`": submit_options.MAX_DIRECTIVE_LENGTH,
    "`verify --ranks`": cli_options.MAX_LOCAL_RANKS,
    "ranks that `plan`": cli_options.MAX_PLANNED_RANKS,
    "seconds of `--every`": cli_options.MAX_INTERVAL_S,
    "size of the file of `--req": format_memory(MAX_REQUIREMENTS_BYTES),
    "metric names": metric_name_checks.MAX_NAMES,
    "characters of a metric": metric_name_checks.MAX_NAME_LENGTH,
    "size of a JSON file": format_memory(size_limited_read.MAX_JSON_BYTES),
    "length of a line in `metrics": format_memory(size_limited_read.MAX_JSON_BYTES),
}
"""The beginning of each row of the page, and its limit."""
GOOD = 'data.kind = "synthetic"\nmodel.kind = "mlp"\nlr.base = 0.1\ntrain.steps = 2\n'


def test_the_documented_input_limits_match_the_code():
    rows = dict(re.findall(r"^\| (?!input )(.+) \| (.+) \|$", PAGE.read_text(), re.M))
    assert len(rows) == len(LIMITS)
    for start, limit in LIMITS.items():
        stated = [text for name, text in rows.items() if name.startswith(start)]
        assert stated == [limit if isinstance(limit, str) else f"{limit:,}"], start


def sparse_file(path: Path, n_bytes: int) -> Path:
    with open(path, "wb") as file:
        file.truncate(n_bytes)
    return path


@pytest.mark.parametrize("read", [load_config, load_site_profile])
def test_an_oversized_toml_file_a_device_and_an_idle_pipe_are_refused(read, tmp_path):
    os.mkfifo(tmp_path / "pipe.toml")
    (tmp_path / "device.toml").symlink_to(os.devnull)
    sparse_file(tmp_path / "large.toml", size_limits.MAX_TOML_BYTES + 1)
    messages = {"pipe": "nothing writes to", "device": "a regular file", "large": "than 16 MiB"}
    for name, message in messages.items():
        with pytest.raises(ConfigError, match=message):
            read(str(tmp_path / f"{name}.toml"))


def test_a_pipe_is_read_up_to_the_limit():
    def read_pipe(read):
        reader, writer = os.pipe()
        os.write(writer, GOOD.encode())
        os.close(writer)
        with open(reader):
            return read(Path(f"/dev/fd/{reader}"))

    assert read_pipe(load_config).run.train.steps == 2
    with pytest.raises(size_limited_read.OversizedOrSpecialFileError, match="larger than 10 B"):
        read_pipe(lambda path: size_limited_read.read_with_size_limit(path, 10, pipe=True))


def test_a_chain_of_more_than_32_base_files_is_refused(tmp_path):
    (tmp_path / "0.toml").write_text(GOOD)
    for number in range(1, 34):
        (tmp_path / f"{number}.toml").write_text(f'base = "{number - 1}.toml"')
    assert load_config(tmp_path / "32.toml").run.lr.base == 0.1
    with pytest.raises(ConfigError, match=r"33\.toml: its chain of base files is longer than 32"):
        load_config(tmp_path / "33.toml")


@pytest.mark.parametrize(
    "nested",
    [
        lambda n: ".".join("a" * n) + "=1",
        lambda n: " . ".join(['"a"'] * n) + "=1",
        lambda n: "a=" + "[" * n + "]" * n,
        lambda n: "a={" * (n - 1) + "a=1" + "}" * (n - 1),
        lambda n: "a={" + ".".join("a" * (n - 1)) + "=1}",
    ],
)
def test_nesting_beyond_32_levels_is_refused(nested):
    for read in (
        lambda text: parse_toml(text, "my.toml"),
        lambda text: parse_cli_overrides([text]),
    ):
        assert read(nested(32))
        for depth in (33, 5000):
            with pytest.raises(ConfigError, match="more than 32 levels"):
                read(nested(depth))


def test_a_dictionary_that_contains_itself_is_refused():
    tree = {}
    tree["model"] = tree
    with pytest.raises(ConfigError, match="more than 32 levels"):
        load_config_from_dict(tree)


@pytest.mark.parametrize("number", ["1" + "0" * 100, "9" * 5000, "0x" + "f" * 5000], ids=len)
def test_integers_of_more_than_100_digits_are_refused(number):
    with pytest.raises(ConfigError, match="more than 100 digits"):
        parse_toml(f"seed = {number}", "my.toml")


def test_error_messages_stay_short_for_huge_input(tmp_path):
    path = tmp_path / "my.toml"
    path.write_text(f'{GOOD}seed = "{"x" * 9000}"\n' + "".join(f"k{n} = 1\n" for n in range(300)))
    with pytest.raises(ConfigError, match="only the first 20 are listed") as caught:
        load_config(path)
    lines = str(caught.value).splitlines()
    assert len(lines) == 21
    assert max(map(len, lines)) < 500
    with pytest.raises(ConfigError, match=r"^.{200,230}longer than 100,000 characters"):
        parse_cli_overrides(["name=" + "x" * 100_000])


def test_an_option_beyond_its_limit_gets_an_error_that_states_the_limit():
    submit_options.JobResourceOptions(nodes=999_999, queue="q" * 128).validate_option_values()
    for refused, message in [
        (
            submit_options.JobResourceOptions(nodes=10**6).validate_option_values,
            "--nodes 1000000: must be between 1 and 999,999",
        ),
        (
            submit_options.JobResourceOptions(queue="q" * 129).validate_option_values,
            "at most 128 characters",
        ),
        (lambda: job_spec.parse_seeds("0-999,1000"), "at most 1000"),
        (lambda: job_spec.parse_time_limit("9" * 20 + "d"), "up to 366 days"),
        (
            lambda: sweep_grid.expand_search_grid(["name=" + "x" * 250])[0].run_folder(Path("a")),
            "255 bytes",
        ),
    ]:
        with pytest.raises(UsageError, match=message):
            refused()
    assert len(job_spec.parse_seeds("0-998,1000")) == 1000
    with pytest.raises(ValueError, match="at most 12 digits"):
        parse_duration_s("1" * 13)


def table(folder: Path, rows: list[str], **keys):
    (folder / "table.csv").write_text("\n".join(["x,y", *rows]))
    return load_data(NamedColumns(train=str(folder / "table.csv"), targets="y", **keys))


def words(n_words: int, repeats: int = 6) -> list[str]:
    return [f"{chr(0x4E00 + n % n_words)},{n}.5" for n in range(n_words * repeats)]


@pytest.mark.parametrize(
    ("rows", "keys", "message"),
    [
        (["," * 100_000], {}, "100,001 columns, and the limit is 100,000"),
        (["a" * 10_001 + ",1", "b,2"], {}, "a cell of x is longer than 10,000 characters"),
        (words(1100), {}, "the limit is 1,000 categories"),
        ([f"{n % 30} kg,{n}.5" for n in range(300)], {}, "look like dates or quantities"),
        (["1e101,1", "1,2"] * 9, {}, r"x holds 1e\+101, and the limit is 1e\+100"),
        (["1e39,1", "1,2"] * 9, {"standardise": False}, r"the limit is 3.4e\+38"),
    ],
)
def test_tables_beyond_a_size_limit_are_refused(rows, keys, message, tmp_path):
    with pytest.raises(DataError, match=message):
        table(tmp_path, rows, **keys)


def test_fifty_categories_are_read(tmp_path):
    data = table(tmp_path, words(50, 10))
    assert data.spec.input_shape == (50,)
    assert data.columns.endswith(" and 30 more: 0 or 1 each)")


def test_too_many_classes_or_encoded_columns_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(tabular, "MAX_CLASSES", 2)
    monkeypatch.setattr(tabular, "MAX_COLUMNS", 2)
    with pytest.raises(DataError, match="3 classes, and the limit is 2"):
        table(tmp_path, [f"{n},{'abc'[n % 3]}" for n in range(30)])
    with pytest.raises(DataError, match="more than 2 inputs, the limit"):
        table(tmp_path, words(3))


@pytest.mark.parametrize("source", [Libsvm, lambda train: NamedColumns(train=train, targets="y")])
def test_oversized_text_files_and_overlong_lines_are_refused(source, tmp_path, monkeypatch):
    path = sparse_file(tmp_path / "data", chunked_text_reader.MAX_LINE_BYTES + 1)
    with pytest.raises(DataError, match="a line is longer than 16 MiB"):
        load_data(source(train=str(path)))
    monkeypatch.setattr(chunked_text_reader, "MAX_FILE_BYTES", 1024)
    monkeypatch.setattr(file_io, "CHUNK_BYTES", 512)
    path.write_bytes(gzip.compress(b"1 1:1\n" * 1000))
    with pytest.raises(DataError, match="larger than 1 KiB"):
        load_data(source(train=str(path)))


def test_a_table_that_does_not_fit_into_memory_raises_a_data_error(tmp_path, monkeypatch):
    def fail(*_, **__):
        raise pandas.errors.ParserError("Error tokenizing data. C error: out of memory")

    monkeypatch.setattr(pandas, "read_csv", fail)
    with pytest.raises(DataError, match="does not fit into this process's memory"):
        table(tmp_path, ["1,2"])


@pytest.mark.cold
@pytest.mark.slow
@pytest.mark.parametrize(("cell", "code"), [("2.5", 0), ("1e200", 65)])
def test_check_reads_a_small_table_without_torch(cell, code, tmp_path):
    (tmp_path / "t.csv").write_text(f"a,y\n{cell},0.5\n" + "1.5,2.5\n3.5,0.25\n" * 10)
    data = 'data = { kind = "table", train = "t.csv", targets = "y" }'
    (tmp_path / "t.toml").write_text(GOOD.replace('data.kind = "synthetic"', data))
    program = (
        "import sys; from hpctrain.cli.main import run_command_line as run; "
        "print(run(['check', 't.toml']), 'torch' in sys.modules)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert done.stdout.splitlines()[-1] == f"{code} False"
    assert ("the limit is 1e+100" in done.stderr) == bool(code)
