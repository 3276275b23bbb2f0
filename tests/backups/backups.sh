#!/usr/bin/env bash
# An application with PostgreSQL is backed up to S3 while it commits, and comes back twice after all its servers are destroyed.
# shellcheck source=tests/backups/lib.sh
. "$(dirname "$0")/lib.sh"

readonly SOURCE=(--repository "$BUCKET/cluster" --credentials "$work/backup.env" --recovery-key "$work/recovery.key")
# These services have volumes without a backup. That of shop_web is its image's VOLUME.
readonly DISPOSABLE=(--start-empty shop_web --start-empty shop_cache)
readonly MIB=$((1 << 20))

in_web() { bulkhead exec shop_web -- "$@"; }
sql() { in_web psql -qAt -c "$1"; }
# Prints a checksum of the orders up to $last_order. An order that is placed again has another time.
orders_checksum() { sql "SELECT count(*), md5(string_agg(orders::text, '' ORDER BY id)) FROM orders WHERE id <= $last_order"; }
uploads_checksum() { in_web sh -c 'cd /uploads && sha256sum *.jpg && stat -c "%n %u %a %h %.Y" *.jpg'; }
await_new_orders() { eventually "the application commits" prints t sql "SELECT max(id) > $(sql 'SELECT coalesce(max(id), 0) FROM orders') FROM orders"; }
add_upload() { in_web sh -c "cd /uploads && head -c $2 /dev/urandom >$1.jpg && chown 999 $1.jpg"; }

# Notes the data that a recovery must bring back.
remember_data() {
    await_new_orders
    last_order=$(sql 'SELECT max(id) FROM orders')
    orders=$(orders_checksum) uploads=$(uploads_checksum)
}

check_data() {
    eventually "the application is back" sql 'SELECT 1'
    expect "$orders" orders_checksum
    expect "$uploads" uploads_checksum
    expect t sql 'SELECT orders = (SELECT count(*) FROM orders) FROM total'
    expect 31 sql 'SHOW max_connections'
    quietly in_web pg_amcheck --install-missing --heapallindexed
    await_new_orders
    step "  the ${orders%|*} orders from before the backup are back"
}

# Replaces all servers with new ones at other addresses: replace_servers TENS NAME...
replace_servers() {
    local number=${1}0 name
    destroy_hosts
    for name in "${@:2}"; do new_server "$name" $((++number)); done
    console=$2
}

deploy() {
    step "deploying on three servers"
    replace_servers 1 server1 server2 server3
    quietly bulkhead init
    join_servers server2 server3
    quietly bulkhead node update --label-add disk=ssd server2
    # shellcheck source=tests/applications/images/postgres.sh
    . "$applications/images/postgres.sh"
    install -D -m 644 <(printf "listen_addresses = '*'\njit = off\nmax_connections = 31\n") "$work/shop/conf/postgresql.conf"
    cp "$suite/stack.yml" "$work/backup.env" "$work/shop"
    quietly bulkhead stack deploy -c "$work/shop/stack.yml" shop --wait-timeout 10m
    rm -r "$work/shop"
    eventually "the client connects" sql 'CREATE TABLE orders (id serial PRIMARY KEY, at timestamptz DEFAULT now());
        CREATE TABLE total AS SELECT 0 AS orders'
    quietly bulkhead backup key create -o "$work/recovery.key"
    quietly bulkhead secret create backup "$work/backup.env"
    quietly bulkhead backup schedule --repository "$BUCKET/cluster" --secret backup --schedule '0 3 1 1 *' --keep 1d
}

# Checks that another backup adds less than a quarter to a repository: check_increment REPOSITORY FLAG...
check_increment() {
    local before added
    before=$(stored_bytes "$1")
    quietly bulkhead backup create "${@:2}"
    added=$(($(stored_bytes "$1") - before))
    step "  $1: $before bytes, and then $added more"
    ((added > 0 && added < before / 4)) || fail "the backup is not incremental"
}

back_up() {
    step "backing up"
    add_upload large $((16 * MIB))
    # This file is larger than its volume.
    add_upload sparse 5000
    in_web sh -c 'cd /uploads && truncate -s 70M sparse.jpg && echo end >>sparse.jpg && chmod 4440 sparse.jpg && ln sparse.jpg link.jpg'
    quietly bulkhead backup create --volume shop_uploads
    add_upload small $MIB
    remember_data
    # A backup that has started before the last order may still add a snapshot.
    local scheduled=$(($(list_objects db/snapshots/ | wc -l) + 2))
    check_increment uploads --volume shop_uploads
    quietly bulkhead backup create --cluster
    check_increment cluster --cluster
    eventually "the schedule has backed up the database" has_snapshots db $scheduled
}

read_with_stock_restic() {
    step "reading the repositories with stock restic"
    quietly stock_restic uploads restore latest --target "$work/restored"
    expect "$uploads" sh -c "cd $work/restored/data && sha256sum *.jpg && stat -c '%n %u %a %h %.Y' *.jpg"
    # The worker has the repository's password, so that must reveal neither the state nor the images.
    stock_restic cluster dump latest /cluster.backup >"$work/cluster.backup"
    ! grep -qaF -e shop_db -e PostgreSQL "$work/cluster.backup" || fail "the cluster's backup has plaintext"
    quietly bulkhead backup verify "$work/cluster.backup" --recovery-key "$work/recovery.key"
    rm -r "$work/restored" "$work/cluster.backup"
}

detect_damage() {
    step "damaging the repositories"
    damage uploads/keys/
    fails_with shop_uploads bulkhead backup create --volume shop_uploads
    eventually "the failure is a condition" prints BackupFailed conditions shop_uploads-backup
    repair
    quietly bulkhead backup create --volume shop_uploads
    eventually "the condition has ended" prints '' conditions shop_uploads-backup
    damage uploads/data/
    fails_with shop_uploads bulkhead backup verify --volume shop_uploads
    repair
    quietly bulkhead backup verify --volume shop_uploads
    damage cluster/data/
    fails_with 'restic cannot read' bulkhead backup verify "${SOURCE[@]}"
    repair
    quietly bulkhead backup verify "${SOURCE[@]}"
}

drill() {
    step "restoring a copy beside the original"
    local console=drill objects
    power_off server3
    # Any change of the bucket is now the copy's.
    nft 'table inet firewall { chain input { type filter hook input priority 0; ip saddr 192.0.2.11-192.0.2.13 drop; }; }'
    new_server drill 19
    quietly bulkhead backup verify "${SOURCE[@]}"
    objects=$(list_objects)
    fails_with 'volume shop_cache has no backup' bulkhead backup restore "${SOURCE[@]}" --drill --name server2 --yes --start-empty shop_web
    expect '' missing_volumes
    check_data
    expect '' running_on shop_cache
    [[ $(bulkhead status || true) == *"was on a node"* ]] || fail "the status does not show the lost volume"
    fails_with 'not lost' bulkhead volume create shop_uploads --replace-lost
    quietly bulkhead volume create shop_cache --replace-lost
    expect $((16 * MIB)) jq '.[0].size_bytes' <(bulkhead volume inspect shop_cache --format json)
    fails_with drill bulkhead backup create --volume shop_db-data
    fails_with drill bulkhead backup create --cluster
    fails_with 'already belongs' bulkhead backup restore "${SOURCE[@]}" --all-lost --yes
    sleep 75 # the database's schedule is due every minute
    expect "$objects" list_objects
    console=server1 expect server2 running_on shop_db
}

recover() {
    step "destroying all servers, and recovering with three commands"
    replace_servers 2 server1 server2 server3
    start_recovery bulkhead backup restore "${SOURCE[@]}" --all-lost --yes "${DISPOSABLE[@]}"
    join_servers server2 server3
    finish_recovery
    check_data
    expect server2 running_on shop_db
    eventually "the cache starts with an empty volume" prints 1 count_nodes shop_cache
    local server blobs=bulkhead-manager/images/blobs
    for server in server2 server3; do
        eventually "$server has the images" diff -rq "$work/hosts/server1/$blobs" "$work/hosts/$server/$blobs"
    done
}

recover_without_signing_keys() {
    step "signing the services, and backing up the recovered cluster"
    install -m 600 <(echo 'correct horse battery staple') "$work/passphrase"
    BULKHEAD_PASSPHRASE_FILE=$work/passphrase quietly bulkhead trust init --level services --yes
    eventually "the application allows exec" add_upload later $MIB
    remember_data
    quietly bulkhead backup create --volume shop_db-data --volume shop_uploads
    quietly bulkhead backup create --cluster

    step "destroying all servers with the signing keys, and recovering after interruptions"
    replace_servers 3 new1 server2 new3
    local restore=(bulkhead backup restore "${SOURCE[@]}" --all-lost --yes "${DISPOSABLE[@]}")
    damage cluster/data/
    fails_with 'restic cannot read' "${restore[@]}"
    repair
    # shellcheck disable=SC2016 # the server's shell expands these
    quietly as_root new1 bash -c 'exec 3< <(exec "$@" 2>&1); grep -q "replacing its keys" <&3 && kill -KILL $!' - "${restore[@]}"
    start_recovery "${restore[@]}"
    join_servers new3
    await_recovery_output 'the restore of volume shop_db-data waits'
    kill -0 "$recovery" || fail "the recovery has ended without the database's server: $(cat "$work/recovery.log")"
    # That server is only a worker this time.
    bulkhead cluster join-token create --role worker --for-node server2 -q >"$work/token"
    console=server2 quietly bulkhead join --restore --token-file - <"$work/token"
    finish_recovery
    check_data
    fails_with 'does not allow exec' bulkhead exec shop_db -- true
    quietly bulkhead backup create --volume shop_db-data
}

start_s3
deploy
back_up
read_with_stock_restic
detect_damage
drill
recover
recover_without_signing_keys
