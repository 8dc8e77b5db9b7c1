#!/usr/bin/env bash
# Functions for test scripts that need external tools. Source this file.

# has TOOL WHAT: succeeds if TOOL is installed. If not, reports WHAT as skipped, or exits if REQUIRE_TOOLS=1 is set.
has() {
  command -v "$1" >/dev/null && return
  echo "skipped $2: $1 is not installed" >&2
  [ "${REQUIRE_TOOLS:-}" != 1 ] || exit 1
  return 1
}

# Downloads are kept here, outside the checkout.
cache=${XDG_CACHE_HOME:-$HOME/.cache}/mokv

# lock NAME: waits for a lock, and holds it until this shell or subshell exits. Uses Python, because macOS has no flock.
lock() {
  mkdir -p "$cache"
  exec 9>"$cache/$1.lock"
  python3 -c 'import fcntl; fcntl.flock(9, fcntl.LOCK_EX)'
}

# install_once NAME KEY COMMAND...: sets `installed` to a cache directory for NAME and KEY. Runs COMMAND in that
# directory, unless it has succeeded there before.
install_once() {
  installed=$cache/$1-$(cksum <<<"$2" | cut -d' ' -f1)
  (
    lock "$1"
    [ ! -e "$installed/done" ] || exit 0
    rm -rf "$installed"
    mkdir "$installed"
    cd "$installed" && "${@:3}" >&2 && touch "done"
  )
}
