"""Top-k or dense sums, by the seconds of exchanges."""

import pytest

from hpctrain.exchange.topk.dense_fallback import Switch
from hpctrain.transport.threads import run_threads


def forms_of_steps(seconds, steps):
    """Whether each step was dense; `seconds(step, dense)` are those of the slower of two ranks."""

    def program(comm):
        switch, found = Switch(1.1, 0.01, 1, comm), []
        for step in range(steps):
            found.append(switch.whole[0])
            step_s = seconds(step, found[-1]) * (1.0 if comm.rank else 0.5)
            switch.learn(step_s, [step_s], [0.0])
        return found

    one, other = run_threads(2, program)
    assert one == other
    return one


@pytest.mark.parametrize("faster", [False, True])
@pytest.mark.parametrize("late", [*range(2, 8), *range(405, 411)])
def test_a_late_rank_in_a_step_of_a_trial_changes_no_choice(faster, late):
    def seconds(step, dense):
        return (1.0 if dense == faster else 3.0) + 100.0 * (step == late)

    found = forms_of_steps(seconds, 800)
    assert (not faster) in found[405:411]  # the retry
    assert set(found[8:405] + found[411:]) == {faster}


def test_a_link_that_has_changed_changes_the_form():
    found = forms_of_steps(lambda step, dense: 1.0 if dense == (step > 100) else 3.0, 800)
    assert set(found[7:407]) == {False}
    assert found[407:411] == [False, True, False, True]
    assert set(found[411:]) == {True}
