#!/bin/sh
# scripts/install.sh BINARY PREFIX   the binary into PREFIX/bin, its man pages and completions into PREFIX/share
# For a binary of another architecture, CROSS_COMPILE is the prefix of its binutils, and EMULATOR runs it.
set -eu
binary=$1
prefix=$2
share="$prefix/share"
stripped=$(mktemp)
trap 'rm -f "$stripped"' EXIT
# Debug information is most of the file. Function names stay, for backtraces.
"${CROSS_COMPILE:-}strip" -S -o "$stripped" "$binary"
mkdir -p "$prefix/bin"
install -m 755 "$stripped" "$prefix/bin/torc"
${EMULATOR:-} "$binary" man --out "$share/man/man1"
write_completions() {
  mkdir -p "$share/$(dirname "$2")"
  ${EMULATOR:-} "$binary" completions "$1" >"$share/$2"
}
write_completions bash bash-completion/completions/torc
write_completions zsh zsh/site-functions/_torc
write_completions fish fish/vendor_completions.d/torc.fish
echo "installed $prefix/bin/torc"
case ":$PATH:" in
  *":$prefix/bin:"*) ;;
  *) echo "it is not on your path yet: export PATH=\"$prefix/bin:\$PATH\"" ;;
esac
