"""A callback finds its framework under any of its names, or says what to install."""

import json

import pytest

from hpctrain.callbacks.framework_base import import_framework
from hpctrain.errors import BackendError


def test_the_name_that_the_script_has_imported_is_preferred():
    assert import_framework("some-package", "tabnanny", "json") is json


def test_a_missing_framework_names_its_package():
    with pytest.raises(BackendError, match="pip install some-package"):
        import_framework("some-package", "no_such_module.pytorch")
