"""Lints all Python, JavaScript, TypeScript and shell files, and checks the types of those that are not tests.

`.ci/run scripts` installs the tools and runs this. With ONLY=WORD, it checks the paths that contain WORD.
"""

import json
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

HERE = Path(".ci/linters")
EXEMPTIONS = HERE / "exemptions.txt"
TOOLS = Path(sys.argv[1])  # has node_modules, and takes the caches
TEST = re.compile(r"(^|/)(tests?/|test_[^/]*$)|\.(test|spec)\.\w+$")
# Each language has a pattern for its extensions, and one for the interpreter in a `#!` line.
LANGUAGES = {
    "python": (r"\.pyi?", r"python[\d.]*"),
    "js": (r"\.[cm]?[jt]sx?", "node"),
    "shell": (r"\.(ba)?sh", "(ba|da)?sh"),
}


def git(*arguments: str | Path) -> str:
    return subprocess.check_output(["git", *arguments], text=True)


def language_of(path: Path) -> str | None:
    for language, (extension, _) in LANGUAGES.items():
        if re.fullmatch(extension, path.suffix):
            return language
    with path.open(errors="replace") as file:
        first_line = file.readline(200)
    for language, (_, interpreter) in LANGUAGES.items():
        if re.match(rf"#!.*[/ ]{interpreter}\s", first_line):
            if language == "js":
                sys.exit(f"{path}: add an extension such as .mjs; without one, the tools skip the file")
            return language
    return None


def commands(tool: str, paths: list[str]) -> list[list[str | Path]]:
    """Returns commands that print one line for each finding, which starts with the path."""
    match tool:
        case "ruff":
            return [["ruff", "check", "--no-cache", "--quiet", "--output-format=concise", *paths]]
        case "oxlint":
            return [["oxlint", "--config", HERE / "oxlint.json", "--format=unix", *paths]]
        case "shellcheck":
            return [["shellcheck", "--external-sources", "--source-path=SCRIPTDIR", "--format=gcc", *paths]]
        case "mypy":  # once for each folder, because it rejects two modules with the same name
            mypy: list[str | Path] = [
                "mypy",
                "--config-file",
                HERE / "mypy.ini",
                "--cache-dir",
                TOOLS / "mypy",
            ]
            folders = sorted({Path(path).parent for path in paths})
            return [mypy + [path for path in paths if Path(path).parent == folder] for folder in folders]
        case _:
            files = [os.path.abspath(path) for path in paths]
            project = {"extends": str(HERE.absolute() / "tsconfig.json"), "files": files}
            (TOOLS / "tsconfig.json").write_text(json.dumps(project))
            return [["tsc", "--project", TOOLS, "--pretty", "false"]]


def findings(tool: str, paths: list[str]) -> dict[str, list[str]]:
    """Returns the lines that the tool prints about each file that has any."""
    found: dict[str, list[str]] = {}
    for command in commands(tool, paths):
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True)
        if done.returncode == 0:
            continue
        lines = list(re.finditer(r"^(.+?)(:\d+:|\(\d+,\d+\):).*", done.stdout, re.MULTILINE))
        if not lines:
            sys.exit(f"{done.stdout}{tool} failed with exit code {done.returncode}")
        for line in lines:
            found.setdefault(line[1], []).append(line[0])
    return found


def parse_exemptions(text: str) -> set[tuple[str, str]]:
    return set(re.findall(r"^(\w+) (.+)", text, re.MULTILINE))


def additions(exemptions: set[tuple[str, str]]) -> list[str]:
    """Compares the list with each of its committed versions. It ignores folders, so that files can move."""

    def names(entries: set[tuple[str, str]]) -> Counter[str]:
        return Counter(f"{tool} {Path(path).name}" for tool, path in entries)

    added: Counter[str] = Counter()
    for commit in git("log", "--format=%H", "--diff-filter=AM", "--", EXEMPTIONS).split():
        added |= names(exemptions) - names(parse_exemptions(git("show", f"{commit}:{EXEMPTIONS}")))
    return [f"{EXEMPTIONS}: `{name}` was added, but the list may only shrink; fix the file" for name in added]


def main() -> None:
    only = os.environ.get("ONLY", "")
    listed = git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    files = {
        path: language_of(Path(path)) for path in sorted(listed) if only in path and Path(path).is_file()
    }
    exemptions = parse_exemptions(EXEMPTIONS.read_text())
    problems = additions(exemptions)
    unused = {(tool, path) for tool, path in exemptions if only in path}
    for tool, language, checks_tests in [
        ("ruff", "python", True),
        ("oxlint", "js", True),
        ("shellcheck", "shell", True),
        ("mypy", "python", False),
        ("tsc", "js", False),
    ]:
        paths = [
            path for path in files if files[path] == language and (checks_tests or not TEST.search(path))
        ]
        print(f"{tool}: {len(paths)} files", flush=True)
        for path, lines in findings(tool, paths).items() if paths else ():
            unused.discard((tool, path))
            # A type checker also reports on imported files, which may be tests.
            if path in paths and (tool, path) not in exemptions:
                problems += [f"{tool}: {line}" for line in lines]
    if not problems:  # after a syntax error, a type checker reports nothing else
        problems = [f"{EXEMPTIONS}: remove `{tool} {path}`: it passes or is gone" for tool, path in unused]
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main()
