"""The `hpctrain` command line: one module per subcommand, all registered in main.py."""
