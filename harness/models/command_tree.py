"""Reads the program's commands from its help, and checks the commands that its messages advise."""
import functools
import re
import shlex
import subprocess
from collections.abc import Iterator

from harness import ROOT

ADVICE = re.compile(r"`daymark ([a-z][^`\n]*)`")


@functools.cache
def help_of(program: str, *words: str) -> subprocess.CompletedProcess[str]:
    """The program parses all words before `--help`, and runs nothing."""
    return subprocess.run([program, *words, "--help"], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, env={})


def commands(program: str, *words: str) -> Iterator[str]:
    """All commands that have no sub-commands."""
    text = help_of(program, *words).stdout
    if words:
        names = re.findall(r"^  ([a-z][\w-]*)", text.partition("Commands:\n")[2].partition("\n\n")[0], re.MULTILINE)
    else:
        names = re.findall(r"^  daymark ([a-z][\w-]*)", text, re.MULTILINE)
    if not names:
        yield " ".join(words)
    for name in names:
        if name != "help":
            yield from commands(program, *words, name)


def rejected_advice(program: str, text: str) -> Iterator[str]:
    """The commands in `text` that the program cannot parse. They may lack values and arguments at their end."""
    for advice in ADVICE.findall(text):
        # Only a placeholder that is the value of a flag is known to be one word.
        line = re.sub(r"(--[\w-]+[ =])(\{[^}]*\}|[A-Z]+\b)", r"\g<1>1", advice.partition(" -- ")[0].removesuffix(" &"))
        parsed = help_of(program, *shlex.split(re.sub(r"\{[^}]*\}", "", line)))
        if parsed.returncode != 0 and not re.search("a value is required|invalid value '1'", parsed.stderr):
            yield f"`daymark {advice}` is advised, but: {parsed.stderr.splitlines()[0]}"


def rejected_in_source(program: str) -> Iterator[str]:
    """The same for all messages and help texts of the program, and for the alerts."""
    for path in [*ROOT.glob("server/**/src/**/*.rs"), ROOT / "monitoring/alerts.yml"]:
        text = re.sub(r"\\\n\s*", "", path.read_text().partition("#[cfg(test)]\nmod tests {")[0])
        yield from (f"{path.relative_to(ROOT)}: {fault}" for fault in rejected_advice(program, text))
