"""Reads the jobs of a page of the manual: each heading of the second level, with its blocks of code."""
import re
import textwrap
from dataclasses import dataclass

from harness import ROOT

PAGE = ROOT / "docs/guides/operations.md"
GUIDES = {"readme": ROOT / "README.md"} | {path.stem: path for path in PAGE.parent.glob("*.md")}
# The first line of a block that is for each machine in turn.
FOR_EACH_MACHINE = "name=a address=10.0.0.1\n"


@dataclass
class Block:
    """Commands as they stand on the page."""
    line: int
    text: str = ""
    has_run: bool = False

    def text_for(self, name: str, address: str) -> str:
        """The only change that the page asks its reader to make."""
        assert self.text.startswith(FOR_EACH_MACHINE), f"the block in line {self.line} is not for each machine"
        return f"name={name} address={address}\n" + self.text.removeprefix(FOR_EACH_MACHINE)


def commands(text: str) -> list[Block]:
    """The `sh` blocks of any page, and the lines after a `$` prompt in its other blocks."""
    blocks = []
    for found in re.finditer(r"(?ms)^ *```(\S*)\n(.*?)^ *```$", text):
        code = textwrap.dedent(found[2])
        if typed := code if found[1] == "sh" else "".join(re.findall(r"(?m)^\$ (.*\n)", code)):
            blocks.append(Block(text.count("\n", 0, found.start()) + 1, typed))
    return blocks


def jobs(text: str) -> dict[str, list[Block]]:
    """The blocks by their heading. Code that a test could not run is an error."""
    found: dict[str, list[Block]] = {}
    blocks: list[Block] | None = None
    block: Block | None = None
    for number, line in enumerate(text.splitlines(keepends=True), 1):
        if block and line == "```\n":
            block = None
        elif block:
            block.text += line
        elif heading := re.match(r"##+ (.*)", line):
            assert heading[1] not in found, f"line {number}: the heading is there twice"
            blocks = found[heading[1]] = []
        elif re.match(r"\s*(```|~~~)|    ", line):
            assert line == "```sh\n" and blocks is not None, f"line {number}: write code as an sh block of a job"
            blocks.append(block := Block(number))
    assert not block, "the last block has no end"
    return found
