"""Fuzz every parser of hpctrain: each input gives a result or a clean error within 2 s.

Small valid samples are mutated by seed. HPCTRAIN_MISTAKES=50 tries 50 times as many.
"""

from __future__ import annotations

import ast
import gzip
import importlib
import json
import os
import random
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import save_file
from torch import nn

import hpctrain
from hpctrain.analysis.experiment_trackers import ExperimentTracker, upload_run_metrics
from hpctrain.analysis.plan.network import load_measured_link, parse_network_link
from hpctrain.analysis.report.run_comparison import build_comparison_table, format_text_table
from hpctrain.analysis.report.run_history import load_run_history
from hpctrain.config.loader import load_config as load_config
from hpctrain.data import ArrayFiles, CifarBinary, Idx, ImageFolder, Libsvm, Text
from hpctrain.data.sources import digits
from hpctrain.doctor import filesystem_type, job_allocation
from hpctrain.errors import HpctrainError
from hpctrain.launch import container_image, job_monitor, job_spec
from hpctrain.launch.site_profile import load_site_profile
from hpctrain.launch.sweep_grid import expand_search_grid
from hpctrain.models.warm_start import load_initial_weights
from hpctrain.research.batch.replay_policy import read_batch_plan_file
from hpctrain.runs import environment_info, status_text
from hpctrain.runs.checkpoint import manifest, restore
from hpctrain.runs.file_formats import check_run_format_versions
from hpctrain.runs.lock.lock_owner import LockOwner
from hpctrain.runs.schedulers import commands
from hpctrain.runs.schedulers.registry import SCHEDULERS
from hpctrain.transport import network_hierarchy, numa
from hpctrain.units import parse_duration_option, parse_duration_s
from tests.support.data_files import idx_bytes, load, random_images, write_cifar, write_mnist
from tests.support.trained import trained

MORE = int(os.environ.get("HPCTRAIN_MISTAKES", "1"))
LIMIT_S = 2.0

WORDS = ["0", "-1", "1e999", "-1e-999", "nan", "inf", "null", "true", "[]", "{}", '""', "'", ","]
WORDS += [":", "=", ".", "-", "/", "#", "[", "}", "~", "$HOME", "..", "%s", "\\", "\\u0000", "\0"]
WORDS += ["9" * 5000, str(2**31), str(2**63), str(2**64), "\n", "\r\n", "\x1b[2J", " " * 99]
WORDS += ["é", "\ufeff", "\u2028", "٣", "1_0", "0x1", "[" * 3000]
VALUES = (None, True, -1, 0, 2**70, 1e308, float("nan"), "", "x", "9" * 5000, "\x1b[2J", [], {})
VALUES += ([[]], {"a": {"b": [1]}}, [None] * 3, {"": 0})


def mutate(draw: random.Random, content: bytes) -> bytes:
    """Return the content with one to three random mutations."""
    data = bytearray(content)
    for _ in range(draw.randint(1, 3)):
        at, length = draw.randrange(len(data) + 1), draw.choice((1, 2, 9, 99))
        piece = data[at : at + length]
        kind = draw.randrange(7)
        if kind == 0:
            del data[at:]
        elif kind == 1:
            del data[at : at + length]
        elif kind == 2:
            data[at:at] = piece * draw.choice((1, 2, 50))
        elif kind == 3:
            del data[at : at + length]
            to = draw.randrange(len(data) + 1)
            data[to:to] = piece
        elif kind == 4 and piece:
            data[at] = draw.randrange(256)
        elif kind == 5:
            data[at:at] = draw.choice(WORDS).encode()
        elif numbers := list(re.finditer(rb"\d+", data)):
            item = draw.choice(numbers)
            data[item.start() : item.end()] = draw.choice(WORDS).encode()
    return bytes(data)


def mutate_json(draw: random.Random, content: bytes) -> bytes:
    """Retype, remove or rename one value anywhere in a JSON text, or mutate its bytes."""
    if draw.random() < 0.3:
        return mutate(draw, content)
    tree = json.loads(content)
    holders = [[tree]]
    for holder in holders:
        values = holder.values() if isinstance(holder, dict) else holder
        holders += [value for value in values if isinstance(value, dict | list) and value]
    holder = draw.choice(holders[draw.random() > 0.05 :] or holders)
    key = draw.choice(list(holder) if isinstance(holder, dict) else range(len(holder)))
    kind = draw.randrange(8)
    if kind == 0:
        del holder[key]
    elif kind == 1 and isinstance(holder, dict):
        holder[draw.choice(VALUES[7:11])] = holder.pop(key)
    else:
        holder[key] = draw.choice(VALUES)
    return json.dumps(holders[0][0] if holders[0] else None).encode()


def mutate_lines(draw: random.Random, content: bytes) -> bytes:
    lines = content.splitlines(keepends=True)
    at = draw.randrange(len(lines))
    lines[at] = mutate_json(draw, lines[at]) + b"\n" * (draw.random() > 0.1)
    return b"".join(lines)


class TimeLimitExceeded(BaseException):
    """Raised on a timeout; the code under test does not catch it."""


def stop(*_: object) -> None:
    raise TimeLimitExceeded


def try_all(
    change: Callable[[random.Random, bytes], bytes],
    sample: bytes,
    use: Callable[[bytes], object],
    times: int,
    refusals: tuple[type[Exception], ...] = (),
) -> None:
    """Each changed sample is used, or refused by an HpctrainError, in 2 s of this core."""
    use(sample)
    before = signal.signal(signal.SIGPROF, stop)
    try:
        for seed in range(times * MORE):
            content = change(random.Random(seed), sample)
            signal.setitimer(signal.ITIMER_PROF, LIMIT_S)
            try:
                use(content)
            except (HpctrainError, *refusals):
                pass
            except BaseException as error:
                signal.setitimer(signal.ITIMER_PROF, 0)
                pytest.fail(f"seed {seed}: {type(error).__name__}: {error}\n{content[:3000]!r}")
            finally:
                signal.setitimer(signal.ITIMER_PROF, 0)
    finally:
        signal.signal(signal.SIGPROF, before)


# Data


def batches(config: Any) -> None:
    data = load(config)
    for part in (data.train, data.test):
        part.batch(np.arange(min(len(part), 3)), 0)


def npy(folder: Path, array: np.ndarray) -> bytes:
    np.save(folder / "sample.npy", array)
    return (folder / "sample.npy").read_bytes()


def data_cases(root: Path) -> dict[str, tuple[str, bytes, Any]]:
    """Name -> the file to change, what is right in it, the configuration."""
    write_mnist(root)
    write_cifar(root)
    pixels = root / "classes/cat/a.png"
    for name in ("cat", "dog"):
        for number in range(4):
            (root / "classes" / name).mkdir(parents=True, exist_ok=True)
            picture = Image.fromarray(random_images(1, (9, 9, 3), number)[0])
            picture.save(root / "classes" / name / f"{'abcd'[number]}.png")
    rows = np.random.default_rng(0).normal(size=(12, 3)).astype(np.float32)
    np.save(root / "y.npy", np.arange(12) % 2)
    np.savez(root / "both.npz", x=rows)
    keys: dict[str, Any] = {"root": str(root)}
    text = b"".join(b"%d 1:0.5 3:-2e1 17:%d # c\n" % (1 + i % 2, i) for i in range(12))
    images, labels = idx_bytes(random_images(40, (6, 5))), idx_bytes(np.arange(40) % 10)
    mnist = root / "mnist"
    for name in ("train-images-idx3-ubyte", "train-labels-idx1-ubyte"):
        (mnist / f"{name}.gz").unlink()
    (mnist / "train-images-idx3-ubyte").write_bytes(images)
    (mnist / "train-labels-idx1-ubyte").write_bytes(labels)
    cifar = root / "cifar-10-batches-bin/data_batch_1.bin"
    prose = "Größe und Maß, π und mehr. ".encode() * 20
    arrays = {**keys, "inputs": "x.npy", "targets": "y.npy"}
    return {
        "libsvm": ("a", text, Libsvm(**keys, train="a", test="a")),
        "idx images": ("mnist/train-images-idx3-ubyte", images, Idx(**keys)),
        "idx labels": ("mnist/train-labels-idx1-ubyte", labels, Idx(**keys)),
        "idx packed": ("mnist/train-images-idx3-ubyte", gzip.compress(images), Idx(**keys)),
        "cifar": (
            str(cifar.relative_to(root)),
            cifar.read_bytes(),
            CifarBinary(**keys, train_files=2, records_per_file=7),
        ),
        "text by bytes": ("t", prose, Text(**keys, train="t", context=8)),
        "text by characters": ("t", prose, Text(**keys, train="t", context=8, tokens="char")),
        "npy": ("x.npy", npy(root, rows), ArrayFiles(**arrays)),
        "npz": (
            "both.npz",
            (root / "both.npz").read_bytes(),
            ArrayFiles(**keys, inputs="both.npz:x", targets="y.npy"),
        ),
        "image": (
            str(pixels.relative_to(root)),
            pixels.read_bytes(),
            ImageFolder(**keys, train="classes", side=8, workers=0, test_fraction=0.25),
        ),
    }


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    root = tmp_path_factory.mktemp("mistakes")
    return root, data_cases(root)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["libsvm", "idx images", "idx labels", "idx packed", "cifar", "text by bytes"]
    + ["text by characters", "npy", "npz", "image"],
)
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # NumPy's, of .npz
def test_corrupted_data_files_load_or_give_a_clear_error(data, name):
    root, cases = data
    file, sample, config = cases[name]

    def use(content: bytes) -> None:
        (root / file).unlink(missing_ok=True)  # a mapped one may still be there
        (root / file).write_bytes(content)
        batches(config)

    try_all(mutate, sample, use, 120)
    use(sample)


@pytest.mark.slow
def test_libsvm_text_is_never_misread(data):
    """If a corrupted file is accepted, the loaded values are those in its text."""
    root, cases = data
    _, sample, config = cases["libsvm"]

    def use(content: bytes) -> None:
        (root / "a").write_bytes(content)
        train = load(config).train
        lines = content.removeprefix(b"\xef\xbb\xbf").split(b"\n")
        rows = [tokens for line in lines if (tokens := line.partition(b"#")[0].split())]
        expected = np.zeros((len(rows), train.inputs.shape[1]), np.float32)
        for row, tokens in enumerate(rows):
            for index, value in (word.split(b":") for word in tokens[1:]):
                expected[row, int(index) - 1] = float(value)
        np.testing.assert_array_equal(train.inputs, expected)

    try_all(mutate, sample, use, 200)


def test_a_corrupted_digits_file_loads_or_gives_a_clear_error(tmp_path, monkeypatch):
    sample = digits._FILE.read_bytes()
    monkeypatch.setattr(digits, "_FILE", tmp_path / "digits.npz")

    def use(content: bytes) -> None:
        digits._FILE.write_bytes(content)
        digits._read_digits.__wrapped__()

    try_all(mutate, sample, use, 40)


# A run's folder


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    tree = {
        "data": {"kind": "synthetic", "n_train": 64, "n_test": 16, "features": 3},
        "model": {"kind": "logistic"},
        "optimiser": {"kind": "sgd"},
        "lr": {"base": 0.1},
        "batch": {"kind": "cosine", "batch_global": 8, "batch_max": 32},
        "train": {"epochs": 2},
        "record": {"every_steps": 1, "progress": "none"},
    }
    folder = tmp_path_factory.mktemp("mistakes") / "run"
    shutil.copytree(trained(tree, [0]).folder, folder)
    (folder / "published.json").write_text('{"format": 1, "mlflow": {"id": "a", "step": 2}}')
    return folder


class NullListener(ExperimentTracker):
    def start_run(self, name: str, settings: dict[str, str], known: str | None) -> str:
        return known or "new"

    def log_metrics(self, points: list[Any]) -> None:
        for point in points:
            assert isinstance(point.step, int)

    def end_run(self, state: str) -> None:
        pass


def read_run_folder(run: Path) -> None:
    """Call everything that reads a run directory without changing what training needs."""
    for item in (
        check_run_format_versions,
        status_text.format_status,
        status_text.read_last_evaluation,
        job_monitor.render_live_status_screen,
        lambda run: format_text_table(*build_comparison_table([load_run_history(run)])),
        lambda run: upload_run_metrics(run, "mlflow", NullListener()),
        lambda run: load_config(run / "config.toml"),
        lambda run: read_batch_plan_file(run / "batch_plan.jsonl"),
        lambda run: environment_info.read_dataset_description(run / "env.json"),
        lambda run: LockOwner.from_file(run / "claims/00000001/owner.json"),
    ):
        with suppress(HpctrainError):
            item(run)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("status.json", mutate_json),
        ("metrics.jsonl", mutate_lines),
        ("batch_plan.jsonl", mutate_lines),
        ("config.toml", mutate),
        ("env.json", mutate_json),
        ("published.json", mutate_json),
        ("claims/00000001/owner.json", mutate_json),
    ],
)
def test_a_corrupted_run_folder_is_read_or_gives_a_clear_error(run, name, change, monkeypatch):
    monkeypatch.setattr(job_monitor, "detect_scheduler", lambda: None)
    file = run / name
    sample = file.read_bytes()

    def use(content: bytes) -> None:
        file.write_bytes(content)
        read_run_folder(run)

    try_all(change, sample, use, 60)
    file.write_bytes(sample)


@pytest.mark.parametrize("name", ["manifest.json", "state.json", "replicated.safetensors"])
def test_a_corrupted_checkpoint_loads_or_gives_a_clear_error(run, name):
    folder = manifest.list_checkpoints(run / "checkpoints")[0]
    file, sample = folder / name, (folder / name).read_bytes()

    def use(content: bytes) -> None:
        file.write_bytes(content)
        restore.load_checkpoint_states(manifest.verify_checkpoint(folder).path, 0, 1)

    try_all(mutate if name.endswith("s") else mutate_json, sample, use, 60)
    file.write_bytes(sample)


def test_corrupted_initial_weights_load_or_give_a_clear_error(tmp_path):
    module, file = nn.Linear(3, 2), tmp_path / "a.safetensors"
    save_file({name: value.numpy() for name, value in module.state_dict().items()}, file)

    def use(content: bytes) -> None:
        file.unlink()
        file.write_bytes(content)
        load_initial_weights(module, file)

    try_all(mutate, file.read_bytes(), use, 100)


# Configuration and options


def test_corrupted_toml_files_load_or_give_a_clear_error(tmp_path):
    source = Path(hpctrain.__file__).with_name("digits.toml").read_bytes()

    def use(content: bytes) -> None:
        (tmp_path / "a.toml").write_bytes(content)
        load_config(tmp_path / "a.toml")

    try_all(mutate, source, use, 100)
    profile = b'scheduler = "slurm"\nchunk = ["a=1"]\nmemory = "64G"\n[environment]\nA = "1"\n'

    def use_site(content: bytes) -> None:
        (tmp_path / "a.toml").write_bytes(content)
        load_site_profile(str(tmp_path / "a.toml"))

    try_all(mutate, profile, use_site, 100)


OPTIONS: dict[str, tuple[str, Callable[[str], object]]] = {
    "--set": ("lr.base=0.1", lambda text: load_config(None, [text])),
    "--set of a list": ("model.channels=[16, 32]", lambda text: load_config(None, [text])),
    "--time": ("1-02:30:00", job_spec.parse_time_limit),
    "--time with a unit": ("90.5m", job_spec.parse_time_limit),
    "--signal-lead": ("90s", lambda text: parse_duration_option("--signal-lead", text)),
    "--mem": ("64 GiB", job_spec.parse_memory_size),
    "--seeds": ("1,2,5-7", job_spec.parse_seeds),
    "--env": ("A=b", lambda text: job_spec.parse_env_assignments([text])),
    "--launcher": (
        "srun --mpi='a b'",
        lambda text: job_spec.split_command_line("--launcher", text),
    ),
    "--grid": ("lr.base=0.1,[1, 2],'a,b'", lambda text: expand_search_grid([text], (1, 2))),
    "--link": ("25gbit,2us", parse_network_link),
    "groups": ("nodes:2", lambda text: SOME.group_ranks(text)),
}
SOME = network_hierarchy.HardwareHierarchy(
    network_hierarchy.Topology.from_node_labels("aabb"),
    network_hierarchy.NetworkSwitchPaths(None, "none"),
    (0, 0, None, 1),
)


@pytest.mark.slow
@pytest.mark.parametrize("option", OPTIONS)
def test_garbled_options_parse_or_give_a_clear_error(option):
    sample, parse = OPTIONS[option]
    try_all(mutate, sample.encode(), lambda text: parse(text.decode(errors="replace")), 250)


def test_garbled_durations_parse_or_raise_value_error():
    for sample in ("90", "1.5h", "2-01:30:00"):
        try_all(
            mutate,
            sample.encode(),
            lambda text: parse_duration_s(text.decode(errors="replace")),
            150,
            (ValueError,),
        )


# Answers of other programs

SINFO = "batch*|1-00:00:00|4|64|257000+|gpu:a100:4\nlong|infinite|2|64|0|(null)\n"
QSTAT = {
    "Jobs": {
        "1.a": {
            "comment": "Not Running",
            "Resource_List": {"walltime": "01:00:00"},
            "resources_used": {"walltime": "00:10:00"},
        }
    }
}
DOCTOR = {
    "nodes": 2,
    "findings": [
        {
            "check": "allreduce_cross",
            "values": {"ranks": 2, "seconds": {"8": 1e-5, "1000": 1e-4, "99999": 1e-3}},
        }
    ],
}


def test_garbled_scheduler_output_parses_or_gives_a_clear_error(tmp_path, monkeypatch):
    slurm = {"SLURM_JOB_ID": "1", "SLURM_JOB_NUM_NODES": "2"}
    address = {"SLURM_TOPOLOGY_ADDR": "s.a", "SLURM_TOPOLOGY_ADDR_PATTERN": "switch.node"}

    def doctor(text: str) -> None:
        (tmp_path / "doctor.json").write_text(text)
        load_measured_link(tmp_path / "doctor.json")

    def hosts(text: str) -> None:
        (tmp_path / "nodes").write_text(text, errors="surrogateescape")
        names = {"PBS_JOBID": "1", "PBS_NODEFILE": str(tmp_path / "nodes")}
        assert answered("", lambda: job_allocation.detect_job_allocation(names))

    def answered(text: str, use: Callable[[], object]) -> object:
        done = subprocess.CompletedProcess([], 0, text, "")
        with monkeypatch.context() as patched:
            patched.setattr(commands.subprocess, "run", lambda *_, **__: done)
            return use()

    def scheduler(name: str) -> None:
        item = SCHEDULERS[name]
        item.describe_job("12")
        item.list_user_jobs()
        item.list_pending_jobs("fit", "")
        list(item.inspect_cluster({})[1])

    def switches(text: str) -> None:
        result = {**address, "SLURM_TOPOLOGY_ADDR": text, "SLURMD_NODENAME": "a"}
        network_hierarchy.resolve_switch_paths(
            [network_hierarchy.SlurmTopologyAddress.from_env("a", result)],
            network_hierarchy.Topology.from_node_labels("a"),
        )

    as_text: list[tuple[str, Callable[[str], object]]] = [
        (
            "1-00:10:05",
            lambda text: answered(text, lambda: job_allocation.detect_job_allocation(slurm)),
        ),
        (
            "12 12 RUNNING, start 2026-01-01T00:00:00, None\n",
            lambda text: answered(text, lambda: scheduler("slurm")),
        ),
        (SINFO, lambda text: answered(text, lambda: scheduler("slurm"))),
        ("s.a", switches),
        (
            "/dev/sda1 /a\\040b ext4 rw 0 0\n",
            lambda text: filesystem_type.find_filesystem_type(Path("/a"), text),
        ),
        ("0-3,8", numa.parse_cpu_list),
        ("node1\nnode1\nnode2\n", hosts),
    ]
    as_json: list[tuple[object, Callable[[str], object]]] = [
        (
            QSTAT,
            lambda text: answered(
                text, lambda: job_allocation.detect_job_allocation({"PBS_JOBID": "1.a"})
            ),
        ),
        (QSTAT, lambda text: answered(text, lambda: scheduler("pbs"))),
        (DOCTOR, doctor),
        ({"data": {"attributes": {"labels": {"a": "b"}}}}, container_image._parse_labels),
    ]
    for sample, use in as_text:
        try_all(mutate, sample.encode(), lambda t, u=use: u(t.decode(errors="replace")), 80)
    for tree, use in as_json:
        sample = json.dumps(tree).encode()
        try_all(mutate_json, sample, lambda t, u=use: u(t.decode(errors="replace")), 80)


# Regular expressions


def find_regexes() -> Iterator[tuple[str, str, Any]]:
    """Return each regular expression in the package: its location, function and pattern."""
    package = Path(hpctrain.__file__).parent
    for path in sorted(package.rglob("*.py")):
        source = path.read_text("utf-8")
        if not re.search(r"^\s*import re$", source, re.MULTILINE) or path.stem == "hvd":
            continue
        place = ".".join(path.relative_to(package.parent).with_suffix("").parts)
        names = vars(importlib.import_module(place))
        texts = [v for v in names.values() if isinstance(v, str | bytes) and len(v) < 300]
        for node in ast.walk(ast.parse(source)):
            if not isinstance(node, ast.Call) or ast.unparse(node.func) == "re.escape":
                continue
            if not (called := re.fullmatch(r"re\.(\w+)", ast.unparse(node.func))):
                continue
            try:
                yield place, called[1], eval(ast.unparse(node.args[0]), {**names, "re": re})
            except NameError:  # an argument: one of the patterns that the file names
                yield from (
                    (place, called[1], text) for text in texts if re.search(r"[*+{]", str(text))
                )


UNITS = ["1", "1 ", "1.", "1:", "1:1 ", "1:1e", "a", "a.", "-", "-1", "_", " ", "\n", '"', "<", "/"]
UNITS += [' id="', "<!--", "<svg ", "url(#", "# hpctrain ", "# hpctrain a, format ", ", format "]
UNITS += [
    "Open MPI v",
    "Open MPI v1",
    "os error ",
    "os error 1",
    "\\04",
    "a:",
    "a=",
    ".11",
    "step-1",
]


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_every_regular_expression_finishes_on_the_worst_text():
    """On 300 kB of text, a pattern with quadratic running time would run into the timeout."""
    result = list(find_regexes())
    assert len(result) > 30
    distinct = {(function, pattern): place for place, function, pattern in result}
    for (function, pattern), place in distinct.items():
        print(place)  # a timeout then shows which pattern it was
        use = "fullmatch" if function == "compile" else function
        compiled = re.compile(pattern)
        for unit in UNITS:
            text = unit * (300_000 // len(unit)) + "\0"
            sample_text = text if isinstance(compiled.pattern, str) else text.encode()
            getattr(compiled, use)(*([""] if use == "sub" else []), sample_text)
