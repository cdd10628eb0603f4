#!/usr/bin/env python3
"""Checks that imports between sibling modules run one way. Test code and comments are exempt."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

# The modules of each directory, lowest first. A module may use only those before it.
# "self" stands for the items and re-exports of the parent module.
LAYERS = {
    "node/src": (
        "log_rate_limiter memory_budget zones logs config pki status metrics transport error"
        " runtime side service http node self"
    ),
    "protocol/src": "mutant types conflict paxos wire io shard cluster self fixture",
    "protocol/src/shard": (
        "settings topology effects foreground budget clock local"
        " replica handoff repair gc indexer coordinator self peer"
    ),
}

TEXT = re.compile(r"""//[^\n]*|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.DOTALL)
TESTS = re.compile(r"^#\[cfg\(test\)\]\n[^;{]*\{.*?^\}", re.DOTALL | re.MULTILINE)
PATH_START = re.compile(r"(?<!::)\b(?:crate|super)::")
TOKEN = re.compile(r"\w+|::|\S")


def blank(match: re.Match[str]) -> str:
    return "\n" * match[0].count("\n")


def paths(code: str, start: int) -> Iterator[list[str]]:
    """Yields the path at `start`, or each path of a `use` tree."""
    path: list[str] = []
    groups: list[list[str]] = []
    previous = "::"
    for match in TOKEN.finditer(code, start):
        token = match[0]
        if token == "{" and previous == "::":
            groups.append(path)
        elif token != "}" and previous in ("::", "{", ","):
            path = [*path, token]
        elif token != "::":
            if previous not in (",", "}"):
                yield path
            if token == "}" and groups:
                groups.pop()
            if not groups:
                return
            if token == ",":
                path = groups[-1]
        previous = token


def resolve(path: list[str], module: list[str]) -> list[str]:
    """Returns the path relative to the crate root."""
    if path[0] == "crate":
        return path[1:]
    up = path.count("super")
    return module[:-up] + path[up:]


def check(root: Path, directory: str, order: list[str]) -> Iterator[str]:
    """Yields one message for each violation."""
    parent = directory.split("/")[2:]
    files = sorted((root / directory).rglob("*.rs"))
    if not files:
        yield f"{directory}: no Rust files"
    for file in files:
        name = file.relative_to(root)
        module = [part for part in name.with_suffix("").parts[2:] if part not in ("mod", "lib")]
        if module == parent or "tests" in module:
            continue
        user = module[len(parent)]
        if user not in order:
            yield f"{name}: add `{user}` to LAYERS in scripts/check-layers.py"
            continue
        code = TESTS.sub(blank, TEXT.sub(blank, file.read_text(encoding="utf-8")))
        for match in PATH_START.finditer(code):
            for path in paths(code, match.start()):
                target = resolve(path, module)
                if target[: len(parent)] != parent:
                    continue
                used = [*target, "self"][len(parent)]
                if order.index(used if used in order else "self") > order.index(user):
                    line = code.count("\n", 0, match.start()) + 1
                    yield f"{name}:{line}: `{user}` must not use `{'::'.join(target)}`"


def main() -> int:
    root = Path(__file__).resolve().parent.parent
    errors = [error for name, order in LAYERS.items() for error in check(root, name, order.split())]
    for error in errors:
        print(f"layers: {error}", file=sys.stderr)
    if not errors:
        print(f"layers: imports run one way in {', '.join(LAYERS)}")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
