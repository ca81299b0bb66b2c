"""What a run leaves in its folder while it goes on: lines, decisions, status."""
