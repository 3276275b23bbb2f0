# shellcheck shell=bash
# Two processes share a port. The address of the first external interface is the one that c-ares resolves, and clients reach it.
for worker in 1 2; do eventually "worker $worker answers" prints $worker fetch app:3000/worker; done
matches '^[1-9]' fetch app:3000/cpus
address=$(fetch app:3000/interface)
prints "$address" fetch app:3000/resolve
prints 1000 fetch "$address:3000/child"
