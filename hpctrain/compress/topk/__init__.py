"""Top-k selection (`select.py`), its residual (`error_feedback.py`) and sparse messages."""
