"""Daymark's benchmarks, model-based tests, test runners and release packaging. CONTRIBUTING.md has the layout."""
import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
TOOLS = Path(os.environ.get("DAYMARK_TOOLS_DIR") or Path.home() / ".cache/daymark-tools")
