"""Follows the README and the guides as printed, on machines made of namespaces."""
