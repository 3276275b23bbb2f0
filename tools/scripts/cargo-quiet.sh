#!/usr/bin/env bash
# Runs cargo with these arguments, without its line for each crate. A terminal shows the current crate on a single line.
set -euo pipefail

show_progress() {
    local line is_shown=
    while IFS= read -r line; do
        [ -z "$is_shown" ] || printf '\r\033[K'
        is_shown=
        if [[ ! $line =~ ^\ +(Blocking|Checking|Compiling|Documenting|Downloaded|Downloading|Executable|Finished|Generated|Updating)\  ]]; then
            printf '%s\n' "$line"
        elif [ -t 1 ]; then
            printf '%.70s' "${line%% (*}"
            is_shown=1
        fi
    done
    [ -z "$is_shown" ] || printf '\r\033[K'
}

{ cargo --color never "$@" 2>&1 >&3 | show_progress >&2; } 3>&1
