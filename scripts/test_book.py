"""Tests of book.py, on the manual and on small ones with faults."""

import tempfile
import unittest
from pathlib import Path

import book

SMALL = {
    "README.md": "# torc\n",
    "docs/README.md": "# Manual\n\n## Part\n\n- [A](a.md)\n",
    "docs/book.toml": '[build]\nuse-default-preprocessors = false\n',
    "src/main.rs": "<script>",
}


class Book(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.site = self.root / "site"

    def build(self, text, more=None):
        files = {**SMALL, "docs/a.md": f"# A\n\n{text}\n", **(more or {})}
        for name, content in files.items():
            book.write(self.root / name, content)
        book.build(self.root, set(files), self.site)

    def test_manual_builds_with_valid_links_and_a_search_index(self):
        book.build(book.ROOT, book.tracked_files(), self.site)
        (index,) = self.site.glob("searchindex*.js")
        for page in ["docs/tutorial/quickstart.html", "CLOUD/kubernetes/README.html", "client/python/README.html"]:
            self.assertTrue(f'"{page}#' in index.read_text(), page)

    def test_source_is_shown_as_text_without_ignored_files(self):
        book.write(self.root / "src/secret", "password")
        self.build("[source](../src), `[code](absent)`")
        self.assertIn("<pre>&lt;script&gt;</pre>", (self.site / "source/src/main.rs.html").read_text())
        self.assertEqual(list(self.site.rglob("secret*")), [])

    def test_moved_page_redirects_and_is_not_a_chapter(self):
        self.build("", {"docs/old.md": "# Moved: A\n\nThis page is now [a.md](a.md).\n"})
        self.assertIn("URL=a.html", (self.site / "docs/old.html").read_text())
        self.assertNotIn("old.html", (self.site / "toc.html").read_text())

    def test_faults_fail_the_build(self):
        for text, more, error in [
            ("[x](b.md)", None, "docs/a.html: .*b.html"),
            ("[x](README.md#absent)", None, "docs/a.html: .*README.html#absent"),
            ("[x](../src/absent.rs)", None, "docs/a.html: .*absent.rs"),
            ("a <NAME> b", None, "unclosed"),
            ("", {"docs/b.md": "# B\n"}, "add these pages .*docs/b.md"),
        ]:
            with self.subTest(error), self.assertRaisesRegex(book.BookError, error):
                self.build(text, more)

    def test_other_files_are_not_overwritten(self):
        book.write(self.site / "notes.txt", "mine")
        with self.assertRaisesRegex(book.BookError, "holds other files"):
            self.build("")
        self.assertEqual((self.site / "notes.txt").read_text(), "mine")


if __name__ == "__main__":
    unittest.main()
