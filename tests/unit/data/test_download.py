"""`hpctrain data`, against a server and a proxy on this machine. No publisher is contacted."""

from __future__ import annotations

import errno
import hashlib
import lzma
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.config.example_configs import list_example_configs
from hpctrain.config.loader import load_config
from hpctrain.data import dataset_registry, download
from hpctrain.data.dataset_registry import DATASETS, DownloadableDataset, DownloadableFile
from tests.support.data_files import load as load_data

ROOT = Path(__file__).resolve().parents[3]
CONTENT = b"0123456789" * 100
TARGET = Path("set/a.txt")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        with suppress(ConnectionError):
            self.server.answer(self)

    def reply(self, body, length=None, status=200):
        self.send_response(status)
        self.send_header("Content-Length", str(length or len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextmanager
def serving():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.requests = f"http://127.0.0.1:{server.server_port}", []
        server.answer = lambda handler: handler.reply(CONTENT)
        server.closing = threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()


@pytest.fixture(autouse=True)
def server(tmp_path, monkeypatch):
    """The publisher of a data set "set". Every other data set is taken out of the catalogue."""
    monkeypatch.chdir(tmp_path)
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or name.startswith("HPCTRAIN_DATA"):
            monkeypatch.delenv(name)
    with serving() as server:
        checksum = hashlib.sha256(CONTENT).hexdigest()
        server.file = DownloadableFile(str(TARGET), f"{server.url}/a", 1000, "sha256", checksum)
        monkeypatch.setattr(
            dataset_registry, "DATASETS", {"set": DownloadableDataset("set", "", (server.file,))}
        )
        yield server


@pytest.fixture
def data(capsys, monkeypatch):
    """Runs the command; returns its exit code and all that it printed."""

    def run(*argv):
        monkeypatch.setattr(
            "hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr)
        )
        return run_command_line(["data", *argv]), "".join(capsys.readouterr())

    return run


def files():
    return sorted(str(path) for path in Path().rglob("*") if path.is_file())


def stall(handler):
    handler.reply(CONTENT[:500], 1000)
    handler.server.closing.wait(30)


def test_a_file_is_downloaded_once_and_a_differing_one_is_not_replaced(server, data):
    assert data("set")[0] == 0
    assert data("set") == (0, f"{TARGET.absolute()}: already there, checksum correct\n")
    assert server.requests == ["/a"]
    TARGET.write_bytes(CONTENT[:-1] + b"x")
    assert data("set")[0] == 2
    assert TARGET.read_bytes() == CONTENT[:-1] + b"x"
    TARGET.unlink()
    assert data("set")[0] == 0
    assert TARGET.read_bytes() == CONTENT
    assert files() == [str(TARGET)]
    Path("plain").touch()
    assert TARGET.stat().st_mode == Path("plain").stat().st_mode, "colleagues may read it"


def test_a_compressed_local_copy_is_not_downloaded_again(server, data):
    TARGET.parent.mkdir()
    Path(f"{TARGET}.xz").write_bytes(lzma.compress(CONTENT))
    assert data("set")[0] == 0
    assert not server.requests


def test_downloads_go_to_the_folder_that_training_searches(data, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_DATA", "site")
    assert "data.root" not in data("set")[1]
    assert "data.root" in data("set", "--root", "other")[1]
    assert files() == ["other/set/a.txt", "site/set/a.txt"]


def test_an_empty_copy_that_shadows_a_good_one_is_replaced(data, monkeypatch):
    assert data("set")[0] == 0
    monkeypatch.setenv("HPCTRAIN_DATA", "site")
    assert "already there" in data("set")[1]
    Path("site/set").mkdir(parents=True)
    Path("site", TARGET).touch()
    assert data("set")[0] == 0
    assert Path("site", TARGET).read_bytes() == CONTENT


def test_a_mirror_has_the_layout_of_a_data_folder(server, data, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_DATA_MIRROR", f"{server.url}/variable/")
    assert data("set", "--root", "a")[0] == 0
    assert data("set", "--root", "b", "--mirror", f"{server.url}/option")[0] == 0
    assert data("set", "--mirror", Path("a").absolute().as_uri())[0] == 0
    assert server.requests == ["/variable/set/a.txt", "/option/set/a.txt"]
    assert TARGET.read_bytes() == CONTENT


@pytest.mark.parametrize("form", ["{}", "ftp://{}", "http://me:secret@{}", "http://{}x", "file://"])
def test_a_mirror_that_is_no_base_url_is_refused(form, server, data):
    code, output = data("set", "--mirror", form.format(server.url.removeprefix("http://")))
    assert (code, server.requests) == (2, [])
    assert "must be a base URL" in output
    assert "secret" not in output


def test_proxy_variables_apply(server, data, monkeypatch):
    with serving() as proxy:
        monkeypatch.setenv("http_proxy", proxy.url.replace("//", "//me:secret@"))
        assert data("set", "--root", "a")[0] == 0
        assert (proxy.requests, server.requests) == ([f"{server.url}/a"], [])
        proxy.answer = lambda handler: handler.reply(b"", status=407)
        code, output = data("set")
        assert code == 65
        assert "407 Proxy Authentication Required (through the proxy of $http_proxy)" in output
        assert "secret" not in output
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        assert data("set")[0] == 0
        assert server.requests == ["/a"]


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (lambda handler: handler.reply(CONTENT[:500], 1000), "ended after 500 of 1,000 bytes"),
        (lambda handler: handler.reply(CONTENT[::-1]), "is not the published file: 1,000 bytes"),
        (lambda handler: handler.reply(b"<html>"), "is not the published file: 6 bytes"),
        (lambda handler: handler.reply(CONTENT * 2, 10**12), "file: over 1,000 bytes"),
        (lambda handler: handler.reply(b"", status=404), "the server answered 404"),
        (lambda handler: None, "closed connection without response"),
        (stall, "no answer for 0.2 s"),
    ],
)
def test_a_failed_download_keeps_the_existing_file(answer, message, server, data, monkeypatch):
    if answer is stall:
        monkeypatch.setattr(download, "TIMEOUT_S", 0.2)
    server.answer = answer
    TARGET.parent.mkdir()
    TARGET.touch()  # any other file is refused before the download
    code, output = data("set")
    assert code == 65
    assert message in output
    assert files() == [str(TARGET)]
    assert TARGET.read_bytes() == b""


def test_a_full_disk_leaves_no_partial_file(data, monkeypatch):
    def full(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    code, output = data("set")
    assert (code, files()) == (73, [])
    assert "No space left on device" in output


def test_two_downloads_at_once_give_one_whole_file(server):
    halfway = threading.Barrier(2, timeout=30)

    def in_halves(handler):
        handler.reply(CONTENT[:500], 1000)
        halfway.wait()
        handler.wfile.write(CONTENT[500:])

    server.answer = in_halves
    arguments = (server.file, server.file.url, Path(), lambda _: None)
    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(download.download, *arguments) for _ in range(2)]
    assert [future.result() for future in futures] == [TARGET, TARGET]
    assert (files(), TARGET.read_bytes()) == ([str(TARGET)], CONTENT)


def test_a_stale_partial_download_is_removed(data):
    TARGET.parent.mkdir()
    Path("set/.a.txt.part-old").touch()
    os.utime("set/.a.txt.part-old", (0, 0))
    assert data("set")[0] == 0
    assert files() == [str(TARGET)]


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_leaves_no_partial_file(number, server, tmp_path):
    requested = threading.Event()
    server.answer = lambda handler: (requested.set(), stall(handler))
    code = (
        "import signal; signal.signal(signal.SIGINT, signal.default_int_handler); "
        "from hpctrain.__main__ import main; main()"
    )
    argv = ["data", "w8a", "--mirror", server.url, "--root", str(tmp_path)]
    with subprocess.Popen(
        [sys.executable, "-c", code, *argv], cwd=ROOT, stderr=subprocess.PIPE, text=True
    ) as process:
        assert requested.wait(60)
        assert len(files()) == 1
        process.send_signal(number)
        assert "Traceback" not in process.communicate(timeout=60)[1]
    assert (process.returncode, files()) == (128 + number, [])


def test_a_terminal_shows_progress(data, monkeypatch):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    assert "1.0/1.0 kB" in data("set")[1]


def test_a_bundled_missing_or_unknown_name_downloads_nothing(server, data):
    assert data("digits") == (0, "the example digits needs no download\n")
    assert [line.split()[0] for line in data()[1].splitlines()] == ["set", "novels"]
    assert data("sett")[0] == 2
    assert not server.requests


def test_the_documented_commands_build_the_corpus_of_the_novels_example(data):
    code, output = data("novels-gpt")
    assert code == 65
    for split, end in (("train", ""), ("valid", "é")):
        Path("books", split).mkdir(parents=True)
        Path("books", split, "a.txt").write_text("It was.\r\n" * 50 + end, encoding="utf-8")
    commands = [line.strip() for line in output.splitlines() if line.startswith("  ")]
    assert "\n".join(commands) in (ROOT / "configs/README.md").read_text()
    subprocess.run(["sh", "-ec", "\n".join(commands)], check=True, timeout=60)
    assert load_data(load_config(list_example_configs()["novels-gpt"]).run.data).spec.n_outputs == 8
    assert data("novels")[0] == 0


@pytest.mark.slow
@pytest.mark.data
@pytest.mark.parametrize("name", ["fashion-mnist", "tinyshakespeare", "a9a", "w8a"])
def test_the_checksums_are_those_of_the_real_files(name, data_root):
    assert all(download.find_verified_download(file, [data_root]) for file in DATASETS[name].files)
