#!/bin/sh
# Checks the mounts of a RUN instruction, and then starts the OCI runtime. An old Buildah, which can be made to mount
# any path, runs this script as its runtime, in the bundle's directory.
#
# Buildah has already bound each source into the bundle, so the kernel reports what is really mounted: `..`, symbolic
# links, build arguments and ONBUILD make no difference. sandbox.sh has bound the allowed directories to /run/guard.
set -eu

# The paths in Buildah's storage that belong to a RUN: caches, here-documents, volumes and secrets.
own='tmp/buildah-cache(-[0-9]+)?(/.*)?|tmp/buildahheredoc[^/]*'
own="$own|[^/]+-containers/[^/]+/userdata/(buildah-volumes|secrets|run)/.+"

# Succeeds if the options of the bundle's mount with the name $1 make it read-only.
is_read_only() {
    options=$(grep -o "/mnt/$1\",\"options\":\\[[^]]*" config.json) || return 1
    case $options in
    *'"rw"'*) return 1 ;;
    *'"ro"'*) return 0 ;;
    *) return 1 ;;
    esac
}

# Succeeds if the bundle's mount with the name $1 may have the origin $2, which is a device and a path on it.
is_allowed() {
    while read -r _ _ device path mount_point _; do
        case $2/ in "$device${path%/}"/*) ;; *) continue ;; esac
        case $mount_point in
        /run/guard/*/*) ;;
        /run/guard/storage) printf '%s\n' "${2#"$device${path%/}"/}" | grep -Eqx "$own" && return 0 ;;
        /run/guard/context-*) is_read_only "$1" && return 0 ;;
        esac
    done </proc/self/mountinfo
    return 1
}

case " $* " in
*" create "*)
    while read -r _ _ device path mount_point _; do
        case $mount_point in */mnt/buildah-bind-target-*) ;; *) continue ;; esac
        # A mount below a source is denied, because it would not be read-only.
        name=${mount_point##*/}
        [ "${mount_point#*/mnt/buildah-bind-target-}" = "${name#buildah-bind-target-}" ] &&
            is_allowed "$name" "$device$path" && continue
        echo "RUN --mount is denied: with a Buildah older than 1.38.1, it can mount only a cache, a secret, a tmpfs" \
            "or a read-only build context; use COPY --from, or upgrade Buildah" >&2
        exit 1
    done </proc/self/mountinfo
    ;;
esac
exec "$BUILDAH_RUNTIME" "$@"
