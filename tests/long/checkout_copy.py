"""A copy of the checkout with a target directory of its own, for runs that take long or that patch the source."""

import fcntl
import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple, TextIO

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/daymark-target").resolve()
# A git hook sets these, and they would lead git from the copy back to the checkout.
ENVIRONMENT = {name: value for name, value in os.environ.items() if name not in ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE")}


def git(directory: Path, *arguments: str) -> str:
    done = subprocess.run(["git", "-C", directory, *arguments], env=ENVIRONMENT, capture_output=True, check=False)
    if done.returncode:
        raise OSError(f"git {' '.join(arguments)} failed: {os.fsdecode(done.stderr).strip()}")
    return os.fsdecode(done.stdout).removesuffix("\n")


def ask_git(*arguments: str) -> str:
    """Git's answer about the checkout. Empty if it has none, as in a source archive."""
    try:
        return git(ROOT, *arguments) if (ROOT / ".git").exists() else ""
    except OSError:
        return ""


def lock(path: Path, holder: str) -> TextIO:
    """Takes an exclusive lock, as Cargo does. Closing the file releases it."""
    file = path.open("a")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        print(f"==> waiting for {holder}; `fuser -v {path}` shows it", file=sys.stderr, flush=True)
        fcntl.flock(file, fcntl.LOCK_EX)
    return file


def is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def remove(path: Path) -> None:
    if is_directory(path):
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def walk(directory: Path, ignored: Sequence[str], prefix: str = "") -> Iterator[str]:
    """The files and links below a directory, without caches and without those that match a pattern of .gitignore."""
    for path in sorted(directory.iterdir()):
        name = prefix + path.name
        if any(fnmatch(f"/{name}" if pattern.startswith("/") else path.name, pattern.rstrip("/")) for pattern in ignored):
            continue
        if not is_directory(path):
            yield name
        elif not (path / "CACHEDIR.TAG").exists():
            yield from walk(path, ignored, f"{name}/")


def source_names() -> list[str]:
    """The files of the checkout, including new ones that are not committed yet."""
    if listed := ask_git("ls-files", "-z", "--cached", "--others", "--exclude-standard"):
        return listed.split("\0")[:-1]
    return list(walk(ROOT, ["/.git", *(ROOT / ".gitignore").read_text().splitlines()]))


class File(NamedTuple):
    """A regular file, or a symbolic link with its destination as the content."""

    content: bytes
    mode: int
    mtime_ns: int

    @classmethod
    def read(cls, path: Path) -> "File | None":
        if not (path.is_symlink() or path.is_file()):
            return None
        try:
            content = os.fsencode(os.readlink(path)) if path.is_symlink() else path.read_bytes()
            # After the content, so that a concurrent edit cannot pair new content with the old time.
            status = path.lstat()
        except FileNotFoundError:
            return None
        return cls(content, status.st_mode, status.st_mtime_ns)

    def write(self, path: Path) -> None:
        remove(path)
        path.parent.mkdir(parents=True, exist_ok=True)
        if stat.S_ISLNK(self.mode):
            path.symlink_to(os.fsdecode(self.content))
        else:
            path.write_bytes(self.content)
            path.chmod(stat.S_IMODE(self.mode))
        os.utime(path, ns=(self.mtime_ns, self.mtime_ns), follow_symlinks=False)


def mirror(source: Path, to: Path, left_alone: Sequence[str] = ()) -> None:
    """Makes a directory of build output equal to another, judging files by size and time."""
    def version(path: Path) -> tuple[int, int]:
        status = path.lstat()
        return status.st_size, status.st_mtime_ns

    to.mkdir(parents=True, exist_ok=True)
    wanted = set(os.listdir(source)).difference(left_alone)
    present = set(os.listdir(to)).difference(left_alone)
    for name in present - wanted:
        remove(to / name)
    for name in wanted:
        if is_directory(source / name):
            mirror(source / name, to / name)
        elif name not in present or version(source / name) != version(to / name):
            # Not overwritten in place, because Cargo makes hard links.
            remove(to / name)
            shutil.copy2(source / name, to / name, follow_symlinks=False)


def last_build_ns(profile: Path) -> int:
    return max((file.stat().st_mtime_ns for file in profile.glob(".fingerprint/*/invoked.timestamp")), default=0)


class CheckoutCopy:
    """The directories `checkout` and `target` below `home`, which one process uses at a time. Both stay for the next run.

    Cargo takes a crate for up to date if its sources are older than its build. The copy keeps the times of all files, so
    what the checkout has built is not compiled again. Builds of the copy itself need care. Suppose that a file is copied
    at 10:00, edited in the checkout at 10:05, and compiled in the copy at 10:10. The next run brings new content with the
    time 10:05, which Cargo would ignore. That build is therefore backdated to just before 10:05.
    """

    def __init__(self, home: Path, profiles: Sequence[str]) -> None:
        """Waits for other users of the copy, and brings it up to date. It is safe to interrupt this at any point."""
        self.checkout = home / "checkout"
        self.target = home / "target"
        self.environment = ENVIRONMENT | {"CARGO_TARGET_DIR": str(self.target), "GIT_CEILING_DIRECTORIES": str(home)}
        self.checkout.mkdir(parents=True, exist_ok=True)
        self.lock = lock(home / "lock", "another run")
        # If the copy is inside the checkout, it must not be copied in turn.
        (home / ".gitignore").write_text("*\n")
        (home / "CACHEDIR.TAG").write_text("Signature: 8a477f597d28d172789f06886806bc55\n")
        # The builds come first: a build that is taken later could be of later sources.
        taken = [self.target / profile for profile in profiles if self._take_build(profile)]
        self.commit = ask_git("rev-parse", "--verify", "HEAD")
        self._take_sources(taken)
        # The files that differ from the commit.
        self.uncommitted = self._take_history()

    def _take_build(self, profile: str) -> bool:
        """Takes the checkout's build if it is the later one. Takes all of it, because rustc refuses a mix of two builds."""
        theirs = TARGET / profile
        ours = self.target / profile
        if not theirs.is_dir():
            return False
        with lock(theirs / ".cargo-lock", "a build"):
            if last_build_ns(theirs) <= last_build_ns(ours):
                return False
            # Without the fingerprints, Cargo trusts nothing of a half-finished copy.
            fingerprints = ours / ".fingerprint"
            aside = ours / ".fingerprint.new"
            if fingerprints.exists():
                remove(aside)
                fingerprints.rename(aside)
            mirror(theirs, ours, [fingerprints.name, aside.name, ".cargo-lock", "incremental"])
            mirror(theirs / fingerprints.name, aside)
            # As claim_target_dir of scripts/common.sh does, keep only the libraries of another checkout's build.
            owner = TARGET / "built-from"
            if owner.exists() and owner.read_bytes() != os.fsencode(f"{ROOT}\n"):
                for crate in aside.glob("daymark-*"):
                    remove(crate)
            aside.rename(fingerprints)
        return True

    def _take_sources(self, taken: list[Path]) -> None:
        files = {name: file for name in source_names() if (file := File.read(ROOT / name))}
        for name in walk(self.checkout, ["/.git"]):
            if name not in files:
                remove(self.checkout / name)
        for directory, _, _ in os.walk(self.checkout, topdown=False):
            if not os.listdir(directory):
                os.rmdir(directory)
        changed = {name: file for name, file in files.items() if file != File.read(self.checkout / name)}
        if changed:
            self._backdate_builds(min(file.mtime_ns for file in changed.values()) - 1, taken)
        for name, file in changed.items():
            file.write(self.checkout / name)

    def _backdate_builds(self, time_ns: int, taken: list[Path]) -> None:
        """Covers every build below the target directory, such as that of the fuzzers, except those just taken."""
        for directory, children, _ in os.walk(self.target):
            if ".fingerprint" not in children:
                continue
            children.clear()
            if (profile := Path(directory)) in taken:
                continue
            # The files that Cargo compares the sources of a crate with, and those of a build script.
            for stamp in [*profile.glob(".fingerprint/daymark*/dep-*"), *profile.glob("build/daymark*/output")]:
                if stamp.stat().st_mtime_ns > time_ns:
                    os.utime(stamp, ns=(time_ns, time_ns))

    def _take_history(self) -> list[str]:
        """Gives the copy a repository of its own. Changes are committed there, because scripts/release builds HEAD."""
        clone = self.checkout.with_name("clone")
        remove(clone)
        remove(self.checkout / ".git")
        if not self.commit:
            return []
        git(ROOT, "clone", "--shared", "--no-checkout", "--origin=origin", ".", str(clone))
        (clone / ".git").rename(self.checkout / ".git")
        # A shallow clone fetches earlier releases from there.
        if origin := ask_git("remote", "get-url", "origin"):
            git(self.checkout, "remote", "set-url", "origin", origin)
        git(self.checkout, "reset", self.commit)
        git(self.checkout, "add", "--all")
        changed = git(self.checkout, "diff", "--cached", "--name-only").splitlines()
        if changed:
            author = ["-c", "user.name=Daymark", "-c", "user.email=tests@example.org"]
            tree = git(self.checkout, "write-tree")
            git(self.checkout, "reset", git(self.checkout, *author, "commit-tree", tree, "-p", "HEAD", "-m", "Uncommitted changes"))
        return changed
