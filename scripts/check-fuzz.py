#!/usr/bin/env python3
"""Type-checks the library of tests/fuzz, which is outside the workspace and compiles some of its files in.

Reads the JSON messages of a cargo run on the workspace from standard input, and builds no dependency itself. Only the
crates that tests/fuzz/Cargo.toml lists are visible, so one that is missing there is an error here too.
"""

import json
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

FUZZ = Path(__file__).resolve().parent.parent / "tests/fuzz"
# Only the one-line targets use it.
ENGINE = "libfuzzer-sys"


def library(artifacts: list[dict[str, Any]], crate: str, requirement: str | dict[str, Any]) -> Path:
    """Returns the metadata file of a dependency."""
    version = requirement if isinstance(requirement, str) else requirement.get("version", "")
    matching = [
        artifact["filenames"]
        for artifact in artifacts
        if artifact["target"]["name"] == crate
        and "lib" in artifact["target"]["kind"]
        and not artifact["profile"]["test"]
        and artifact["package_id"].split("#")[-1].split("@")[-1].startswith(version)
    ]
    if not matching:
        sys.exit(f"fuzz: the workspace does not build {crate} {version}")
    # A crate that macros or build scripts use as well has a second build, with an rlib.
    return next(Path(name) for name in min(matching, key=len) if name.endswith(".rmeta"))


def main() -> int:
    messages = [json.loads(line) for line in sys.stdin if line.startswith("{")]
    artifacts = [message for message in messages if message["reason"] == "compiler-artifact"]
    manifest = tomllib.loads((FUZZ / "Cargo.toml").read_text(encoding="utf-8"))
    command = ["rustc", "--crate-type=lib", "--emit=metadata", f"--edition={manifest['package']['edition']}"]
    for name, requirement in manifest["dependencies"].items():
        if name != ENGINE:
            crate = name.replace("-", "_")
            path = library(artifacts, crate, requirement)
            command += [f"--extern={crate}={path}", f"-Ldependency={path.parent}"]
    with tempfile.TemporaryDirectory() as directory:
        return subprocess.run([*command, f"--out-dir={directory}", FUZZ / "src/lib.rs"], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
