"""Files in memory, and archives of them that depend on nothing but names, modes, contents and one given time."""
import dataclasses
import gzip
import io
import tarfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath


@dataclasses.dataclass(frozen=True)
class Entry:
    """A file, or without content a link to `target` or a directory."""

    content: bytes | None
    mode: int
    owner: int = 0
    target: str = ""
    is_hard_link: bool = False


class Tree:
    """Entries by relative path. The directories above an entry come by themselves."""

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}

    def add(self, path: str, content: bytes | str | None, mode: int = 0o644, owner: int = 0) -> None:
        for parent in PurePosixPath(path).parents[:-1]:
            self.entries.setdefault(str(parent), Entry(None, 0o755))
        self.entries[path] = Entry(content.encode() if isinstance(content, str) else content, mode, owner)

    def add_link(self, path: str, target: str) -> None:
        self.add(path, None)
        self.entries[path] = Entry(None, 0o777, target=target)

    def add_hard_link(self, path: str, target: str) -> None:
        """Another name for the file `target`. Unlike a symbolic link, it still works when it is copied out alone."""
        assert target < path, "an archive needs the file before its links"
        self.add(path, None)
        self.entries[path] = Entry(None, self.entries[target].mode, target=target, is_hard_link=True)

    def add_directory(self, path: str, source: Path) -> None:
        """Adds all files below `source`, except hidden ones."""
        for file in source.rglob("*"):
            if file.is_file() and not file.name.startswith("."):
                self.add(f"{path}/{file.relative_to(source)}", file.read_bytes())

    def files(self) -> Iterator[tuple[str, bytes]]:
        return ((path, entry.content) for path, entry in sorted(self.entries.items()) if entry.content is not None)

    def tar(self, time: int, top: str | None = None) -> bytes:
        """An archive, with everything below the directory `top` if there is one."""
        entries = sorted(self.entries.items())
        if top:
            entries = [(top, Entry(None, 0o755)), *((f"{top}/{path}", entry) for path, entry in entries)]
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as archive:
            for path, entry in entries:
                header = tarfile.TarInfo(path)
                header.type = tarfile.DIRTYPE if entry.content is None else tarfile.REGTYPE
                if entry.is_hard_link:
                    header.type, header.linkname = tarfile.LNKTYPE, f"{top}/{entry.target}" if top else entry.target
                elif entry.target:
                    header.type, header.linkname = tarfile.SYMTYPE, entry.target
                header.size, header.mode, header.mtime = len(entry.content or b""), entry.mode, time
                header.uid = header.gid = entry.owner
                header.uname = header.gname = "" if entry.owner else "root"
                archive.addfile(header, io.BytesIO(entry.content or b""))
        return buffer.getvalue()


def compress(content: bytes | str, level: int = 6) -> bytes:
    """gzip without a name or a time."""
    buffer = io.BytesIO()
    # Not gzip.compress, whose header differs between versions of Python.
    with gzip.GzipFile(fileobj=buffer, mode="wb", compresslevel=level, mtime=0) as file:
        file.write(content.encode() if isinstance(content, str) else content)
    return buffer.getvalue()
