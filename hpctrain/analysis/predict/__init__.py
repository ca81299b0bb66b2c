"""Applies the model of a configured run to new data: `hpctrain.load` and `hpctrain.predict`."""
