#!/usr/bin/env python3
"""Builds the manual as an mdBook site, and checks the site's links and anchors.

Pages keep their paths in the checkout, so the links between them work in both places. A link to any other file or
directory leads to a generated page under source/. The table of contents is derived from docs/README.md.
"""

import argparse
import html
import posixpath
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[1]
INDEX = "docs/README.md"
# A page with this title only links to its new place. The site redirects to that place.
MOVED = "# Moved: "
IMAGES = (".png", ".svg")
# Code is matched first, so that nothing inside it is taken for a link.
LINK = re.compile(r"```.*?```|`[^`]*`|\]\((?P<target>[^)\s]+)\)", re.DOTALL)
SOURCE_PAGE = """<!DOCTYPE html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark"><title>{title}</title>
<body style="font-family: sans-serif; margin: 2em"><a href="{home}">The torc manual</a><h1>{title}</h1>{body}</body>
</html>
"""


class BookError(Exception):
    """A fault in the manual."""


def resolve(page: str, target: str) -> str | None:
    """Returns the path that a link on a page refers to, or None for an external link."""
    url = urlsplit(target)
    if url.scheme or url.netloc:
        return None
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), unquote(url.path))) if url.path else page


def relative(page: str, path: str) -> str:
    return posixpath.relpath(path, posixpath.dirname(page) or ".")


def site_path(path: str) -> str:
    """Returns the file of the site that shows a file or directory of the checkout."""
    if path.endswith(".md"):
        return path.removesuffix(".md") + ".html"
    # Web servers often hide names that begin with a dot.
    return path if path.endswith(IMAGES) else f"source/{path}.html".replace("/.", "/_")


def linked_paths(page: str, text: str) -> list[str]:
    """Returns the paths that the links in some text of a page refer to."""
    paths = (resolve(page, link["target"]) for link in LINK.finditer(text) if link["target"])
    return [path for path in paths if path is not None]


def redirects(moved: dict[str, str]) -> str:
    """Returns mdBook's settings for the pages that have moved."""
    lines = ["", "[output.html.redirect]"]
    for page, text in sorted(moved.items()):
        lines.append(f'"/{site_path(page)}" = "{relative(page, site_path(linked_paths(page, text)[0]))}"')
    return "\n".join(lines) + "\n"


def summary(pages: dict[str, str]) -> str:
    """Returns mdBook's table of contents.

    Each section of the index is a part. Each list item is a chapter, and each indented item is a subchapter.
    A README adds the pages in or below its directory that it links to and the index omits.
    """

    def linked(page: str, text: str) -> list[str]:
        return [path for path in linked_paths(page, text) if path in pages]

    def add(page: str, depth: int) -> None:
        if page not in listed:
            listed.add(page)
            title = pages[page].partition("\n")[0].removeprefix("# ")
            lines.append(f"{'  ' * depth}- [{title}]({page})")
            if page.endswith("/README.md"):
                for child in linked(page, pages[page]):
                    if child.startswith(page.removesuffix("README.md")) and child not in in_index:
                        add(child, depth + 1)

    in_index = set(linked(INDEX, pages[INDEX]))
    listed = {"README.md", INDEX}
    lines = ["# Summary", "[Introduction](README.md)", f"[Contents]({INDEX})"]
    for line in pages[INDEX].splitlines():
        if line.startswith("## "):
            lines.append(f"\n{line[1:]}\n")
        elif line.lstrip().startswith("- "):
            for page in linked(INDEX, line):
                add(page, int(line.startswith(" ")))
    if missing := sorted(pages.keys() - listed):
        raise BookError(f"add these pages to {INDEX}, or to the README.md of their directory: {', '.join(missing)}")
    return "\n".join(lines) + "\n"


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")


def stage(page: str, text: str, sources: set[str]) -> str:
    """Returns a page's Markdown for mdBook, and adds the other files that it links to to `sources`."""

    def redirect(link: re.Match[str]) -> str:
        path = resolve(page, link["target"]) if link["target"] else None
        if path is None or path.endswith(".md"):
            return link[0]
        sources.add(path)
        _, mark, fragment = link["target"].partition("#")
        return f"]({relative(page, site_path(path))}{mark}{fragment})"

    return LINK.sub(redirect, re.sub(r"(?m)^ *<!-- test: .*-->$", "", text))


def publish(path: str, root: Path, files: set[str], site: Path) -> None:
    """Adds a file of the checkout to the site, or a directory with all its files."""
    page = site_path(path)
    if path.endswith(".md") or (site / page).exists():
        return
    if path in files and path.endswith(IMAGES):
        (site / page).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(root / path, site / page)
        return
    if path in files:
        data = (root / path).read_bytes()
        body = "A binary file." if b"\0" in data else f"<pre>{html.escape(data.decode(errors='replace'))}</pre>"
    elif children := sorted(file for file in files if file.startswith(f"{path}/")):
        body = ""
        for child in children:
            publish(child, root, files, site)
            href, name = relative(page, site_path(child)), child.removeprefix(f"{path}/")
            body += f'<p><a href="{html.escape(href)}">{html.escape(name)}</a></p>\n'
    else:
        return  # The link check reports it.
    write(site / page, SOURCE_PAGE.format(title=html.escape(path), home=relative(page, "index.html"), body=body))


class References(HTMLParser):
    """The anchors and links of an HTML file."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors = {""}
        self.links: set[str] = set()
        self.feed(file.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src") and tag != "base":
                self.links.add(value)


def broken_links(site: Path) -> list[str]:
    """Returns the links within the site whose file or anchor is missing."""
    files = {file.relative_to(site).as_posix() for file in site.rglob("*") if file.is_file()}
    pages = {name: References(site / name) for name in files if name.endswith(".html")}
    broken = []
    for name, page in pages.items():
        for link in page.links:
            path, anchor = resolve(name, link), unquote(urlsplit(link).fragment)
            if path is not None and (path not in files or (path in pages and anchor not in pages[path].anchors)):
                broken.append(f"{name}: {link}")
    return sorted(broken)


def tracked_files() -> set[str]:
    """Returns the files of the checkout that git does not ignore, so that no generated secret is published."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout.split("\0")
    return {name for name in names if (ROOT / name).is_file()}


def build(root: Path, files: set[str], site: Path) -> None:
    """Builds the site from these files below `root`, replacing an earlier one."""
    if site.exists() and any(site.iterdir()) and not (site / "toc.html").exists():
        raise BookError(f"{site} holds other files, which mdBook would delete; name an empty directory")
    pages = {name: (root / name).read_text(encoding="utf-8") for name in files if name.endswith(".md")}
    moved = {name: pages.pop(name) for name in list(pages) if pages[name].startswith(MOVED)}
    sources: set[str] = set()
    with tempfile.TemporaryDirectory(prefix="torc-book-") as directory:
        book = Path(directory)
        write(book / "book.toml", (root / "docs/book.toml").read_text(encoding="utf-8") + redirects(moved))
        write(book / "src/SUMMARY.md", summary(pages))
        for name, text in pages.items():
            write(book / "src" / name, stage(name, text, sources))
        command = [str(ROOT / "scripts/mdbook.sh"), "build", directory, "--dest-dir", str(site.resolve())]
        result = subprocess.run(command, check=False, stderr=subprocess.PIPE, text=True)
    # mdBook only warns of text that it drops, such as <NAME> outside code.
    if result.returncode or " WARN " in result.stderr:
        raise BookError(f"mdBook failed:\n{result.stderr}")
    for path in sources:
        publish(path, root, files, site)
    if broken := broken_links(site):
        raise BookError("broken links:\n" + "\n".join(broken))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("site", type=Path, help="the output directory")
    site = parser.parse_args().site
    try:
        # Shows the progress of a first installation.
        subprocess.run([ROOT / "scripts/mdbook.sh", "--version"], check=True, stdout=subprocess.DEVNULL)
        build(ROOT, tracked_files(), site)
    except (BookError, subprocess.CalledProcessError) as error:
        sys.exit(f"book: {error}")


if __name__ == "__main__":
    main()
