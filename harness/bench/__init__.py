"""The benchmarks and the guard of cost. See docs/development/measuring.md."""
