# shellcheck shell=bash
# Restarts the calling script in new network and mount namespaces, and gives it the helpers of applications/lib.sh.
[ -n "${IN_NETWORK_NAMESPACE:-}" ] || IN_NETWORK_NAMESPACE=1 exec unshare --net --mount bash "$0" "$@"
# shellcheck source=tests/applications/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/applications/lib.sh"
unset BULKHEAD_DEV_SUBNET http_proxy https_proxy HTTP_PROXY HTTPS_PROXY
ip link set lo up
# The names of the namespaces disappear with them, even if the script is killed.
mkdir -p /run/netns
mount -t tmpfs tmpfs /run/netns

# Prints the name of this machine's interface to the cluster of `dev up --driver netns`. A node's namespace is NAME-NODE.
network_name() { jq -r .network.name "$BULKHEAD_DEV_DIR/cluster.json"; }
