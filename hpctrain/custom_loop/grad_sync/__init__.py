"""Gradient averaging for `hpctrain.attach`, driven by autograd hooks.

One backward pass goes through these modules:

1. `gradient_reducer.py` hooks every parameter and feeds its gradient to the gradient exchange.
2. `backward_hooks.py` queues a callback at the end of the pass, in which all ranks check that they
   are at the same point and finish the reduction.
3. `handles/attach_handle.py` runs the checks of `optimizer_step_checks.py` before the update.
"""
