"""Runs the examples and guides of the last release, unchanged, against today's crates, Go module and program.

They come from the clone's history, with the release's own copy of `harness`, because only its checks match its pages.
Needs root, and `tests/tools/install.sh etcd api-server consumers`. `./test.sh --long last-release` runs all parts."""
import argparse
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from harness import ROOT, TOOLS
from harness.fixtures.members import default_daymark

COMMIT = "bef8fa54ddf23d2792e603a2c9196171d745fe53"
# The release's files. The Python example reads the descriptors in `api`.
RELEASED = ["README.md", "docs/guides", "harness", "api/src", "client", "testing", "tests/examples/consumer.rs",
            "consumers/python", "consumers/go/internal"]
# The build of ./test.sh. Another selection would change the features of the libraries, and compile them again.
BUILD = ["cargo", "build", "--locked", "--workspace", "--bins", "--tests", "--message-format=json-render-diagnostics"]
PARTS = ["rust", "go", "consumers", "guides", "operations"]


def run(*command: str | Path, cwd: Path) -> None:
    subprocess.run(command, cwd=cwd, stdin=subprocess.DEVNULL, check=True)


def tool_directory(name: str, tree: Path) -> Path:
    """Where a tool of the release's harness is today. The version in its name may have lost its last numbers."""
    if name == "consumer-go":
        return tree / name
    while not (TOOLS / name).exists() and (version := re.search(r"[-.]\d+$", name)):
        name = name[:version.start()]
    return TOOLS / name


def assemble(tree: Path) -> None:
    """Makes a checkout in which the product is today's, and all that uses it is the release's."""
    shutil.rmtree(tree, ignore_errors=True)
    shutil.copytree(ROOT / "consumers/go", tree / "consumers/go", ignore=shutil.ignore_patterns("internal"))
    for name in ["packaging", "scripts"]:
        (tree / name).symlink_to(ROOT / name)
    archive = subprocess.check_output(["git", "archive", COMMIT, *RELEASED], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    for file in (tree / "harness").rglob("*.py"):
        file.write_text(re.sub(r"\{TOOLS\}/([\w.-]+)", lambda it: str(tool_directory(it[1], tree)), file.read_text()))


def library_flags(messages: Iterable[str]) -> list[str]:
    """The flags with which rustc finds each library of a build, from Cargo's JSON messages."""
    flags: list[str] = []
    libraries = []
    for message in map(json.loads, messages):
        flags += [f"-L{path}" for path in message.get("linked_paths", [])]
        if message["reason"] != "compiler-artifact" or message["executable"]:
            continue
        flags += [f"-Ldependency={Path(file).parent}" for file in message["filenames"]]
        if "lib" in message["target"]["kind"]:
            version = [int(number) for number in re.findall(r"\d+", re.split("[#@]", message["package_id"])[-1])]
            libraries.append((version, len(message["features"]), message["target"]["name"], message["filenames"]))
    # Of several builds of a library, the workspace uses the newest version, with the most features.
    for name, files in {name: files for _, _, name, files in sorted(libraries)}.items():
        flags += [f"--extern={name}={file}" for file in files]
    return list(dict.fromkeys(flags))


def documentation(source: str) -> str:
    """The Markdown in the doc comments of a Rust file."""
    comments = re.findall(r"(?m)(?:^ *//[/!].*\n)+", source)
    return "\n".join(re.sub(r"(?m)^ *//[/!] ?", "", comment) for comment in comments)


def check_rust(tree: Path, libraries: list[str]) -> None:
    """Compiles the example programs into `examples`, and runs the snippets of the documentation as doctests."""
    flags = ["--edition=2024", *libraries]
    for example in [*(tree / "client/examples").glob("*.rs"), tree / "tests/examples/consumer.rs"]:
        run("rustc", *flags, "--out-dir", tree / "examples", example, cwd=ROOT)
    pages = [tree / "docs/guides/client.md", tree / "client/README.md", tree / "testing/README.md"]
    for source in sorted(tree.glob("*/src/**/*.rs")):
        if source.parent.name != "generated":
            pages.append(source.with_suffix(".md"))
            pages[-1].write_text(documentation(source.read_text()))
    # As the documentation of one crate, all snippets are compiled into a single program.
    modules = [f'#[doc = include_str!("{page}")]\nmod page_{number} {{}}\n' for number, page in enumerate(pages)]
    (tree / "snippets.rs").write_text("".join(modules))
    run("rustdoc", "--test", *flags, tree / "snippets.rs", cwd=ROOT)


def build_go(tree: Path) -> None:
    build = '. scripts/common.sh; install_go; "$go" build -C "$1/consumers/go" -trimpath -o "$2/" ./internal/...'
    run("bash", "-euc", build, "bash", tree, tree / "consumer-go", cwd=ROOT)


def check(part: str, tree: Path, daymark: Path) -> None:
    def released(module: str, *arguments: str | Path) -> None:
        run(sys.executable, "-B", "-m", f"harness.{module}", "--daymark", daymark, *arguments, cwd=tree)

    match part:
        case "rust":
            check_rust(tree, library_flags(subprocess.check_output(BUILD, cwd=ROOT, text=True).splitlines()))
        case "go":
            build_go(tree)
        case "consumers":
            released("models.consumers", "--consumer", tree / "examples/consumer", "--runs=2")
            released("models.losses", "--consumer", tree / "examples/consumer", "--runs=8")
        case "guides":
            released("jobs.run_jobs", "--guides")
        case "operations":
            released("jobs.run_jobs")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", choices=PARTS, help="default: all; `consumers` needs `rust` and `go`")
    parser.add_argument("--daymark", type=Path, default=default_daymark(), help="today's program")
    options = parser.parse_args()
    tree = Path(default_daymark()).parents[1] / "last-release"
    assemble(tree)
    failed = []
    for part in options.parts or PARTS:
        print(f"==> the last release: {part}", flush=True)
        try:
            check(part, tree, options.daymark.resolve())
        except subprocess.CalledProcessError:
            failed.append(part)
    if failed:
        sys.exit(f"failed: {', '.join(failed)}. The release's files are in {tree}")


if __name__ == "__main__":
    main()
