"""The measurements of `hpctrain calibrate` and `hpctrain diversity`."""
