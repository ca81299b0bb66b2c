"""Files of a newer hpctrain end the start with one sentence."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.errors import DataError, NewerFormatError, check_format_version


@pytest.mark.parametrize("version", [None, 1, 2])
def test_known_format_versions_are_accepted(version):
    check_format_version(version, 2, Path("run/status.json"))


@pytest.mark.parametrize("version", [3, "2b"])
def test_an_unknown_format_names_the_file_and_the_remedy(version):
    with pytest.raises(
        NewerFormatError, match=rf"run/status.json.*newer.*{version}.*up to 2"
    ) as caught:
        check_format_version(version, 2, Path("run/status.json"))
    assert caught.value.exit_code == 65
    assert not isinstance(caught.value, DataError), "else the file counts as damaged and is passed"
