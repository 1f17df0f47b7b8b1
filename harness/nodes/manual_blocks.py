"""The code of the manual's guides, as it is printed. A scenario may only set the variables that a guide asks for."""
import re
import shlex
import textwrap

from harness import ROOT


def blocks(page: str, heading: str) -> list[str]:
    """Those between this heading and the next. Callers unpack the list, so that a new block cannot go untested."""
    text = (ROOT / f"docs/guides/{page}.md").read_text()
    found: dict[str, list[str]] = {}
    section: list[str] = []
    for part in re.finditer(r"^#+ ([^\n]*)|^ *```\w+\n(.*?)^ *```$", text, re.MULTILINE | re.DOTALL):
        if part[1]:
            section = found[part[1]] = []
        else:
            section.append(textwrap.dedent(part[2]))
    return found[heading]


def given(**variables: object) -> str:
    return "".join(f"export {name}={shlex.quote(str(value))}\n" for name, value in variables.items())
