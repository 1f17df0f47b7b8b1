"""The runner of the long suites. See docs/development/long-suites.md."""
