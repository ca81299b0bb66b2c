"""The choice between top-k and a dense all-reduce follows the measured times."""

import pytest

from hpctrain.exchange.topk.dense_fallback import DenseAllreduceFallback
from hpctrain.transport.threads import run_threads


def simulate_modes(seconds, steps):
    """Return True for each dense step; `seconds(step, dense)` is the slower rank's time."""

    def program(comm):
        switch, modes = DenseAllreduceFallback(1.1, 0.01, 1, comm), []
        for step in range(steps):
            modes.append(switch.is_dense[0])
            step_s = seconds(step, modes[-1]) * (1.0 if comm.rank else 0.5)
            switch.record_step_times(step_s, [step_s], [0.0])
        return modes

    first, other = run_threads(2, program)
    assert first == other
    return first


@pytest.mark.parametrize("faster", [False, True])
@pytest.mark.parametrize("late", [*range(2, 8), *range(405, 411)])
def test_one_slow_trial_step_does_not_change_the_chosen_mode(faster, late):
    def seconds(step, dense):
        return (1.0 if dense == faster else 3.0) + 100.0 * (step == late)

    modes = simulate_modes(seconds, 800)
    assert (not faster) in modes[405:411]  # the retry
    assert set(modes[8:405] + modes[411:]) == {faster}


def test_a_changed_link_speed_switches_the_mode():
    modes = simulate_modes(lambda step, dense: 1.0 if dense == (step > 100) else 3.0, 800)
    assert set(modes[7:407]) == {False}
    assert modes[407:411] == [False, True, False, True]
    assert set(modes[411:]) == {True}


@pytest.mark.parametrize("chosen", [False, True])
def test_a_gain_below_the_hysteresis_does_not_switch_the_mode(chosen):
    def seconds(step, dense):
        if dense == chosen:
            return 1.0
        return 3.0 if step < 100 else 0.95

    modes = simulate_modes(seconds, 500)
    assert (not chosen) in modes[405:411]  # the retry
    assert set(modes[411:]) == {chosen}
