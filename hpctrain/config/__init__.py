"""Load, merge and validate run configurations from TOML files, dictionaries and `--set`."""
