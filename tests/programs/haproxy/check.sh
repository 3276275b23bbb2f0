# shellcheck shell=bash
# HAProxy discovers each replica through DNS as one server.
count_servers() { fetch --write-out '%header{server}\n' 'proxy/hostname?[1-12]' | paste - - | sort -u | wc -l; }
count_replicas() { fetch 'proxy/hostname?[1-12]' | sort -u | wc -l; }
eventually "both replicas answer" prints 2 count_replicas
eventually "each replica is one server" prints 2 count_servers
