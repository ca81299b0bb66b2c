"""The packaged examples, missing data, and the spelling of dotted names."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import torch

from hpctrain.cli.main import run_command_line
from hpctrain.config import example_configs
from hpctrain.config.loader import load_config
from hpctrain.config_base import import_user_function
from hpctrain.data import ArrayFiles, ImageFolder, NamedColumns, Text
from hpctrain.data.dataset_registry import DATASETS, NOVELS, NOVELS_FILES
from hpctrain.data.missing_files import describe_missing_files
from hpctrain.data.required_files import example_dataset_name, find_required_files
from hpctrain.errors import ConfigError, DataError

ROOT = Path(__file__).resolve().parents[3]
CONFIGS = sorted((ROOT / "configs").rglob("*.toml"))


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)


def touch(*paths):
    for path in map(Path, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()


@pytest.mark.slow
@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: path.stem)
def test_a_printed_example_works_alone_and_finds_its_download(path, capsys):
    assert run_command_line(["config", "--example", path.stem]) == 0
    text = capsys.readouterr().out
    Path(path.name).write_text(text)
    run = load_config(path.name).run
    assert run == load_config(path).run
    comments = {line for line in path.read_text().splitlines() if "#" in line}
    assert comments <= set(text.splitlines())

    name = example_dataset_name(run.data)
    own_files = ("table", "text_table", "images", "arrays")
    has_own_ids = getattr(run.data, "has_token_ids", False)
    assert (name is None) == (run.data.kind in ("digits", "synthetic", *own_files) or has_own_ids)
    if run.data.kind == "arrays":
        touch("ostia_monthly.nc")
    if run.data.kind in ("table", "text_table", "images") or has_own_ids:
        touch(run.data.train)
    if name:
        assert describe_missing_files(run.data).endswith(f"\n  hpctrain data {name}")
        with pytest.raises(DataError, match=f"\n  hpctrain data {name}$"):
            find_required_files(run.data)
        touch(*(NOVELS_FILES if name == NOVELS else [f.path for f in DATASETS[name].files]))
    assert describe_missing_files(run.data) is None


def test_a_printed_example_keeps_the_comments_of_its_base_file(tmp_path, monkeypatch):
    monkeypatch.setattr(example_configs, "EXAMPLES_DIR", tmp_path)
    Path("a.toml").write_text(
        '# A.\n[model]\nkind = "cnn"\nhidden = 3  # gone\n[train]\nepochs = 1\n'
        "# kept\nthreads = 2\n[[sync]]\nevery = 1\n"
    )
    Path("b.toml").write_text(
        '# B.\nbase = "a.toml"  # a\n\n# why\n[model]\nkind = "mlp"\nwidths = [\n  1,  # first\n]\n'
        "[train]\nsteps = 2\n[[sync]]\nevery = 2\n[[sync]]\nevery = 3\n# last\n"
    )
    assert example_configs.render_example_config("b") == (
        "# B.\n#\n# The settings of a are included:\n# A.\n\n"
        '# why\n[model]\nkind = "mlp"\nwidths = [\n  1,  # first\n]\n\n'
        "[train]\n# kept\nthreads = 2\nsteps = 2\n\n"
        "[[sync]]\nevery = 2\n\n[[sync]]\nevery = 3\n# last\n"
    )


def test_the_short_list_shows_the_examples_that_the_index_recommends_first(capsys):
    assert run_command_line(["config", "--example"]) == 0
    table, footer = capsys.readouterr().out.split("\n\n")
    rows = [re.split(" {2,}", line) for line in table.splitlines()[1:]]
    first_section = (ROOT / "configs/README.md").read_text().split("\n## ")[1]
    assert [name for name, _, _ in rows] == re.findall(r"\[([\w-]+)\.toml\]", first_section)
    assert [name for name, _, _ in rows[:2]] == ["digits", "full"]
    assert len(rows) <= 10
    assert [name for name, _, purpose in rows if "slow network" in purpose] == ["gpt-many-nodes"]
    assert f"{len(CONFIGS) - len(rows)} more: hpctrain config --example all" in footer


def test_the_long_list_has_every_current_example_with_its_data_set(capsys):
    assert run_command_line(["config", "--example", "all"]) == 0
    table, footer = capsys.readouterr().out.split("\n\n")
    rows = [line.split(maxsplit=2) for line in table.splitlines()[1:]]
    assert footer.startswith("next: ")
    assert sorted(row[0] for row in rows) == sorted(path.stem for path in CONFIGS)
    assert ["fashion-adabatch", "fashion-mnist", "fashion-cnn with AdaBatch"] in rows


@pytest.mark.parametrize(
    ("argv", "message"),
    [(["digts"], "did you mean digits?"), (["digits", "--set", "seed=1"], "Save the example")],
)
def test_a_wrong_request_prints_no_example(argv, message, capfd, monkeypatch):
    monkeypatch.setattr("hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr))
    assert run_command_line(["config", "--example", *argv]) == 2
    output = capfd.readouterr()
    assert not output.out
    assert message in output.err


@pytest.mark.cold
@pytest.mark.slow
def test_check_warns_of_missing_data_without_torch():
    code = (
        "import sys; from hpctrain.cli.main import run_command_line as run; "
        "print(run(sys.argv[1:]), run([*sys.argv[1:], '--ranks=2']), run(['data', 'digits']), "
        "{'torch', 'mpi4py'} & set(sys.modules))"
    )
    argv = [
        "check",
        "configs/fashion-topk.toml",
        "--set",
        f"data.root={Path.cwd()}",
    ]
    done = subprocess.run(
        [sys.executable, "-c", code, *argv], cwd=ROOT, capture_output=True, text=True, timeout=60
    )
    assert "valid, but its data are missing" in done.stdout
    assert done.stdout.endswith("0 65 0 set()\n")
    assert done.stderr.count(f"hpctrain data fashion-mnist --root {Path.cwd()}\n") == 2


def test_missing_data_are_looked_for_in_the_environment_of_the_job(tmp_path):
    data = Text(train="text/tinyshakespeare.txt")
    environment = {"HPCTRAIN_DATA": str(tmp_path / "my data")}
    assert describe_missing_files(data, environment).endswith(
        f"tinyshakespeare --root '{tmp_path}/my data'"
    )
    touch("my data/text/tinyshakespeare.txt.gz")
    assert describe_missing_files(data, environment) is None
    assert describe_missing_files(data, {}) is not None


@pytest.mark.parametrize(
    "data",
    [
        ArrayFiles(inputs="a:x", targets="b:y"),
        ImageFolder(train="a", test="b"),
        NamedColumns(train="a", test="b", targets="y"),
    ],
)
def test_missing_user_files_are_reported_without_a_download_command(data):
    touch("a")
    assert describe_missing_files(data).startswith(
        f"data not found in {Path.cwd()}: b. Set data.root"
    )
    assert "hpctrain data" not in describe_missing_files(data)
    touch("b")
    assert describe_missing_files(data) is None


@pytest.mark.parametrize(
    ("key", "typed_name", "advice"),
    [
        ("model.kind", "transformers.AutoModel.from_pretrained", "transformers:AutoModel.from_pre"),
        ("model.kind", "torchvision.models.resnet18", "torchvision.models:resnet18"),
        ("model.kind", "mine:net()", "mine:net"),
        ("model.kind", "src/mine.py:net", None),
        ("evaluate.metrics", "mine.Scores.f1", "mine:Scores.f1"),
        ("evaluate.metrics", "my-scores.f1", None),
    ],
)
def test_an_error_suggests_a_spelling_only_if_it_is_valid(key, typed_name, advice):
    with pytest.raises(ConfigError) as error:
        load_config(None, [f"{key}={typed_name}"])
    message = str(error.value).partition(f'"{typed_name}"')[2]
    assert f'"{advice}' in message if advice else "write" not in message


def test_a_dotted_name_is_resolved_unless_it_leads_into_the_standard_library():
    assert import_user_function("data", "torch:nn.Identity") is torch.nn.Identity
    with pytest.raises(ConfigError, match='write "torch.nn:Identity.forward"'):
        import_user_function("data", "torch.nn.Identity:forward")
    with pytest.raises(ConfigError, match="Python's standard library"):
        import_user_function("data", f"{__name__}:sys.path.copy")


@pytest.mark.slow
def test_a_wheel_built_from_the_sdist_has_the_examples(tmp_path):
    source = tmp_path / "source"
    for name in ("pyproject.toml", "MANIFEST.in", "README.md", "tools/fresh_build.py"):
        touch(source / name)
        shutil.copy(ROOT / name, source / name)
    touch(source / "hpctrain/config/__init__.py")
    (source / "hpctrain/__init__.py").write_text('__version__ = "1"\n')
    shutil.copytree(ROOT / "configs", source / "configs")
    link = "hpctrain/config/examples"
    (source / link).symlink_to((ROOT / link).readlink())

    def build(kind, folder):
        code = f"from setuptools.build_meta import build_{kind} as build; build({str(tmp_path)!r})"
        subprocess.run([sys.executable, "-c", code], cwd=folder, check=True, timeout=60)

    build("sdist", source)
    subprocess.run(["tar", "-xf", "hpctrain-1.tar.gz"], check=True, timeout=60)
    build("wheel", tmp_path / "hpctrain-1")
    with zipfile.ZipFile("hpctrain-1-py3-none-any.whl") as wheel:
        for path in CONFIGS:
            assert wheel.read(f"{link}/{path.relative_to(ROOT / 'configs')}") == path.read_bytes()
