"""Installs packages of conda-forge without their dependencies, by py-rattler. For machines without micromamba.

Usage: conda_install.py PREFIX CACHE NAME=VERSION=BUILD...

A mirror is named as for other conda clients: by CONDA_CHANNEL_ALIAS, or by `channel_alias` in a .condarc.
"""

import asyncio
import os
import re
import signal
import sys
from pathlib import Path

from rattler import Channel, ChannelConfig, Gateway, install

# The library would wait for ever for a server that accepts and never answers.
INDEX_SECONDS_MAX = 180
PACKAGES_SECONDS_MAX = 900


def channel_alias() -> str | None:
    if alias := os.environ.get("CONDA_CHANNEL_ALIAS"):
        return alias
    home = Path.home()
    settings = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config")
    # As in conda, the user's files come before those of the system.
    folders = (home / ".conda", settings / "conda", Path("/var/lib/conda"), Path("/etc/conda"))
    in_folders = (folder / name for folder in folders for name in ("condarc", ".condarc"))
    for path in (os.environ.get("CONDARC"), home / ".mambarc", home / ".condarc", *in_folders):
        if path and Path(path).is_file():
            text = Path(path).read_text(encoding="utf-8-sig")
            if found := re.search(r"""^channel_alias:\s*["']?([^\s"']+)""", text, re.MULTILINE):
                return found[1]
    return None


async def main(prefix: Path, cache: Path, specs: list[str]) -> None:
    alias = channel_alias()
    channel = Channel("conda-forge", ChannelConfig(alias.rstrip("/") + "/") if alias else None)
    names = [spec.split("=")[0] for spec in specs]
    query = Gateway(cache / "repodata").query([channel], ["linux-64", "noarch"], names, recursive=False)
    found = await asyncio.wait_for(query, INDEX_SECONDS_MAX)
    records = {f"{each.name.normalized}={each.version}={each.build}": each for platform in found for each in platform}
    if missing := [spec for spec in specs if spec not in records]:
        raise LookupError(f"the channel does not have {', '.join(missing)}")
    wanted = [records[spec] for spec in specs]
    installation = install(wanted, prefix, cache / "packages", execute_link_scripts=False, show_progress=False)
    await asyncio.wait_for(installation, PACKAGES_SECONDS_MAX)


if __name__ == "__main__":
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    status = 0
    try:
        asyncio.run(main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:]))
    except TimeoutError:
        print("py-rattler: the channel has not answered in time", file=sys.stderr, flush=True)
        status = 1
    except Exception as error:  # noqa: BLE001 (the errors of the library have no common class)
        print(f"py-rattler: {error}", file=sys.stderr, flush=True)
        status = 1
    # The library's threads may crash an interpreter that shuts down beneath them.
    os._exit(status)
