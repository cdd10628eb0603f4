#!/usr/bin/env python3
"""Checks that imports between sibling modules run one way, and that front ends do not bypass `service::Keys`.

Comments are exempt, and test code is exempt from the order of imports.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

# The modules of each directory, lowest first. A module may use only those before it.
# "self" stands for the items and re-exports of the parent module.
LAYERS = {
    "shell/src": (
        # Exported macros belong to the root of their crate.
        "log_with log_debug log_info log_warn log_error logs "
        "log_rate_limiter fair_pool memory_budget owned_task random scheduling tcp "
        "regions zones transfer_space config pki status absence metrics monitor trace transport error"
        " runtime side service node self"
    ),
    "http/src": "context openapi render extract audit handlers routes server self",
    "http/src/context": "conn known_headers call self",
    "http/src/openapi": "params transactions self",
    "http/src/render": "header_values problem encoding body response browser siblings lines listing self",
    "http/src/extract": (
        "path syntax range query headers resource conditions body json legacy secrets operation self"
    ),
    "http/src/routes": "route document self",
    "http/src/server": "tls socket watchdog request_id cors access trace router listeners self",
    "protocol/src": "codec mutant types conflict paxos wire io fitness scan shard cluster self fixture",
    "protocol/src/scan": "hide page tokens walk watch fetch self",
    "protocol/src/cluster": (
        "agree clocks effects peers configs context apply history vote trust start join leave"
        " recovery holders drive admin probe change self"
    ),
    "protocol/src/shard": (
        "ledger settings topology tracer effects foreground pace budget clock local"
        " replica handoff unconfirmed anti_entropy gc indexer sweeper coordinator snapshots self background lag peer"
    ),
    "protocol/src/shard/coordinator": (
        "resend latency context quorum forward verify register watch range_quorums procedure request"
        " range quiesce multi_step transaction op scheduler self scheduled drive start expired"
    ),
    "protocol/src/shard/coordinator/quorum": "plan fanout relay put read_repair get self",
    "protocol/src/shard/coordinator/range": "list watch merge scan changes self",
    "protocol/src/shard/coordinator/transaction": (
        "work keys pace calls homes lanes recent contention task holder reads plan offers group"
        " origin policy commit outcome evaluate reader writer run settle self"
    ),
    "protocol/src/shard/snapshots": "quorums poll readers key page survey holder take self",
    "cli/src": "support commands main self",
    "cli/src/support": (
        "collection errors escape help output progress timeout records args contexts connect target confirm runtime"
        " signals cursor_file retry daemon text_reader tokens trace writes transfer ring_change local self"
    ),
    "cli/src/support/local": "buckets ports cut regions wan home node control cluster self",
    "cli/src/commands/bench": "network args nodes buckets keys report watch run compare quorums sweep self",
    "cli/src/commands/demo": "args load text remote show undo self",
    "cli/src/commands/lock": "descendants guard self",
    "cli/src/commands/ring": "show recover self",
}
# The modules of these directories may not use each other at all.
INDEPENDENT = ("cli/src/commands", "http/src/handlers")

CODEC = "protocol/src/codec.rs"

# Front ends parse and render. They do not use the modules that `service` wraps.
FRONT_ENDS = ("http", "resp")
BEHIND_SERVICE = re.compile(r"\btorc_shell::(?:\{[^;]*?\b)?(?:transport|runtime|side)\b")
# Pub/sub and blocking pops are no key operations. Their state needs the transport and the tenants' accounts.
FRONT_END_STATE = "resp/src/state"
# The core's requests, conflict modes, and the public methods of `Handle` that lead past `Keys`.
BYPASS = re.compile(
    r"\b(?:ClientOp|ClientReply|ClientRequest|MultiStepOp|RuntimeHandle)\b|(?<!AdminError::)\bConflictMode\b"
    r"|\.conflict\b|(?:\.|Handle::)(?:runtime|side|parts|submit|submit_to_cache)\("
)
# Only `node` may depend on a front end, in tests too.
FRONT_END_CRATE = re.compile(r"^torc-(?:http|resp|node)\b", re.MULTILINE)
# These would log under their own crate's name, and not under the released one.
OWN_TARGET = re.compile(r"(?<!::)\btracing::(?:\{[^}]*\b)?(?:trace|debug|info|warn|error)\b")

TEXT = re.compile(r"""//[^\n]*|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.DOTALL)
TESTS = re.compile(r"^#\[cfg\(test\)\]\n[^;{]*\{.*?^\}", re.DOTALL | re.MULTILINE)
PATH_START = re.compile(r"(?<!::)(?<!pub\(in )\b(?:crate|(?:self::)?super)::")
BRACE = re.compile(r"(?:\bmod (\w+) )?\{|\}")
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


def inline_modules(code: str, position: int) -> list[str]:
    """Returns the names of the `mod name { ... }` blocks around `position`, outermost first."""
    blocks: list[str | None] = []
    for match in BRACE.finditer(code, 0, position):
        if match[0] == "}":
            blocks.pop()
        else:
            blocks.append(match[1])
    return [name for name in blocks if name]


def resolve(path: list[str], module: list[str]) -> list[str]:
    """Returns the path relative to the crate root."""
    if path[0] == "crate":
        return path[1:]
    up = path.count("super")
    return module[:-up] + path[path.index("super") + up :]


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
            scope = module if match[0] == "crate::" else module + inline_modules(code, match.start())
            for path in paths(code, match.start()):
                target = resolve(path, scope)
                if target[: len(parent)] != parent:
                    continue
                used = [*target, "self"][len(parent)]
                if order.index(used if used in order else "self") > order.index(user):
                    line = code.count("\n", 0, match.start()) + 1
                    yield f"{name}:{line}: `{user}` must not use `{'::'.join(target)}`"


def check_independent(root: Path, directory: str) -> list[str]:
    """Returns one message for each use of a sibling. Each such use violates one of two opposite orders."""
    names = sorted(path.stem for path in (root / directory).iterdir())
    errors = [error for order in (names, names[::-1]) for error in check(root, directory, [*order, "self"])]
    return list(dict.fromkeys(errors))


def find(root: Path, files: list[Path], pattern: re.Pattern[str], problem: str) -> Iterator[str]:
    """Yields one message for each match outside comments and strings."""
    for file in files:
        code = TEXT.sub(blank, file.read_text(encoding="utf-8"))
        for match in pattern.finditer(code):
            line = code.count("\n", 0, match.start()) + 1
            yield f"{file.relative_to(root)}:{line}: `{match[0]}` {problem}"


def runtime_only_calls(root: Path) -> re.Pattern[str]:
    """Returns a pattern for calls of the runtime's methods that `Handle` offers only through its `Deref`."""

    def methods(directory: str, name: str, declaration: str) -> set[str]:
        files = (root / "shell/src" / directory).rglob("*.rs")
        code = "".join(TEXT.sub(blank, file.read_text(encoding="utf-8")) for file in files)
        blocks = re.findall(rf"^impl {name} \{{.*?^\}}", code, re.DOTALL | re.MULTILINE)
        return set(re.findall(rf"{declaration} (\w+)", "".join(blocks)))

    names = methods("runtime", "RuntimeHandle", r"pub (?:async )?fn") - methods("service", "(?:Handle|Keys)", "fn")
    return re.compile(rf"\.(?:{'|'.join(sorted(names))})\(")


def check_server(root: Path) -> Iterator[str]:
    """Yields one message for each violation of the boundaries between the shell and the front ends."""
    for crate in ("shell", *FRONT_ENDS):
        files = sorted((root / crate / "src").rglob("*.rs"))
        yield from find(root, [root / crate / "Cargo.toml"], FRONT_END_CRATE, "must not be a dependency")
        yield from find(root, files, OWN_TARGET, "has another log target; use the shell's `logs`")
        if crate in FRONT_ENDS:
            files = [file for file in files if not str(file.relative_to(root)).startswith(FRONT_END_STATE)]
            for pattern in (BEHIND_SERVICE, BYPASS, runtime_only_calls(root)):
                yield from find(root, files, pattern, "bypasses `service::Keys`")


def check_codec(root: Path) -> Iterator[str]:
    """Yields one message for each use of bincode outside its module."""
    files = [file for file in sorted(root.glob("*/src/**/*.rs")) if file != root / CODEC]
    return find(root, files, re.compile(r"\bbincode::"), f"belongs in {CODEC}")


def main() -> int:
    root = Path(__file__).resolve().parent.parent
    errors = [error for name, order in LAYERS.items() for error in check(root, name, order.split())]
    errors += [error for name in INDEPENDENT for error in check_independent(root, name)]
    errors += check_server(root)
    errors += check_codec(root)
    for error in errors:
        print(f"layers: {error}", file=sys.stderr)
    if not errors:
        print(f"layers: imports run one way in {len(LAYERS) + len(INDEPENDENT)} directories")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
