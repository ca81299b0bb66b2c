"""Offline tools for runs: critical batch size, gradient diversity, planning and reports."""
