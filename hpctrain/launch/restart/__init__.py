"""The part of a job script that runs in Python: what follows an attempt, and on which nodes."""
