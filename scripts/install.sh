#!/bin/sh
# scripts/install.sh BINARY PREFIX   the binary into PREFIX/bin, its man pages and completions into PREFIX/share
set -eu
binary=$1
prefix=$2
share="$prefix/share"
stripped=$(mktemp)
trap 'rm -f "$stripped"' EXIT
# Debug information is most of the file. Function names stay, for backtraces.
strip -S -o "$stripped" "$binary"
mkdir -p "$prefix/bin"
install -m 755 "$stripped" "$prefix/bin/torc"
"$binary" man --out "$share/man/man1"
complete() {
  mkdir -p "$share/$(dirname "$2")"
  "$binary" completions "$1" >"$share/$2"
}
complete bash bash-completion/completions/torc
complete zsh zsh/site-functions/_torc
complete fish fish/vendor_completions.d/torc.fish
echo "installed $prefix/bin/torc"
case ":$PATH:" in
  *":$prefix/bin:"*) ;;
  *) echo "it is not on your path yet: export PATH=\"$prefix/bin:\$PATH\"" ;;
esac
