"""The training loop of a configured run (`hpctrain train`), and the parts that custom loops share.

Read in this order:

- `entrypoint.py` starts a run, and `trainer_builder.py` builds its `Trainer`.
- `trainer.py` has the training loop, and `train_step.py` one step with the order of its collectives.
- `training_context.py` holds the components: model, optimizer, gradient exchange, loader and others.
- `evaluator.py` validates the model.
- `control_plane.py` all-reduces losses, stop requests and checkpoint progress.
- `stop_request.py` handles SIGUSR1, SIGTERM, the walltime limit and the STOP file.
- `run_manager.py` owns the run folder, checkpoints and metrics, for custom loops too.
"""
