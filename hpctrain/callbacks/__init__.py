"""Checkpoint and resume callbacks for PyTorch Lightning and the Hugging Face Trainer."""
