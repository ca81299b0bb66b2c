"""Distributed training and checkpointing for scripts that have a custom training loop.

There are three entry points. Each has a module of its name, is exported as `hpctrain.NAME`, and
returns a `LoopHandle` for collectives, metrics and the end of the training.

- `attach(model, optimizer)` takes the place of DistributedDataParallel: it averages the gradients
  over all ranks in every `backward()`, optionally compressed. `share(loader)`, in the same module,
  splits every batch of a `DataLoader` across the ranks.
- `reconcile(model, optimizer, rule)` is local SGD and its relatives: every replica trains
  independently, and `optimizer.step()` synchronizes the parameters periodically.
- `track(model, optimizer, loader=loader)` is for a script with DDP, FSDP or a single process. It
  adds checkpoints, a clean stop before the time limit, and exact resume, and on request an
  exchange, rules and an adaptive batch size. The handles of `attach` and `reconcile` have a `track`
  too.

These subpackages implement them. Each imports only those below it:

- `handles`: the returned objects.
- `fsdp`: the exchange between the replicas of a sharded model.
- `ddp`: the communication hook and the set-up behind `track(..., exchange=, sync=)`.
- `grad_sync`: the autograd hooks and the gradient reducer behind `attach`.
- `checks`: warnings about the script.
- `resume`: checkpointing, stopping, restoring and metrics logging behind `track`.
- `variables`: what the loop has changed in the script's own variables.
- `batch_size`: the measurement of gradient diversity, and the adaptive batch size.
- `loader`: `DataLoader` wrappers that split batches across ranks and resume inside an epoch.
- `model`: the record of a model, with its exchange and random numbers.
- `replicas`: the synchronization rounds behind `reconcile` and `track(..., sync=)`.
- `updates`: the hooks on the optimizers, whose events all the others subscribe to.
- `core`: ranks, collectives, arguments and the watchdog.

In docstrings, "Collective" means that all ranks must make the call, in the same order. "Local"
means that the call does not communicate.
"""
