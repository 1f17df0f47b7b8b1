"""One entry of the list of components, and where licence texts are kept."""
import dataclasses
import urllib.parse
from pathlib import Path

from harness import ROOT

COMMON_LICENCES = Path("/usr/share/common-licenses")
# For components that come without their text.
LICENCES = ROOT / "packaging/release/licences"


@dataclasses.dataclass
class Component:
    name: str
    version: str
    licence: str
    purl: str
    texts: list[str]
    sha256: str | None = None
    # For the libraries of image and archive: Debian's source package, with its version.
    debian_source: str | None = None


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace").strip()


def purl(kind: str, name: str, version: str) -> str:
    return f"pkg:{kind}/{name}@{urllib.parse.quote(version)}"
