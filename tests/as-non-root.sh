#!/bin/sh
# Runs a command as a temporary non-root user with subordinate IDs. The user is added to /etc/passwd, /etc/subuid and /etc/subgid
# only in a private mount namespace. Needs root and newuidmap (package uidmap). GROUPS_OF_USER lists the cgroups to join.
set -e
user=77300 first=77400000
if [ "$1" != --inside ]; then exec unshare --mount sh "$0" --inside "$@"; fi
shift

# Bind-mounts a copy of file $1, with line $2 appended, over the original. The temporary copy is unlinked immediately.
add() {
    draft=$(mktemp)
    { cat "$1" 2>/dev/null || true; echo "$2"; } >"$draft"
    chmod 644 "$draft"
    [ -e "$1" ] || : >"$1"
    mount --bind "$draft" "$1"
    rm "$draft"
}
add /etc/passwd "bulkhead-test:x:$user:$user::/:/bin/sh"
add /etc/subuid "bulkhead-test:$first:65536"
add /etc/subgid "bulkhead-test:$first:65536"
for group in $GROUPS_OF_USER; do
    # On cgroup v2, an earlier launcher has enabled controllers in this cgroup, so only its leaf accepts processes.
    [ ! -d "$group/launcher" ] || group=$group/launcher
    echo $$ >"$group/cgroup.procs"
done
exec setpriv --reuid "$user" --regid "$user" --clear-groups "$@"
