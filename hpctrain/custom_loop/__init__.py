"""Distributed training and checkpointing for scripts that have a custom training loop.

There are three entry points. Each has a module of its name, is exported as `hpctrain.NAME`, and
returns a `LoopHandle` (`base_loop_handle.py`) for collectives, metrics and the end of the training.

- `attach(model, optimizer)` takes the place of DistributedDataParallel: it averages the gradients
  over all ranks in every `backward()`, optionally compressed. `share(loader)`, in the same module,
  splits every batch of a `DataLoader` across the ranks.
- `reconcile(model, optimizer, rule)` is local SGD and its relatives: every replica trains
  independently, and `optimizer.step()` synchronizes the parameters periodically.
- `track(model, optimizer, loader=loader)` leaves the gradients to the script (DDP, FSDP or a single
  process) and adds checkpoints, a clean stop before the time limit, and exact resume. The handles
  of `attach` and `reconcile` offer the same as `sync.track(...)`.

Three subpackages implement them:

- `grad_sync`: the autograd hooks and the gradient reducer behind `attach`.
- `loader`: `DataLoader` wrappers that split batches across ranks and resume inside an epoch.
- `resume`: checkpointing, stopping, restoring and metrics logging behind `track`.

In docstrings, "Collective" means that all ranks must make the call, in the same order. "Local"
means that the call does not communicate.
"""
