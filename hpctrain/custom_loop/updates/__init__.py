"""Finds out what a script's training loop does with its gradients and optimizers.

hooks.py              owns all optimizer hooks, and reports their events in a fixed order
pending_gradients.py  detects gradients that the loop discards
unapplied_check.py    detects gradients that a checkpoint would lose
counter.py            combines the steps of several optimizers into updates
"""
