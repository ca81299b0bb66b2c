"""What scripts get that keep their own loop: `hpctrain.attach`, `share` and `sync.track`."""
