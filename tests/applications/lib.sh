# shellcheck shell=bash
# Shared by the scripts in this directory. Each script deploys unmodified Debian software on its own local cluster, and must
# run as root. `make test-full ONLY=applications` runs them.
#
# BULKHEAD_BIN is the directory of the binaries. BULKHEAD_DEV_SUBNET is the cluster's loopback network, and APPLICATION_CACHE
# is the directory in which image layers are cached.
set -euo pipefail
shopt -s inherit_errexit

fail() { echo "FAILED: $*" >&2; exit 1; }
step() { echo "$(basename "$0" .sh): $*"; }

[ "$(id -u)" = 0 ] || fail "this test must run as root"
PATH=$(realpath "${BULKHEAD_BIN:?set it to the directory of the binaries}"):$PATH:/usr/sbin:/sbin
applications=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
cache=$(realpath -m "${APPLICATION_CACHE:-$applications/../../target/applications}")
work=$(mktemp -d)
chmod 711 "$work"
export BULKHEAD_DEV_DIR=$work/cluster BULKHEAD_DEV_SUBNET=${BULKHEAD_DEV_SUBNET:-127.79.0} XDG_CONFIG_HOME=$work/config
unset BULKHEAD_CONTEXT BULKHEAD_SOCKET

# Every image has these packages, which entrypoint scripts expect. util-linux provides setpriv.
readonly BASE_PACKAGES=(base-files bash coreutils dash findutils grep hostname libc-bin netbase sed util-linux)

# Repeats a command until it succeeds: eventually DESCRIPTION COMMAND...
# The time limit only ends a test that hangs.
eventually() {
    local deadline=$((SECONDS + ${WAIT_TIMEOUT:-300})) output
    until output=$("${@:2}" 2>&1); do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting until $1: $output"
        sleep "${POLL_SECONDS:-1}"
    done
}

# Succeeds if a command prints the expected text: prints EXPECTED COMMAND...
prints() {
    local output
    output=$("${@:2}" 2>&1) && [ "$output" = "$1" ] || { echo "expected '$1', got '$output'"; return 1; }
}

# Runs a command, and prints its output only if it fails.
quietly() { "$@" >"$work/command.log" 2>&1 || fail "$*: $(cat "$work/command.log")"; }

# Runs a command that must fail with an error that matches a pattern: fails_with PATTERN COMMAND...
fails_with() {
    ! "${@:2}" >"$work/command.log" 2>&1 || fail "${*:2} has succeeded"
    sed -n '/^error/,$p' "$work/command.log" | grep "$1" >/dev/null || fail "the error lacks '$1': $(cat "$work/command.log")"
}

# Sets BULKHEAD_DEV_SUBNET and PORT to a network and a port that no other script has claimed. The claim ends with the script.
claim_addresses() {
    local number lock
    for number in {1..250}; do
        exec {lock}>"/run/bulkhead-test-addresses.$number"
        if flock --nonblock "$lock"; then
            export BULKHEAD_DEV_SUBNET=127.83.$number PORT=$((18500 + number))
            return
        fi
        exec {lock}>&-
    done
    fail "all networks are in use"
}

# Starts worker-1, worker-2 and $MANAGERS managers, or one. They are removed when the script exits: start_cluster [DEV UP FLAGS...]
start_cluster() {
    # The servers of the tests are on this machine, so the nodes must not use its HTTP proxy.
    NO_PROXY='*' bulkhead dev up --managers "${MANAGERS:-1}" --workers 2 "$@" >"$work/up.log" 2>&1 ||
        fail "the cluster did not start: $(cat "$work/up.log")"
}

# Prints the number of nodes on which a service has a running task: count_nodes SERVICE
count_nodes() {
    bulkhead service ps "$1" --format json | jq '[.[] | select(.state == "running") | .node] | unique | length'
}

# Creates the directory for the files that an image has in addition to its packages, and prints its path: image_files NAME
image_files() {
    local files=$work/files/$1
    if [ ! -d "$files" ]; then
        mkdir -p "$files/etc"
        printf 'root:x:0:0::/root:/bin/bash\nnobody:x:65534:65534::/nonexistent:/bin/false\n' >"$files/etc/passwd"
        printf 'root:x:0:\nnogroup:x:65534:\n' >"$files/etc/group"
    fi
    echo "$files"
}

# Adds a user, its group and its home directory to an image: add_user NAME USER ID HOME
add_user() {
    local files
    files=$(image_files "$1")
    echo "$2:x:$3:$3::$4:/bin/bash" >>"$files/etc/passwd"
    echo "$2:x:$3:" >>"$files/etc/group"
    install -d -o "$3" -g "$3" "$files$4"
}

# Prints NAME=VERSION for the packages and all their dependencies, except those in $WITHOUT_PACKAGES.
resolve_packages() {
    apt-get --simulate --no-install-recommends -o Dir::State::status=/dev/null -o Dir::Cache::pkgcache= install "$@" |
        awk -v without=" ${WITHOUT_PACKAGES:-} " '$1 == "Inst" && !index(without, " " $2 " ") { print $2 "=" substr($3, 2) }' | sort
}

# Writes a layer with the files of the packages, in a merged /usr. Maintainer scripts do not run: build_layer FILE PACKAGE...
build_layer() {
    local root=$work/root downloads=$work/downloads packages directory package
    packages=$(resolve_packages "${BASE_PACKAGES[@]}" "${@:2}")
    mkdir -p "$root" "$downloads" "$cache"
    # shellcheck disable=SC2086 # one argument per package
    (cd "$downloads" && apt-get -qq -o APT::Sandbox::User=root download $packages)
    for directory in bin sbin lib lib64; do
        mkdir -p "$root/usr/$directory"
        ln -s "usr/$directory" "$root/$directory"
    done
    for package in "$downloads"/*.deb; do
        dpkg-deb --fsys-tarfile "$package" |
            tar -x -C "$root" --keep-directory-symlink --exclude='./usr/share/'{doc,info,locale,man}'/*'
    done
    [ -e "$root/var/run" ] || ln -s /run "$root/var/run"
    # Without the bytecode that the maintainer scripts write, Python would compile every module at each start.
    [ ! -e "$root/usr/bin/python3" ] || chroot "$root" sh -c 'python3 -m compileall -qq /usr/lib/python3*'
    tar -C "$root" --numeric-owner -cf "$1.$$" .
    mv "$1.$$" "$1"
    rm -rf "$root" "$downloads"
}

# Prints the path of the layer with the files of the packages, and builds it unless it is cached: cached_layer PACKAGE...
cached_layer() {
    local layer
    layer=$cache/$(echo "${BASE_PACKAGES[*]} $* - ${WITHOUT_PACKAGES:-}" | sha256sum | cut -c 1-16).tar
    [ -e "$layer" ] || build_layer "$layer" "$@" >&2
    echo "$layer"
}

# Writes the image NAME:1 in the format of `docker save`, from uncompressed layers. CONFIG is the "config" object of the OCI
# image configuration. $TAG replaces the tag 1: write_image FILE NAME CONFIG LAYER...
write_image() {
    local name=$2 config=$3 image=$work/image layer digests=()
    mkdir "$image"
    for layer in "${@:4}"; do
        digests+=("$(sha256sum <"$layer" | cut -c 1-64)")
        ln -s "$layer" "$image/${digests[-1]}"
    done
    jq -n --argjson config "$config" --arg architecture "$(dpkg --print-architecture)" \
        '{$architecture, os: "linux", $config, rootfs: {type: "layers", diff_ids: ["sha256:" + $ARGS.positional[]]}}' \
        --args "${digests[@]}" >"$image/config.json"
    jq -n --arg tag "$name:${TAG:-1}" '[{Config: "config.json", RepoTags: [$tag], Layers: $ARGS.positional}]' \
        --args "${digests[@]}" >"$image/manifest.json"
    tar -C "$image" --dereference -cf "$1" manifest.json config.json "${digests[@]}"
    rm -r "$image"
}

# Builds an image from Debian packages and the files in `image_files NAME`, and loads it into the cluster:
# load_image NAME CONFIG PACKAGE...
load_image() {
    local layer
    layer=$(cached_layer "${@:3}")
    tar -C "$(image_files "$1")" --numeric-owner -cf "$work/files.tar" .
    write_image "$work/image.tar" "$1" "$2" "$layer" "$work/files.tar"
    bulkhead image load "$work/image.tar" >"$work/load.log" 2>&1 || fail "the image $1 was not loaded: $(cat "$work/load.log")"
    rm "$work"/{files,image}.tar
}

# Prints the tasks and the last log lines of all services to stderr.
show_services() {
    local service
    for service in $(bulkhead service ls --format json | jq -r '.[].name'); do
        bulkhead service ps "$service" --no-trunc
        bulkhead service logs "$service" --tail 30
    done >&2
}

clean_up() {
    local status=$?
    set +e
    if [ $status != 0 ] && [ -d "$BULKHEAD_DEV_DIR" ]; then
        show_services
        tail -n 15 "$work"/*/*.log "$BULKHEAD_DEV_DIR"/*/log >&2 2>/dev/null
    fi
    [ ! -d "$BULKHEAD_DEV_DIR" ] || bulkhead dev down >/dev/null 2>&1
    jobs -p | xargs -r kill 2>/dev/null
    rm -rf "$work"
    [ $status != 0 ] || step passed
    exit $status
}
trap clean_up EXIT
trap 'exit 130' INT TERM
