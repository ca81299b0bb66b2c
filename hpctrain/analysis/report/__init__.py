"""Reports on the metrics of runs: an HTML page, a terminal table, and CSV or JSON rows."""
