# shellcheck shell=bash
# Builds the image postgres:1 and loads it into the cluster. Needs the helpers of ../lib.sh.

# Like the entrypoint of the official image, this one starts as root, takes over the data directory, and switches user.
add_user postgres postgres 999 /var/lib/postgresql
install -D -m 755 /dev/stdin "$(image_files postgres)/usr/local/bin/docker-entrypoint.sh" <<'END'
#!/bin/bash
set -euo pipefail
if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA" /var/run/postgresql
    chmod 700 "$PGDATA"
    chmod 3775 /var/run/postgresql
    find "$PGDATA" /var/run/postgresql ! -user postgres -exec chown postgres {} +
    exec setpriv --reuid postgres --regid postgres --init-groups "$0" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb --auth scram-sha-256 --pwfile <(echo "$POSTGRES_PASSWORD")
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec "$@"
END

version=$(apt-cache depends postgresql | sed -n 's/.*Depends: postgresql-//p')
config=$(jq -n --arg path "PATH=/usr/local/bin:/usr/bin:/usr/lib/postgresql/$version/bin" '{
    Entrypoint: ["docker-entrypoint.sh"], Cmd: ["postgres"], StopSignal: "SIGINT",
    Env: [$path, "PGDATA=/var/lib/postgresql/data"], Volumes: {"/var/lib/postgresql/data": {}}}')
# The JIT compiler, the locales and Perl would double the image's size.
WITHOUT_PACKAGES="libllvm14 libz3-4 locales libc-l10n perl perl-modules-5.36 libperl5.36" \
    load_image postgres "$config" "postgresql-$version"
