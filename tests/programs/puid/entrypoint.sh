#!/bin/sh -e
useradd --uid 911 --user-group --home-dir /config --groups users abc
groupmod --non-unique --gid "$PGID" abc
usermod --non-unique --uid "$PUID" abc
chown abc:abc /config
exec su - abc -c 'id >id && exec python3 -m http.server'
