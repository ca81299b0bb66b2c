"""`DataLoader` wrappers that track their position, so that a run can resume inside an epoch.

`base.py` counts epochs and batches for both kinds of loader:

- `distributed.py` is the result of `hpctrain.share(loader)`. It splits every batch across the
  ranks, and `per_rank_loader.py` loads this rank's part.
- `resumable.py` instruments a loader that the script passes to `track` and shards itself.
  `sampler_state.py` replays its sampler.

`wrappers.py` finds the loader in a wrapper. `lookahead.py` repeats the batches that a wrapper has
fetched ahead, and `delivery_probe.py` measures how many these are. `collate_state.py` saves the
generators of a collate function.
"""
