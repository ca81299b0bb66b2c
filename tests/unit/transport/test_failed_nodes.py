"""The ranks tell the job script which nodes made the run fail."""

import socket

import pytest

from hpctrain.transport.failure_detection.failed_nodes import FAILED_NODES_ENV, record_failed_nodes


@pytest.mark.parametrize(
    ("hosts", "n_nodes", "recorded"),
    [
        (["n2.site.example", "n2.site.example"], 2, "n2\n"),
        (["n3", "n1"], 4, "n1\nn3\n"),
        (["n1", "n2", "n3"], 4, ""),
        (["n1"], 1, ""),
        ([], 4, ""),
    ],
)
def test_failed_nodes_are_recorded_only_if_they_are_a_minority(
    hosts, n_nodes, recorded, tmp_path, monkeypatch
):
    path = tmp_path / "nodes"
    own_file = tmp_path / f"nodes.{socket.gethostname()}"
    own_file.write_text("earlier\n")
    monkeypatch.setenv(FAILED_NODES_ENV, str(path))
    record_failed_nodes(hosts, n_nodes)
    assert own_file.read_text() == f"earlier\n{recorded}"


def test_a_file_that_cannot_be_written_does_not_keep_the_job_from_ending(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setenv(FAILED_NODES_ENV, str(tmp_path / "gone" / "nodes"))
    record_failed_nodes(["n1"], 2)
    assert "cannot avoid n1" in caplog.text
