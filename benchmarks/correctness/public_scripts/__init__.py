"""Resume tests on scripts from public repositories; only the added lines are stored here."""
