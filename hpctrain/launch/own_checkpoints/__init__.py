"""Runs a program that writes and loads its own checkpoints (`--checkpoints`).

These modules share a few terms:

    match       a file or folder that matches the pattern of `--checkpoints`
    save        the matches that form one checkpoint, such as one file for each rank
    torn        written only in part, because the program was killed meanwhile
    outlived    unchanged for some seconds while the program ran on, and so probably complete
    lead        the time that the program gets to save after its stop signal (`--signal-lead`)
"""
