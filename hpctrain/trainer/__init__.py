"""The built-in training loop of `hpctrain train`.

Read in this order:

- `entrypoint.py` starts a training run, and `trainer_builder.py` builds its `Trainer`.
- `trainer.py` has the training loop, and `train_step.py` one step and its collectives.
- `training_context.py` holds the model, optimizer, gradient communication, data loader and more.
- `evaluator.py` validates the model.
"""
