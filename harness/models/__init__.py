"""Generated tests of real processes. The long suites run them."""
