"""A secret reaches nothing that is shared, and its run still resumes. All secrets are made up."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
import torch

import hpctrain
from hpctrain import redaction
from hpctrain.analysis.experiment_trackers import read_flat_config
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config
from hpctrain.config.secrets import SECRETS_FILE, redact_config
from hpctrain.errors import ConfigError
from hpctrain.launch.sweep_grid import expand_search_grid
from hpctrain.params.state_serialization import deserialize, serialize
from hpctrain.redaction import MASK
from hpctrain.runs.log_files import log_to_file
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from hpctrain.transport.threads.rank_thread_scheduler import RankError
from tests.support import resuming

pytestmark = pytest.mark.slow

MODEL = """
from torch import nn

given = []

def gated(spec, token=None, url=""):
    given.append((token, url))
    return nn.Sequential(nn.Flatten(), nn.Linear(64, spec.n_outputs))
"""
URL = "https://me:made-up-password@example.org/a"
CONFIG = f"""
data.kind = "digits"
model.kind = "gated_model:gated"
model.args = {{ token = "made-up-first", url = "{URL}" }}
lr.base = 0.1
train.steps = 2
"""
RUN = Path("run")


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(redaction, "_remembered", set())
    Path("gated_model.py").write_text(MODEL)
    Path("my.toml").write_text(CONFIG)
    umask = os.umask(0o022)
    yield
    os.umask(umask)
    sys.modules.pop("gated_model", None)
    redaction.find_given_secrets.cache_clear()


def train(config="my.toml", *settings):
    loaded = load_config(config, settings)
    options = TrainCommandOptions(out=RUN, resume="auto")
    run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))


def last_given():
    return sys.modules["gated_model"].given[-1]


def files_with_secrets():
    files = (path for path in RUN.rglob("*") if path.is_file())
    return {path.name for path in files if b"made-up" in path.read_bytes()}


def private_files():
    return {path.name for path in RUN.rglob("*") if not path.stat().st_mode & 0o044}


def as_new_process(monkeypatch, *argv):
    monkeypatch.setattr(sys, "argv", ["train.py", *argv])
    redaction._remembered.clear()
    redaction.find_given_secrets.cache_clear()


def test_a_renewed_token_resumes_and_stays_in_one_private_file(capsys):
    train()
    train("my.toml", "model.args.token=made-up-second")  # complete, and no other experiment
    train("my.toml", "model.args.token=made-up-second", "train.steps=4")
    train(RUN / "config.toml", "train.steps=6")
    assert last_given() == ("made-up-second", URL)
    hpctrain.load(RUN)
    assert last_given() == ("made-up-second", URL)
    for command in ("report run", "status run", "config my.toml", "config my.toml --origin"):
        assert run_command_line(command.split()) == 0
    assert files_with_secrets() == {SECRETS_FILE}
    assert private_files() <= {SECRETS_FILE, "env.json", "env.attempt-1.json", "env.attempt-2.json"}
    assert SECRETS_FILE in private_files()
    assert "model.args" not in (RUN / "metrics.jsonl").read_text()
    assert "made-up" not in str((capsys.readouterr(), read_flat_config(RUN)))


def test_a_run_without_secrets_has_no_file_for_them():
    train("my.toml", "model.args.token=true", "model.args.url=https://example.org")
    assert not (RUN / SECRETS_FILE).exists()
    assert MASK not in (RUN / "config.toml").read_text()


def test_a_colleague_uses_the_model_and_trains_on_only_with_own_secrets(capsys):
    train()
    (RUN / SECRETS_FILE).unlink()  # as in the colleague's copy
    assert isinstance(hpctrain.load(RUN), torch.nn.Module)
    assert last_given() == (None, URL.replace("made-up-password", MASK))
    assert "model.args.token is a secret of the run's owner" in capsys.readouterr().err
    for command in ("report run", "status run", "export run copy.safetensors"):
        assert run_command_line(command.split()) == 0
    with pytest.raises(RankError, match=r"ConfigError: .* --set model\.args\.token=\.\.\."):
        train(RUN / "config.toml", "train.steps=4")
    own = ("model.args.token=made-up-own", f"model.args.url={URL}")
    train(RUN / "config.toml", "train.steps=4", *own)
    assert last_given() == ("made-up-own", URL)


def test_a_password_does_not_follow_an_edited_address():
    train()
    config = RUN / "config.toml"
    config.write_text(config.read_text().replace("example.org", "example.net"))
    assert load_config(config).run.model.args["url"] == f"https://me:{MASK}@example.net/a"


def test_a_run_that_stored_its_secrets_openly_is_reported_without_them_and_resumes(monkeypatch):
    train()
    (RUN / SECRETS_FILE).unlink()
    config = RUN / "config.toml"
    config.write_text(config.read_text().replace(MASK, "made-up-open"))
    change = 'model.args.token "made-up-old" -> "made-up-open"'
    note = {"kind": "note", "step": 2, "text": f"{change} from step 2", "settings": [change]}
    metrics = (RUN / "metrics.jsonl").read_text()
    (RUN / "metrics.jsonl").write_text(f"{metrics}{json.dumps(note)}\n")
    as_new_process(monkeypatch)
    for name in ("page.html", "rows.csv"):
        assert run_command_line(["report", "run", "--out", name]) == 0
        assert "made-up" not in Path(name).read_text()
    assert "made-up" not in str(read_flat_config(RUN))
    train(config, "train.steps=4")
    assert last_given()[0] == "made-up-open"
    assert files_with_secrets() == {SECRETS_FILE, "metrics.jsonl"}


def test_a_library_that_quotes_the_token_does_not_put_it_into_the_log():
    load_config("my.toml")
    log = Path("rank.log")
    with pytest.raises(RuntimeError), log_to_file(log, rank=0, size=1, attempt=1):
        raise RuntimeError("the server rejects " + "made-up-first")
    assert f"the server rejects {MASK}" in log.read_text()
    assert "made-up" not in log.read_text()


@pytest.mark.parametrize(
    "line",
    ['token = "made-up"', "token = made-up", "token: made-up", 'token = "made-up', f"a = {URL}"],
)
def test_the_error_for_a_wrong_line_does_not_quote_its_secret(line):
    Path("my.toml").write_text(f"{CONFIG}{line}\n")
    with pytest.raises(ConfigError) as error:
        load_config("my.toml")
    assert "made-up" not in str(error.value)


def test_words_of_the_data_are_no_secrets():
    tree = {"data": {"words": {"token": ["noun"], "password": ["weak"]}}}
    assert redact_config(tree) == tree


def test_the_folders_of_a_sweep_are_not_named_after_secrets():
    names = [run.name for run in expand_search_grid(["model.args.token=made-up-a,made-up-b"])]
    assert len(set(names)) == 2
    assert "made" not in str(names)


def test_a_scripts_tracked_arguments_get_the_renewed_secret(monkeypatch):
    def launch(token, stop_at=None):
        as_new_process(monkeypatch, "--token", token)
        args = {"token": token, "page_token": "0123456789abcdef" if stop_at else ""}
        script = resuming.Script(given={"args": args})
        run_threads(1, lambda comm: resuming.run(script, comm, RUN, stop_at))
        return args

    launch("made-up-first", stop_at=3)
    assert files_with_secrets() <= private_files()
    assert launch("made-up-second") == {"token": "made-up-second", "page_token": "0123456789abcdef"}


def test_state_and_output_keep_a_word_that_is_also_a_password(monkeypatch):
    monkeypatch.setenv("DB_PASSWORD", "training")
    monkeypatch.setenv("DATABASE_URL", "postgresql://me:digits@example.org")
    as_new_process(monkeypatch, "--password", "warmup")
    state = {"phases": ["warmup", "training"], "counts": {"training": 3}, "password": "warmup"}
    text, _ = serialize(state, "state", objects=True)
    assert redaction.redact_output("training on digits") == "training on digits"
    assert redaction.redact_output("rejected warmup") == f"rejected {MASK}"
    assert redaction.redact_given_secrets('["warmup"]', keep_words=True) == '["warmup"]'
    monkeypatch.setenv("DB_PASSWORD", "made-up-one")
    as_new_process(monkeypatch, "--password", "made-up-two")
    assert deserialize(text, []) == state | {"password": "made-up-two"}


def test_a_secret_inside_a_longer_text_is_not_saved_either(monkeypatch):
    def state(token):
        return {"argv": ["a.py", f"--token={token}", 3], "header": f"Bearer {token}"}

    as_new_process(monkeypatch, "--token=made-up-first")
    text, _ = serialize(state("made-up-first"), "state", objects=True)
    assert "made-up" not in text
    as_new_process(monkeypatch, "--token=made-up-second")
    assert deserialize(text, []) == state("made-up-second")


def test_a_saved_secret_is_found_again_by_its_name(monkeypatch):
    as_new_process(monkeypatch, "--api-key=made-up-first", URL)
    text, _ = serialize({"key": "made-up-first", "files": [URL]}, "state", objects=True)
    assert "made-up" not in text
    renewed = URL.replace("password", "renewed")
    as_new_process(monkeypatch, renewed, "--api-key", "made-up-second")
    assert deserialize(text, []) == {"key": "made-up-second", "files": [renewed]}
    as_new_process(monkeypatch)
    current = {"key": "from a file", "files": ["local"]}
    assert deserialize(text, [], current) == current
