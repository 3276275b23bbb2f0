# shellcheck shell=bash
# Root starts a server as another user. The other direction is denied: see "setuid binaries" in docs/reference/defaults.md.
eventually "the server answers" prints 'hello www-data' fetch app:8000
