#!/bin/bash
# Runs ruff on Python, mypy --strict on Python other than tests, and shellcheck on shell scripts.
# The files in scripts/lint-exempt.txt predate these checks; the list makes git history unnecessary.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh

status=0
skip() {
  echo "SKIPPED: $1"
  [ -z "${CI:-}" ] || status=1
}

files=$(git -c core.quotePath=false ls-files --cached --others --exclude-standard | grep -vxFf scripts/lint-exempt.txt)
python=() typed=() shell=()
while IFS= read -r file; do
  [ -f "$file" ] || continue
  shebang=
  IFS= read -r -n 80 shebang <"$file" || true
  if [[ $file =~ \.pyi?$ || $shebang =~ ^#!/.*python ]]; then
    python+=("$file")
    [[ /$file =~ /(tests/|test_[^/]*$|conftest\.py$) ]] || typed+=("$file")
  elif [[ $file == *.sh || $shebang =~ ^#!/.*[/\ ](ba|da)?sh($|\ ) ]]; then
    shell+=("$file")
  fi
done <<<"$files"

if scripts/python.sh -c ''; then
  scripts/python.sh -m ruff check --no-cache "${python[@]}" || status=1
  # Silent imports: an exempt module stays exempt when a new one imports it.
  scripts/python.sh -m mypy --strict --scripts-are-modules --follow-imports silent \
    --cache-dir "$CARGO_TARGET_DIR/mypy" "${typed[@]}" || status=1
else
  skip "ruff and mypy could not be installed (they need PyPI and python3-venv: make services)"
fi
if command -v shellcheck >/dev/null; then
  shellcheck --external-sources --source-path SCRIPTDIR "${shell[@]}" || status=1
else
  skip "shellcheck is not installed (make services)"
fi
exit "$status"
