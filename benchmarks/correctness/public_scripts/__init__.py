"""Scripts of public repositories with a few lines of hpctrain, which are all that stands here."""
