"""Checks of the files of a release. tests/system/tests/packaging.rs starts them."""
