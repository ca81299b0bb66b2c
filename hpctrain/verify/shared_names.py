"""The names by which the processes of `hpctrain verify` pass on results. Imports no torch."""

# These two appear in the output of `--json`, so their values must stay.
CANNOT_COMPARE = "followed"
"""The check id of the warning that the script could not be recorded or replayed."""
OUTPUT_KEY = "said"
"""The key in a finding's `values` that holds the script's output or traceback."""

# Names of folders and files in the scratch directory.
FIRST_LAUNCH_DIR = "once"
"""Holds the ranks' traces of the script's first launch."""
RESUMED_LAUNCH_DIR = "again"
"""Holds the ranks' traces of a second launch, which may resume from the script's checkpoint."""
RECORDED_LAYER_DIR = "files"
"""Holds the files that the script writes in these two launches."""
SAVED_FILES_DIR = "saved"
"""Has an empty file for each checkpoint that the script saves in these two launches."""
FINDINGS_FILE = "found.json"
