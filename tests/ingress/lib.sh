# shellcheck shell=bash
# Shared by the phases of `make test-full ONLY=ingress`. Each phase is a script with its own network, which has no route out. In it
# are three simulated servers, each a manager and a worker, a DNS server, and Pebble, which really validates the names.
ingress=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
packages=(python3 "${EXTRA_PACKAGES[@]}")
# Every phase uploads the image, so it lacks the largest packages that the application does not use.
readonly WITHOUT_PACKAGES="coreutils dpkg libc-bin libdb5.3 libgcrypt20 libkrb5-3 libsqlite3-0 libsystemd0 tar util-linux"
readonly POLL_SECONDS=0.3
if [ -z "${IN_NETWORK_NAMESPACE:-}" ]; then
    # shellcheck source=tests/applications/lib.sh
    . "$ingress/../applications/lib.sh"
    cached_layer "${packages[@]}" >/dev/null
    rm -r "$work"
fi
# shellcheck source=tests/isolated.sh
. "$ingress/../isolated.sh"
# shellcheck source=tests/simulated-hosts.sh
. "$ingress/../simulated-hosts.sh"

readonly SERVERS=(server-1 server-2 server-3) SHOP=shop.example.com
# The address of the clients, the DNS server and the authority.
readonly OUTSIDE=192.0.2.1
# Debian's interpreter, which finds Debian's modules.
readonly PYTHON=/usr/bin/python3 tools=$ingress/tools

step() { echo "$(basename "$0" .sh) [$SECONDS s]: $*"; }
# Fails unless a command prints the expected text: expect EXPECTED COMMAND...
expect() { prints "$@" >&2 || fail "${*:2}"; }
# Succeeds if a command's output matches an extended regular expression, whatever its exit code: mentions PATTERN COMMAND...
mentions() {
    local output
    output=$("${@:2}" 2>&1) || true
    grep -qE "$1" <<<"$output" || { echo "expected '$1' in: $output" >&2; return 1; }
}

# Starts the DNS server, and Pebble behind tools/outside.py. Certificates are valid for $LIFETIME_SECONDS, or 90 days.
start_authority() {
    local request=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
    quietly "${request[@]}" -subj /CN=authority-ca -keyout "$work/authority-ca.key" -out "$work/authority-ca.crt"
    quietly "${request[@]}" -subj /CN=authority -keyout "$work/authority.key" -out "$work/authority.crt" \
        -CA "$work/authority-ca.crt" -CAkey "$work/authority-ca.key" -addext "subjectAltName=IP:$OUTSIDE" -addext basicConstraints=CA:FALSE
    jq -n --arg host $OUTSIDE --arg work "$work" --argjson lifetime "${LIFETIME_SECONDS:-$((90 * 86400))}" '{pebble: {
        listenAddress: "\($host):14000", managementListenAddress: "\($host):15000", httpPort: 80, tlsPort: 443,
        certificate: "\($work)/authority.crt", privateKey: "\($work)/authority.key",
        certificateValidityPeriod: $lifetime, ocspResponderURL: "http://\($host):4002"}}' >"$work/pebble.json"
    install -m 644 <(echo "nameserver $OUTSIDE") "$work/resolv.conf"
    mount --bind "$work/resolv.conf" /etc/resolv.conf
    pebble-challtestsrv -dns01 $OUTSIDE:53 -defaultIPv4 '' -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 '' >"$work/dns.log" 2>&1 &
    # Every order needs a validation of its own.
    PEBBLE_AUTHZREUSE=0 PEBBLE_VA_NOSLEEP=1 pebble -config "$work/pebble.json" -dnsserver $OUTSIDE:53 >"$work/hosts/pebble.log" 2>&1 &
    $PYTHON "$tools/outside.py" "$work" $OUTSIDE >"$work/hosts/outside.log" 2>&1 &
    eventually "Pebble serves its root certificate" ask_pebble roots/0 -o "$work/root.crt"
}
ask_pebble() { curl -fsS --cacert "$work/authority-ca.crt" "https://$OUTSIDE:15000/$1" "${@:2}"; }
count_in_pebble_log() { grep -c "$1" "$work/hosts/pebble.log" || true; }
certificates_issued() { count_in_pebble_log 'Issued certificate'; }
orders_created() { count_in_pebble_log 'Added order'; }
accounts_created() { count_in_pebble_log 'accounts in memory'; }

# Prints the address of each server. An address stands for itself: addresses SERVER...
addresses() {
    local server
    for server; do echo "${host_address[$server]:-$server}"; done
}
servers_except() { printf '%s\n' "${SERVERS[@]}" | grep -vx "$1"; }

# Replaces the A records of a name: point_dns HOST SERVER...
point_dns() {
    local records
    records=$(addresses "${@:2}" | jq -Rn --arg host "$1" '{$host, addresses: [inputs]}')
    curl -fsS -d "$records" http://127.0.0.1:8055/clear-a http://127.0.0.1:8055/add-a
}

# Rejects the connections to a TCP port that come from or go to the outside, until `unblock`: block input|output PORT
block() { nft "table inet firewall { chain $1 { type filter hook $1 priority 0; tcp dport $2 reject with tcp reset; }; }"; }
unblock() { nft delete table inet firewall; }

manager_socket() { echo "$work/hosts/$1-manager/manager.sock"; }

# Boots server-N with the address 192.0.2.1N: power_on SERVER
power_on() {
    local number=1${1#server-} peer
    boot "$1" "$number" bulkhead-launcher --data "$work/hosts/$1" -- --health-address "192.0.2.$number:7445"
    # As behind a router, not even a failed ARP request reveals that a server is off.
    for peer in 11 12 13; do ip -n "$1" neighbor replace 192.0.2.$peer lladdr 02:00:00:00:00:$peer dev eth0; done
    ip neighbor replace "192.0.2.$number" lladdr "02:00:00:00:00:$number" dev lan
    install -d -m 700 -o 65534 "$work/hosts/$1-manager"
    rm -f "$(manager_socket "$1")"
    on_host "$1" setpriv --reuid 65534 --clear-groups bulkhead-manager --data "$work/hosts/$1-manager" >>"$work/hosts/$1-manager.log" 2>&1 &
    disown
    eventually "the manager of $1 listens" test -S "$(manager_socket "$1")"
}

# Adds the worker of a server to the node of its manager.
join_worker() {
    bulkhead cluster join-token create --role worker --add-to-node "$1" -q | quietly bulkhead join --socket "$(host_socket "$1")" --token-file -
    quietly bulkhead node update --label-add "name=$1" "$1"
}

leader() { bulkhead node ls --format json | jq -er '.[] | select(.leader) | .name'; }
count_ready_servers() { bulkhead node ls --format json | jq 'map(select(.state == "ready" and .manager.state == "ready" and .voter)) | length'; }
await_servers() { eventually "all servers are ready" prints ${#SERVERS[@]} count_ready_servers; }

load_application() {
    cp -rp "$ingress/app" "$(image_files app)"
    load_image app '{"Cmd": ["python3", "/app/web.py"], "Env": ["PATH=/usr/bin"], "User": "nobody"}' "${packages[@]}"
}

# Starts the authority and the cluster, and loads the image.
start_servers() {
    local server
    step "starting three servers"
    start_authority
    for server in "${SERVERS[@]}"; do
        power_on "$server"
        local manager=(--socket "$(manager_socket "$server")" --listen 0.0.0.0:7443 --advertise "${host_address[$server]}:7443")
        if [ "$server" = server-1 ]; then
            quietly bulkhead init "${manager[@]}"
        else
            bulkhead cluster join-token create --role manager -q | quietly bulkhead join "${manager[@]}" --token-file -
        fi
        join_worker "$server"
    done
    await_servers
    load_application
}
use_authority() { quietly bulkhead cluster update --acme https://$OUTSIDE/dir --acme-ca "$work/authority-ca.crt"; }

# Deploys stack.yml, whose variables the caller may set: deploy STACK CONSTRAINT [FLAG...]
deploy() { STACK=$1 CONSTRAINT=$2 quietly bulkhead stack deploy -c "$ingress/stack.yml" "$1" "${@:3}"; }
# Prints a field of a service's running tasks, sorted, on one line: running SERVICE FIELD
running() { bulkhead service ps "$1" --format json | jq -r "map(select(.state == \"running\") | .$2) | sort | join(\" \")"; }

# Sends a request through one server, and verifies the certificate: request SERVER HOST/PATH [CURL FLAG...]
request() { curl -sS --max-time 20 --cacert "$work/root.crt" --connect-to "::$(addresses "$1"):" "https://$2" "${@:3}"; }
status_code() { request "$@" -o /dev/null -w '%{http_code}'; }
# Prints a field of what the application has seen: seen FIELD SERVER HOST/PATH [CURL FLAG...]
seen() { request "${@:2}" --fail | jq -er ".$1"; }
# await_site HOST SERVER...
await_site() {
    local server
    for server in "${@:2}"; do eventually "$1 responds through $server" prints 200 status_code "$server" "$1/"; done
}
# Prints the certificate that a server presents: certificate SERVER HOST [OPENSSL X509 FLAG...]
certificate() { timeout 20 openssl s_client -connect "$(addresses "$1"):443" -servername "$2" </dev/null 2>/dev/null | openssl x509 "${@:3}"; }
serial_number() { certificate "$1" "$2" -noout -serial | cut -d = -f 2; }
# has_other_certificate SERVER HOST SERIAL_NUMBER
has_other_certificate() { serial_number "$1" "$2" | grep -vx "$3"; }

# has_condition CODE NAME
has_condition() { { bulkhead status --format json || true; } | jq -e "any(.conditions[]; .code == \"$1\" and .name == \"$2\")"; }
lacks_condition() { [ "$(has_condition "$@")" = false ]; }

# Starts the four clients of tools/load.py for each server: start_load TIMEOUT_SECONDS SERVER...
start_load() {
    : >"$work/load"
    # shellcheck disable=SC2046 # one argument per address
    $PYTHON "$tools/load.py" "$work/root.crt" $SHOP "$1" $(addresses "${@:2}") >"$work/load" &
    load=$! client_count=$((4 * ($# - 1)))
    await_clients
}
# Waits until every client has got one more response.
await_clients() {
    eventually "every client gets responses" prints "$client_count" \
        jq -s "map(select(.time > $EPOCHREALTIME and .error == null) | [.client, .address]) | unique | length" "$work/load"
}
stop_load() {
    await_clients
    kill "$load"
    wait "$load"
}
failed_requests() { jq -c 'select(.error)' "$work/load"; }
# Prints how often the clients that keep their connections had to open another.
count_reconnections() {
    jq -s 'map(select(.client != "new connections" and .connection > 1) | [.client, .address, .connection]) | unique | length' "$work/load"
}
stop_load_without_failures() {
    stop_load
    step "  $(failed_requests | wc -l) of $(wc -l <"$work/load") requests failed, $(count_reconnections) reconnections"
    expect '' failed_requests
}
# Fails if a request has failed later than LIMIT seconds after the time START: stop_load_after_outage START LIMIT
stop_load_after_outage() {
    local seconds
    stop_load
    seconds=$(failed_requests | jq -s "[0, .[].time - $1] | max * 10 | ceil / 10")
    step "  $(failed_requests | wc -l) of $(wc -l <"$work/load") requests failed, the last after $seconds s"
    jq -en "$seconds <= $2" >/dev/null || fail "the outage from $1 lasted more than $2 s: $(failed_requests | tail -n 30)"
}
