"""Daymark's benchmarks, model-based tests, test runners and release packaging. CONTRIBUTING.md has the layout."""
import os
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
TOOLS = Path(os.environ.get("DAYMARK_TOOLS_DIR") or Path.home() / ".cache/daymark-tools")
# The packages of tests/tools/requirements.txt.
sys.path.append(str(TOOLS / "python"))
