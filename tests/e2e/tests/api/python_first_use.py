"""The Python package as a new user meets it: installed in a fresh virtual environment, against `torc demo`.

The programs in python_programs/ are the obvious code for common tasks. If one fails, fix the library or the README.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import security

ROOT = Path(__file__).parents[4]
PROGRAMS = sorted(Path(__file__).with_name("python_programs").glob("*.py"))
RECIPES = (ROOT / "docs/guides/recipes.md").read_text().split("\n## ")
# Outside the range of `torc_e2e::ports`, and unlike that of any other test's demo.
BASE_PORT = 26_731


def blocks(text, language):
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def pip(*arguments):
    subprocess.run([sys.executable, "-m", "pip", "--quiet", *arguments], check=True, timeout=600)


def install(home, requirement):
    """Returns the interpreter of a new virtual environment that has only this package and its dependencies."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", home / "venv"], check=True, timeout=60)
    pip("--python", home / "venv/bin/python", "install", requirement)
    return home / "venv/bin/python"


class Demo:
    def __init__(self, site):
        self.site = site
        security.until(lambda: site.start("torc demo ls --output json > nodes").wait(120) == 0, 120)
        self.nodes = json.loads(site.read("nodes"))["nodes"]
        site.env["TORC_ADMIN_URL"] = self.nodes[0]["admin"]

    def run(self, python, *arguments):
        """Returns the output. `-I` keeps the checkout and the environment out of the module path."""
        return subprocess.check_output([python, "-I", *arguments], cwd=self.site.home, env={}, text=True, timeout=120)

    def check(self, python, source):
        """Runs an example, which must print the text of its `# =>` comments."""
        expected = re.findall(r"# => (.*)", source)
        listeners = {"8": "http", "9": "admin"}
        source = re.sub(r"127\.0\.0\.1:([89])08([1-3])", lambda m: self.nodes[int(m[2]) - 1][listeners[m[1]]], source)
        assert expected and self.run(python, "-c", source).splitlines() == expected


@pytest.fixture(scope="module")
def demo(tmp_path_factory):
    with security.new_site(tmp_path_factory.mktemp("demo")) as site:
        # `torc demo ls` then finds only this demo.
        site.env["XDG_RUNTIME_DIR"] = str(site.home)
        process = site.start(f"exec torc demo --base-port {BASE_PORT} --durability os > demo.log 2>&1")
        try:
            yield Demo(site)
        finally:
            process.terminate()
            process.wait(60)


@pytest.fixture(scope="module")
def from_wheel(tmp_path_factory):
    home = tmp_path_factory.mktemp("wheel")
    pip("wheel", "--no-deps", "-w", home, ROOT / "client/python")
    return install(home, *home.glob("*.whl"))


@pytest.fixture
def from_git(tmp_path):
    """Installs from a new repository, because the checkout may have uncommitted changes, or no history."""
    repository = tmp_path / "repository"
    shutil.copytree(ROOT / "client/python", repository / "client/python")
    shutil.copy(ROOT / ".gitignore", repository)
    script = "git init -q; git add .; git -c user.name=test -c user.email=test@example.org commit -qm Test"
    subprocess.run(["sh", "-ec", script], cwd=repository, env={"PATH": os.environ["PATH"]}, check=True, timeout=60)
    return install(tmp_path, f"git+{repository.as_uri()}#subdirectory=client/python")


class TestFirstUse:
    @pytest.mark.parametrize("installation", ["from_wheel", "from_git"])
    def test_tour(self, demo, installation, request):
        (tour,) = blocks((ROOT / "client/python/README.md").read_text(), "python")
        demo.check(request.getfixturevalue(installation), tour)

    @pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: path.stem)
    def test_program(self, demo, from_wheel, program):
        demo.run(from_wheel, program, demo.nodes[0]["http"], demo.nodes[0]["admin"])

    @pytest.mark.parametrize(
        "recipe", [text for text in RECIPES[1:] if blocks(text, "python")], ids=lambda text: text.splitlines()[0]
    )
    def test_recipe(self, demo, from_wheel, recipe):
        demo.site.run(blocks(recipe, "sh")[0].splitlines()[0])
        demo.check(from_wheel, "".join(blocks(RECIPES[0] + recipe, "python")))
