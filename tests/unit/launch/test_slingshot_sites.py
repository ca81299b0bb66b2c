"""The profiles for Slingshot let a DataLoader fork after MPI has started."""

from __future__ import annotations

import pytest

from hpctrain.launch.site_profile import load_site_profile


@pytest.mark.parametrize("site", ["frontier", "lumi-g", "pals-pbs", "polaris", "slingshot-slurm"])
def test_slingshot_profiles_set_the_fork_safety_variables(site):
    environment = load_site_profile(site, {}).environment
    assert environment["CXI_FORK_SAFE"] == environment["CXI_FORK_SAFE_HP"] == "1"
