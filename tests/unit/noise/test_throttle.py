"""The interval between noise measurements follows their cost in both directions."""

from types import SimpleNamespace

import pytest

from hpctrain.noise.noise_history import COST_LIMIT, NoiseMeasurementThrottle


@pytest.mark.parametrize(("share_of_limit", "interval"), [(0.2, 2), (0.5, 4), (1.5, 8)])
def test_the_interval_changes_only_if_the_cost_is_high_or_very_low(share_of_limit, interval):
    throttle = NoiseMeasurementThrottle(interval=4)
    for steps in (0, 50):
        cost_s = steps * share_of_limit * COST_LIMIT
        sums = SimpleNamespace(steps_profiled=0, steps_timed=steps, step_s=steps, measure_s=cost_s)
        throttle.update_interval(sums, ranks=1)
    assert throttle.interval == interval
