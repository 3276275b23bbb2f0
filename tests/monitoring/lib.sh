# shellcheck shell=bash
# Shared by alerts.sh and faults.sh, which use the Prometheus on the PATH.
# shellcheck source=tests/isolated.sh
. "$(dirname "$0")/../isolated.sh"
rules=$(realpath "$(dirname "$0")/../../examples/prometheus/alerts.yml")
exporter=127.0.0.1:9743
prometheus=127.0.0.1:9090
token=$work/metrics.token

# Prints the value of a PromQL expression that has one result: value EXPRESSION
value() { curl -fsS "http://$prometheus/api/v1/query" --data-urlencode "query=$1" | jq -er '.data.result[0].value[1]'; }
# Prints the firing alerts, each as NAME or NAME/OBJECT. The name of a condition is its code.
firing() {
    curl -fsS "http://$prometheus/api/v1/alerts" |
        jq -r '.data.alerts[] | select(.state == "firing").labels | [.code // .alertname, .node // .name // empty] | join("/")' | sort | xargs
}
fires() { local alerts && alerts=$(firing) && echo "$alerts" && [[ " $alerts " == *" $1 "* ]]; }
# Waits until Prometheus has scraped this many daemons successfully, starting from now: expect_scrapes COUNT
expect_scrapes() { eventually "$1 daemons are scraped" prints "$1" value "count(timestamp(up) > $(date +%s) and up == 1)"; }
fetch() {
    curl -fsS --noproxy '*' --cacert "$token.crt" --connect-to "::$exporter" -H "Authorization: Bearer $(<"$token")" \
        "https://bulkhead-exporter$1"
}

# The cluster's file system is small enough to fill.
disk=$work/disk
mkdir "$disk"
mount -t tmpfs -o size=768m,mode=711 tmpfs "$disk"
BULKHEAD_DEV_DIR=$disk/cluster
remove_disk() {
    local status=$?
    set +e
    [ $status = 0 ] || tail -n 20 "$work"/{exporter,prometheus}.log >&2
    bulkhead dev down >/dev/null 2>&1
    umount --lazy "$disk"
    (exit $status)
    clean_up
}
trap remove_disk EXIT

# Fills the cluster's disk: leave_available PERCENT
leave_available() {
    local size available
    read -r size available < <(df --output=size,avail -B1 "$disk" | tail -n 1)
    fallocate --length $((available - size * $1 / 100)) "$disk/ballast"
}

# Starts the exporter, and Prometheus with the printed configuration and $rules. Sets $exporter_pid.
start_monitoring() {
    bulkhead user create prometheus --role metrics >"$work/login.token"
    {
        bulkhead metrics config --exporter "$exporter" --bearer-token-file "$token"
        printf 'global: {evaluation_interval: 5s}\nrule_files: ["%s"]\n' "$rules"
    } >"$work/prometheus.yml"
    XDG_CONFIG_HOME=$work/exporter bulkhead metrics serve --listen "$exporter" --bearer-token-file "$token" \
        --login-token-file "$work/login.token" 2>"$work/exporter.log" &
    exporter_pid=$!
    eventually "the exporter lists the daemons" fetch /targets
    promtool check config "$work/prometheus.yml"
    mkdir "$work/assets"
    bulkhead metrics runbooks >"$work/assets/runbooks.html"
    prometheus --config.file "$work/prometheus.yml" --storage.tsdb.path "$work/tsdb" --web.listen-address "$prometheus" \
        --web.external-url "http://$prometheus" --web.user-assets "$work/assets" 2>"$work/prometheus.log" &
}
