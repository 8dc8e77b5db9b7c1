#!/usr/bin/env bash
# Functions for test scripts that need external tools. Source this file.

# has TOOL WHAT: succeeds if TOOL is installed. If not, reports WHAT as skipped, or exits if REQUIRE_TOOLS=1 is set.
has() {
  command -v "$1" >/dev/null && return
  echo "skipped $2: $1 is not installed" >&2
  [ "${REQUIRE_TOOLS:-}" != 1 ] || exit 1
  return 1
}
