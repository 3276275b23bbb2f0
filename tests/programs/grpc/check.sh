# shellcheck shell=bash
# One channel spreads its calls over all replicas, with each of gRPC's resolvers.
for resolver in ares native; do
    eventually "three replicas answer with $resolver" prints 3 client env GRPC_DNS_RESOLVER=$resolver python3 /app/client.py
done
