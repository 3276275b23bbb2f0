#!/usr/bin/env bash
# Checks the DNS server of tasks with glibc, kdig and nginx. dnsmasq serves the external names from a network namespace.
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/lib.sh"

number=$(cut -d . -f 2 <<<"$BULKHEAD_DEV_SUBNET")
namespace=bulkhead-dns-$number server=198.19.$number.2
remove_namespace() {
    ip netns pids "$namespace" | xargs -r kill
    ip netns delete "$namespace"
}
trap 'status=$?; set +e; remove_namespace; (exit $status); clean_up' EXIT
ip netns add "$namespace"
ip link add "dns$number" type veth peer name eth0 netns "$namespace"
ip address add "198.19.$number.1/30" dev "dns$number"
ip link set "dns$number" up
ip -n "$namespace" address add "$server/30" dev eth0
ip -n "$namespace" link set eth0 up
long_text=$(printf 'x%.0s' {1..250})
ip netns exec "$namespace" dnsmasq --keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --pid-file= \
    --log-queries --log-facility=- --local=/test/ --host-record="one.db.test,$server" --host-record="secret.test,$server" \
    --cname=alias.db.test,one.db.test --srv-host=_mongodb._tcp.db.test,one.db.test,27017 --mx-host=db.test,one.db.test,10 \
    --txt-record="db.test,$long_text,$long_text,$long_text" 2>"$work/dnsmasq.log" &

start_cluster
cat >"$(image_files tools)/etc/nginx.conf" <<'END'
daemon off;
pid /tmp/nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path /tmp/body; proxy_temp_path /tmp/proxy; fastcgi_temp_path /tmp/fastcgi;
    uwsgi_temp_path /tmp/uwsgi; scgi_temp_path /tmp/scgi;
    resolver 127.0.0.11 valid=1s;
    server {
        listen 80;
        listen [::]:80;
        location = /name { return 200 "$hostname\n"; }
        location ~ ^/via/(?<backend>.+)$ { proxy_pass http://$backend/name; }
    }
}
END
load_image tools '{"User": "nobody", "Env": ["PATH=/usr/bin:/usr/sbin"], "Cmd": ["nginx", "-e", "stderr", "-c", "/etc/nginx.conf"]}' \
    knot-dnsutils nginx
cat >"$work/compose.yaml" <<END
services:
  client:
    image: tools:1
    ports: ["8080:80"]
    hostname: front
    domainname: example.org
    links: ["single:ledger"]
    extra_hosts: ["pinned.db.test:$server"]
    group_add: [nogroup, 4242]
    dns: $server
    dns_search: db.test
    x-egress: ["$server:53", "db.test:27017", "*.db.test:53"]
  web:
    image: tools:1
    hostname: "web{{.Task.Slot}}"
    deploy: {replicas: 3}
  single: {image: "tools:1", container_name: finder}
END
bulkhead stack deploy -c "$work/compose.yaml" site --wait-timeout 5m

client() { bulkhead exec -T site_client -- "$@"; }
records() { client kdig +short "$@"; }
count_records() { records "$@" | wc -l; }
status_of() { client kdig "$@" | grep -o 'status: [A-Z]*'; }
through_nginx() { curl -fsS "http://$BULKHEAD_DEV_SUBNET.2:8080/via/$1"; }

step "the host name, the hosts file and the groups follow the stack file"
prints front.example.org client hostname --fqdn
prints "65534 4242" client id -G
client getent hosts pinned.db.test | grep "^$server " >/dev/null || fail "extra_hosts has no effect"
own_address=$(bulkhead exec -T site_single -- hostname --ip-address)
bulkhead exec -T site_single -- getent ahostsv4 single | grep "^$own_address " >/dev/null ||
    fail "a single replica does not resolve its service's name to its own address"

step "nginx resolves services and slots at 127.0.0.11"
for pair in web1=web1 web2=web2 site-web-3=web3 finder=site-single-1 ledger=site-single-1; do
    eventually "${pair%=*} responds" prints "${pair#*=}" through_nginx "${pair%=*}"
done

step "tasks.NAME and reverse lookups work over UDP and TCP"
for transport in +notcp +tcp; do
    eventually "tasks.web has three addresses" prints 3 count_records $transport tasks.web A
    prints web2. records $transport -x "$(records $transport web2 A)"
done

step "allowed external names have all their records"
prints "0 0 27017 one.db.test." records _mongodb._tcp.db.test SRV
prints "10 one.db.test." records db.test MX
prints one.db.test. records alias.db.test CNAME
records db.test TXT 2>/dev/null | grep "$long_text" >/dev/null || fail "a truncated response is not repeated over TCP"
prints "status: NOERROR" status_of db.test A
prints "status: NXDOMAIN" status_of nothing.db.test A
client getent hosts one >/dev/null || fail "dns_search has no effect"
client bash -c '</dev/tcp/alias.db.test/53' || fail "the connection did not use the service's DNS server"

step "other names never reach the DNS server"
prints "status: NXDOMAIN" status_of secret.test A
prints "status: NXDOMAIN" status_of secret.test TXT
grep -q nothing.db.test "$work/dnsmasq.log" || fail "dnsmasq does not log its queries"
! grep -q 'query.* secret.test' "$work/dnsmasq.log" || fail "a name without an egress rule was forwarded"
