#!/usr/bin/env python3
"""Copies README.md and everything reachable from its links, keeping the checkout's layout so that the links work."""

import argparse
import os
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# Code is matched first, so that nothing inside it is taken for a link. URLs have a colon, and do not match.
LINK = re.compile(r"```.*?```|`[^`]*`|\]\(([^)\s#:]+)[#)]", re.DOTALL)


def reachable_files() -> set[Path]:
    found: set[Path] = set()
    # No page links to the pages that have moved, but earlier releases print their paths.
    pending = [ROOT / "README.md", *ROOT.glob("docs/*.md")]
    while pending:
        path = pending.pop()
        if path.is_dir():
            # Subdirectories and hidden files may hold build output or secrets.
            pending += [file for file in path.glob("[!.]*") if file.is_file()]
        elif path not in found:
            found.add(path)
            if path.suffix == ".md":
                for target in filter(None, LINK.findall(path.read_text(encoding="utf-8"))):
                    linked = Path(os.path.normpath(path.parent / target))
                    if not linked.exists():
                        sys.exit(f"{path.relative_to(ROOT)} has a broken link: {target}")
                    pending.append(linked)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("destination", type=Path)
    destination = parser.parse_args().destination
    for file in reachable_files():
        copy = destination / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)


if __name__ == "__main__":
    main()
