"""The manual's procedures on real Kubernetes nodes."""
