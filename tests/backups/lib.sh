# shellcheck shell=bash
# The machines of `make test-full ONLY=backups`, in a network without a route out: an S3 server, and simulated servers with the
# package's paths. They lack systemd, so a script starts a daemon when the CLI enables its unit.
suite=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
if [ -z "${IN_NETWORK_NAMESPACE:-}" ]; then
    # shellcheck source=tests/applications/lib.sh
    . "$suite/../applications/lib.sh"
    # The packages can only be downloaded from here.
    load_image() { cached_layer "${@:3}" >/dev/null; }
    # shellcheck source=tests/applications/images/postgres.sh
    . "$applications/images/postgres.sh"
    rm -r "$work"
fi
# shellcheck source=tests/isolated.sh
. "$suite/../isolated.sh"
# shellcheck source=tests/simulated-hosts.sh
. "$suite/../simulated-hosts.sh"

readonly S3_ADDRESS=192.0.2.1
readonly BUCKET=s3:https://$S3_ADDRESS:8333/backups
# SeaweedFS serves the bucket's objects here without authentication. The servers cannot reach it.
readonly OBJECTS=http://127.0.0.1:8888/buckets/backups
readonly CREDENTIALS=(RESTIC_PASSWORD=repository-password AWS_ACCESS_KEY_ID=backup AWS_SECRET_ACCESS_KEY=secret-key)

step() { echo "backups [$SECONDS s]: $*"; }
# Fails unless a command prints the expected text: expect EXPECTED COMMAND...
expect() { prints "$@" >&2 || fail "${*:2}"; }

# Starts the S3 server with a certificate of a private CA, and writes the secret of the backup jobs to $work/backup.env.
start_s3() {
    mkdir "$work/s3"
    quietly openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3 \
        -addext "subjectAltName=IP:$S3_ADDRESS" -keyout "$work/s3.key" -out "$work/s3.crt"
    printf '%s\n' "${CREDENTIALS[@]}" | cat - "$work/s3.crt" >"$work/backup.env"
    jq -n '{identities: [{name: "backup", credentials: [{accessKey: "backup", secretKey: "secret-key"}],
        actions: ["Read", "Write", "List"]}]}' >"$work/s3.json"
    weed -logtostderr server -dir "$work/s3" -ip 127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB 512 -volume.max 30 \
        -volume.preStopSeconds 0 -filer.localSocket "$work/filer.sock" -s3 -s3.localSocket "$work/s3.sock" -s3.ip.bind $S3_ADDRESS \
        -s3.config "$work/s3.json" -s3.key.file "$work/s3.key" -s3.cert.file "$work/s3.crt" >"$work/s3.log" 2>&1 &
    eventually "the bucket exists" curl -fsS -T "$work/s3.crt" "$OBJECTS/ready"
    eventually "S3 denies anonymous requests" prints 403 \
        curl -sS --cacert "$work/s3.crt" -o /dev/null -w '%{http_code}' "${BUCKET#s3:}/ready"
}

# Runs restic as a user without Bulkhead would: stock_restic REPOSITORY ARGUMENT...
stock_restic() { env "${CREDENTIALS[@]}" restic --repo "$BUCKET/$1" --cacert "$work/s3.crt" --no-cache --no-lock --quiet "${@:2}"; }
has_snapshots() { [ "$(list_objects "$1/snapshots/" | wc -l)" -ge "$2" ]; }

# Prints the size and the name of each object: list_objects [PREFIX]
list_objects() {
    local prefix=${1:-}
    curl -fsS --cacert "$work/s3.crt" --aws-sigv4 aws:amz:us-east-1:s3 --user backup:secret-key \
        -H "x-amz-content-sha256: $(sha256sum </dev/null | cut -c 1-64)" "${BUCKET#s3:}?max-keys=10000&prefix=${prefix//\//%2F}" |
        sed 's|<Contents>|\n|g; $a\' | sed -n 's|.*<Key>\(.*[^/]\)</Key>.*<Size>\(.*\)</Size>.*|\2 \1|p'
}
stored_bytes() { list_objects "$1/" | awk '{ sum += $1 } END { print sum }'; }

# Overwrites bytes in the middle of the largest object with a prefix, until `repair`: damage PREFIX
damage() {
    local size
    read -r size damaged < <(list_objects "$1" | sort -n | tail -n 1)
    curl -fsS "$OBJECTS/$damaged" | tee "$work/intact" >"$work/damaged"
    printf DAMAGED | dd of="$work/damaged" bs=1 seek=$((size / 2)) conv=notrunc status=none
    quietly curl -fsS -T "$work/damaged" "$OBJECTS/$damaged"
}
repair() { quietly curl -fsS -T "$work/intact" "$OBJECTS/$damaged"; }

install -D /dev/stdin "$work/bin/systemctl" <<'END'
#!/bin/bash
[ "$1" = enable ] && touch "/run/systemd/system/${!#}"
END
install /dev/stdin "$work/bin/once-enabled" <<'END'
#!/bin/bash
until [ -e "/run/systemd/system/$1" ]; do sleep 0.5; done
exec "${@:2}"
END
# The units need cgroup v2, so the CLI checks for it. The daemons also work with v1.
install /dev/stdin "$work/bin/with-cgroup-v2" <<'END'
#!/bin/bash -e
if [ ! -e /sys/fs/cgroup/cgroup.controllers ]; then
    mount -t tmpfs tmpfs /sys/fs/cgroup
    echo cpu memory pids >/sys/fs/cgroup/cgroup.controllers
fi
exec "$@"
END

# Boots a server with an empty disk, on which no daemon runs yet: new_server NAME NUMBER
new_server() {
    install -d "$work/hosts/$1"
    install -d -m 700 -o 65534 "$work/hosts/$1/bulkhead-manager"
    boot_host "$1" "$2" "$work/bin/once-enabled" bulkhead-worker.service bulkhead-launcher --data /var/lib/bulkhead-worker
    eventually "$1 has its own /run" on_host "$1" test -e /run/boot_id
    on_host "$1" mount --bind "$work/hosts/$1" /var/lib
    on_host "$1" mkdir -p /run/systemd/system
    on_host "$1" "$work/bin/once-enabled" bulkhead-manager.service \
        setpriv --reuid 65534 --clear-groups bulkhead-manager --data /var/lib/bulkhead-manager >>"$work/hosts/$1-manager.log" 2>&1 &
    disown
}

# Runs a command as root on a server. Root's signing keys are lost with that server: as_root SERVER COMMAND...
as_root() { on_host "$1" unshare --mount env "PATH=$work/bin:$PATH" XDG_CONFIG_HOME=/var/lib/config with-cgroup-v2 "${@:2}"; }
# The server on which `bulkhead` runs.
console=server1
bulkhead() { as_root "$console" bulkhead "$@"; }

# Runs the `sudo bulkhead join` that the last quiet command has printed: join_servers SERVER...
join_servers() {
    local server words
    read -ra words < <(grep '^sudo bulkhead join' "$work/command.log")
    for server; do quietly as_root "$server" "${words[@]:1}"; done
}

# Starts a recovery in the background, and waits for the line that `join_servers` runs: start_recovery COMMAND...
start_recovery() {
    : >"$work/recovery.log"
    "$@" >>"$work/recovery.log" 2>&1 &
    recovery=$!
    await_recovery_output '^sudo bulkhead join'
    cp "$work/recovery.log" "$work/command.log"
}
await_recovery_output() { eventually "the recovery prints '$1'" awk "{ print } /$1/ { found = 1 } END { exit !found }" "$work/recovery.log"; }
finish_recovery() {
    await_recovery_output '^(All volumes are back|error)'
    wait "$recovery" || fail "the recovery has failed: $(cat "$work/recovery.log")"
    expect '' missing_volumes
}

# Prints the codes of an object's conditions: conditions NAME
conditions() { { bulkhead status --format json || true; } | jq -r "[.conditions[] | select(.name == \"$1\") | .code] | join(\" \")"; }
# Prints the nodes of a service's running tasks: running_on SERVICE
running_on() { bulkhead service ps "$1" --format json | jq -r '.[] | select(.state == "running") | .node'; }
# Prints the volumes whose restore has not succeeded.
missing_volumes() { bulkhead volume ls --format json | jq -r '.[] | select(.restore) | .name'; }
