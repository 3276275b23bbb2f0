# shellcheck shell=bash
# The phase `failover` of hosts.sh, which follows docs/tutorials/survive-a-server.md on three guests without a package.
# Its steps are phases too, so a run can be resumed. The host side of the network is the laptop, the DNS server and the ACME authority.

SITE=book.example.com
SITE_PACKAGES=postgresql-15,php8.2-cli,php8.2-pgsql,busybox-static,util-linux

site_block() { TUTORIAL=$repository/docs/tutorials/survive-a-server.md tutorial_block "$@"; }

# Runs a section of the tutorial in a guest: follow_site HEADING GUEST
follow_site() {
    local block
    block=$(site_block "$@")
    run_as_admin "$2" "$block"
}

# Writes the files of an image that stands in for both of the tutorial's images: build_site_image DIRECTORY
# It has only what the programs load, because emulated guests hash and unpack slowly.
build_site_image() {
    local root=$GUEST_CACHE/site-packages image=$1 file library
    if [ ! -d "$root" ]; then
        rm -rf "$root.partial"
        mmdebstrap --quiet --variant=extract --include="$SITE_PACKAGES" bookworm "$root.partial"
        mv "$root.partial" "$root"
    fi
    rm -rf "$image"
    install -D "$root/bin/busybox" "$image/bin/busybox"
    for file in sh mkdir chmod chown id sync; do ln -s busybox "$image/bin/$file"; done
    for file in "$root"/usr/{bin/{php8.2,setpriv},lib/php/*/pdo{,_pgsql}.so} \
        "$root"/usr/lib/postgresql/15/{bin/{postgres,initdb,pg_isready},lib/{plpgsql,dict_snowball}.so}; do
        file=${file#"$root"}
        for library in "$file" $(chroot "$root" /lib64/ld-linux-x86-64.so.2 --list "$file" | grep -o '/[^ ]*'); do
            [ -e "$image$library" ] || chroot "$root" /bin/busybox cat "$library" | install -D /dev/stdin "$image$library"
        done
    done
    (cd "$root" && cp -rL --parents usr/share/zoneinfo/UTC usr/share/postgresql/15/{*.*,timezonesets,tsearch_data,extension/plpgsql*} "$image")
    ln -s php8.2 "$image/usr/bin/php"
    printf 'extension=pdo\nextension=pdo_pgsql\n' | install -D -m 644 /dev/stdin "$image/etc/php/8.2/cli/php.ini"
    printf 'root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n' >"$image/etc/passwd"
    # Like the entrypoint of the official image, this one starts as root, takes over the data directory, and switches user.
    install /dev/stdin "$image/bin/entrypoint" <<'END'
#!/bin/sh -eu
if [ "$(id -u)" = 0 ]; then
    mkdir -p /var/run/postgresql
    chmod 700 "$PGDATA"
    chown postgres "$PGDATA" /var/run/postgresql
    exec /usr/bin/setpriv --reuid 999 --regid 999 --clear-groups "$0"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb --auth scram-sha-256 --pwfile "$POSTGRES_PASSWORD_FILE"
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec postgres -h '*' -c jit=off
END
    mkdir -p "$image/var/run" "$image/var/lib/postgresql/data"
    chmod -R a+rX "$image"
}

# Starts Pebble, and a DNS server that resolves the site to all guests. They end with the network.
start_authority() {
    local files=$state/authority host=$SUBNET.1 request=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
    mkdir -p "$files"
    "${request[@]}" -subj /CN=authority-ca -keyout "$files/ca.key" -out "$files/ca.crt"
    "${request[@]}" -subj /CN=authority -keyout "$files/server.key" -out "$files/server.crt" \
        -CA "$files/ca.crt" -CAkey "$files/ca.key" -addext "subjectAltName=IP:$host" -addext basicConstraints=CA:FALSE
    jq -n --arg host "$host" --arg files "$files" '{pebble: {listenAddress: "\($host):14000", managementListenAddress: "\($host):15000",
        httpPort: 80, tlsPort: 443, certificate: "\($files)/server.crt", privateKey: "\($files)/server.key"}}' >"$files/pebble.json"
    in_network setsid --fork pebble-challtestsrv -dns01 "$host:53" -defaultIPv4 '' -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 '' \
        >"$files/dns.log" 2>&1
    PEBBLE_VA_NOSLEEP=1 in_network setsid --fork pebble -config "$files/pebble.json" -dnsserver "$host:53" >"$files/pebble.log" 2>&1
    wait_for "the DNS server has the site's records" in_network curl -fsS --noproxy '*' http://127.0.0.1:8055/add-a \
        -d "{\"host\": \"$SITE\", \"addresses\": [\"$SUBNET.11\", \"$SUBNET.12\", \"$SUBNET.13\"]}"
    wait_for "Pebble serves its root certificate" in_network curl -fsS --noproxy '*' --cacert "$files/ca.crt" \
        "https://$host:15000/roots/0" -o "$files/root.crt"
    printf 'cacert = "%s"\nresolve = "%s"\n' "$files/root.crt" "$SITE:443:$SUBNET.11,$SUBNET.12,$SUBNET.13" >"$files/.curlrc"
}

# Adds an entry with the tutorial's command, and records it if the site confirms it. Prints all entries.
sign_book() {
    local block entry=entry-$EPOCHREALTIME
    block=$(site_block "Sign the guest book" laptop)
    in_network env -i CURL_HOME="$state/authority" PATH="$PATH" bash -ec "${block/hello/$entry}" && echo "$entry" >>"$state/confirmed"
}

has_confirmed() { [ "$(wc -l <"$state/confirmed")" -ge "$1" ]; }

# Waits until the site accepts an entry, and checks that it has all those that it has confirmed before: expect_all_entries WHEN
expect_all_entries() {
    local lost
    sort "$state/confirmed" >"$state/expected"
    wait_for "the site accepts an entry $1" sign_book
    lost=$(sort "$state/wait.log" | comm -13 - "$state/expected")
    [ -z "$lost" ] || fail "confirmed entries are missing $1: $lost"
    pass "the site has all $(wc -l <"$state/expected") confirmed entries $1"
}

# Prints a field of the volume's replication state, as a guest sees it: replication_field GUEST FIELD
# A manager briefly rejects requests while it applies a new election timeout.
replication_field() {
    wait_for "$1 describes the volume" save_volume "$1" >&2
    jq -ers "flatten | .[0].replication.$2" "$state/volume.json"
}

save_volume() { on -n "$1" bulkhead volume inspect book_data --format json >"$state/volume.json"; }

has_two_copies() { nodes_are_ready 3 && follow_site "Wait for two copies" server1 | grep 'book_data .*in sync'; }

# Cuts a guest's power while a client adds entries, and switches it on once the site works without it: survive_without GUEST
survive_without() {
    local block writer started
    touch "$state/load"
    while [ -e "$state/load" ]; do
        sign_book >/dev/null || true
        sleep 1
    done 2>>"$state/requests.log" &
    writer=$!
    wait_for "the client adds entries" has_confirmed $(($(wc -l <"$state/confirmed") + 5))
    block=$(site_block "Cut the power" "one server")
    # The guest may be off before it has responded.
    run_as_admin "$1" "$block" >/dev/null 2>&1 &
    wait_for "$1 is powered off" test ! -e "$state/$1.pid"
    started=$SECONDS
    close_ssh_connections "$1"
    expect_all_entries "without $1"
    echo "the site accepted an entry $((SECONDS - started)) s after the power cut"
    power_on "$1"
    wait_for "$1 accepts SSH connections" on "$1" true
    wait_for "the volume has two copies" has_two_copies
    rm "$state/load"
    wait "$writer"
    expect_all_entries "after the return of $1"
}

# Three emulated guests on two cores can lose their quorum with the default timeouts.
phase_failover_form() { phase_form set_timeouts 10s 2m; }

phase_failover_images() {
    build_site_image "$state/images/site"
    load_image "postgres:15 adminer:4" "$state/images/site" '{"Entrypoint": ["/bin/entrypoint"], "StopSignal": "SIGINT",
        "Env": ["PATH=/bin:/usr/bin:/usr/lib/postgresql/15/bin", "PGDATA=/var/lib/postgresql/data"]}'
}

phase_failover_hosts() {
    follow_site "Write the application" server1
    expect_error admin@server1 "server3: " "sudo bulkhead stack deploy -c book/compose.yaml book"
    pass "the deployment is rejected while no server allows replication"
    for_each_guest follow_site "Allow replication"
}

phase_failover_authority() {
    local block guest
    [ -e "$state/authority/.curlrc" ] || start_authority
    for guest in "${GUESTS[@]}"; do on -n "$guest" "echo nameserver $SUBNET.1 >/etc/resolv.conf"; done
    on admin@server1 'cat >authority.crt' <"$state/authority/ca.crt"
    block=$(site_block "Choose a certificate authority" server1)
    # The guest's clock may not have reached the start of the authority's certificate.
    wait_for "the account is registered" run_as_admin server1 "${block/letsencrypt/https://$SUBNET.1:14000/dir --acme-ca authority.crt}"
}

set_timeouts() { wait_for "the timeouts are set" on -n server1 bulkhead cluster update --election-timeout "$1" --node-timeout "$2"; }

# Emulated guests stall for many seconds while they copy the image and the volume. The command is repeated only if it has lost the managers.
deploy_site() {
    local status=0
    follow_site "Deploy it" server1 >&3 2>&3 || status=$?
    [[ $status == [09] ]] || fail "the deployment has exited with $status" 2>&3
    return "$status"
}

phase_failover_deploy() {
    wait_for "the stack can be deployed" on -n admin@server1 'sudo bulkhead stack plan -c book/compose.yaml book 2>&1 | grep -E "if-index|nothing would change"'
    WAIT_TIMEOUT=$((3 * WAIT_TIMEOUT)) wait_for "the stack is deployed" deploy_site 3>&1
    [ "$(replication_field server1 state)" = in-sync ] || fail "the deployment has ended before the copies were in sync"
    wait_for "the site accepts an entry" sign_book
    pass "the site has a certificate from the authority, and its volume has two copies"
}

# The current primary goes first if it has not had its turn, so the volume fails over at least twice.
phase_failover_outages() {
    local guest remaining
    # This node timeout is the default.
    set_timeouts 5s 15s
    touch "$state/survived"
    while remaining=$(printf '%s\n' "${GUESTS[@]}" | grep -vxFf "$state/survived"); do
        guest=$(replication_field server1 primary)
        echo "the primary is $guest, and the secondary is $(replication_field server1 secondary)"
        grep -qx "$guest" <<<"$remaining" || guest=${remaining%%$'\n'*}
        survive_without "$guest"
        echo "$guest" >>"$state/survived"
    done
}

has_another_secondary() { [ "$(replication_field server1 secondary)" != "$1" ]; }

phase_failover_full_disk() {
    local guest
    guest=$(replication_field server1 secondary)
    # shellcheck disable=SC2016
    on -n "$guest" 'fallocate -l "$(df --output=avail /var/lib | tail -1 | tr -d " ")K" /var/lib/filler'
    wait_for "the secondary with the full disk is replaced" has_another_secondary "$guest"
    on -n "$guest" rm /var/lib/filler
    wait_for "the volume has two copies" has_two_copies
    expect_all_entries "after the secondary has left a full disk"
}

phase_failover_reboot() {
    local guest previous_boot started=$SECONDS
    guest=$(replication_field server1 primary)
    previous_boot=$(boot_id "$guest")
    # The shutdown can close the connection before the command returns.
    on -n "$guest" reboot || [ $? = 255 ]
    close_ssh_connections "$guest"
    wait_for "$guest has rebooted" has_rebooted "$guest" "$previous_boot"
    echo "the reboot took $((SECONDS - started)) s"
    wait_for "the volume has two copies" has_two_copies
    expect_all_entries "after a reboot of the primary"
}

# Without its worker, the primary is replaced and freezes. The database cannot exit until something ends its writes.
phase_failover_stop_units() {
    local guest routing show_routing='ip rule && ip route show table 127147 | grep .'
    guest=$(replication_field server1 primary)
    routing=$(on -n "$guest" "$show_routing")
    on -n "$guest" systemctl stop bulkhead-worker
    wait_for "the volume is frozen" on -n "$guest" "grep 'ro:Primary/.* s.....\$' /proc/drbd"
    on -n "$guest" timeout 300 systemctl stop bulkhead-tasks || fail "the tasks of a frozen volume do not stop"
    on -n "$guest" '! pgrep postgres && grep cs:StandAlone /proc/drbd' || fail "the database still runs, or DRBD still listens"
    expect_all_entries "without the units of $guest"
    on -n "$guest" 'systemctl restart systemd-networkd && /lib/systemd/systemd-networkd-wait-online'
    [ "$(on -n "$guest" "$show_routing")" = "$routing" ] || fail "the routing rules that protect DRBD have changed"
    on -n "$guest" systemctl start bulkhead-worker
    wait_for "the volume has two copies" has_two_copies
}

phase_failover_purge() {
    for_each_guest purge_package
    rm "$state"/{confirmed,survived}
    reset_guests
}

phase_failover() {
    local step
    for step in install failover_{form,images,hosts,authority,deploy,outages,full_disk,reboot,stop_units,purge}; do "phase_$step"; done
}
