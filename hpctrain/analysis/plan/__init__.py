"""Predicts step time and cost for other node counts and communication methods (`hpctrain plan`)."""
