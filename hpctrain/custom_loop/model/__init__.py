"""The state that hpctrain keeps for each model: gradient exchange, RNG state and step times."""
