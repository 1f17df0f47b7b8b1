"""Makes the files of a release. scripts/package starts it."""
