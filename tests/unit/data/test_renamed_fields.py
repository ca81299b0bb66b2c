"""The fields of `DataSets` that 0.8.0 has renamed still work under their released names."""

from __future__ import annotations

from dataclasses import replace

import pytest

from hpctrain.data.spec import DataSets


@pytest.mark.parametrize(("old", "new"), [("doubt", "class_error"), ("question", "hint")])
def test_a_released_name_sets_and_reads_the_renamed_field(old, new):
    data = DataSets([1], [2], None, **{old: "given"})
    assert data == DataSets([1], [2], None, **{new: "given"})
    assert getattr(data, old) == "given"
    assert getattr(replace(data, **{old: "replaced"}), new) == "replaced"
    setattr(data, old, "assigned")
    assert getattr(data, new) == "assigned"
