#!/usr/bin/env bash
# Writes an exclusive lock of restic that is MINUTES old into the current directory, and prints its name. The format is
# in the sections "Keys, Encryption and MAC" and "Locks" of restic's design document.
#
# Usage: restic cat masterkey | restic-lock.sh MINUTES
set -euo pipefail

keys=$(cat)
hex() { od -An -v -tx1 | tr -d ' \n'; }
key() { jq -r "$1" <<<"$keys" | base64 -d | hex; }
nonce() { printf 'sixteen bytes...'; }

printf '{"time":"%s","exclusive":true,"hostname":"crashed","pid":1}' "$(date -d "$1 minutes ago" -Iseconds)" |
    openssl enc -aes-256-ctr -K "$(key .encrypt)" -iv "$(nonce | hex)" >ciphertext
mac_key=$(key .mac.r)$(nonce | openssl enc -aes-128-ecb -nopad -K "$(key .mac.k)" | hex)
{ nonce && cat ciphertext && openssl mac -binary -macopt "hexkey:$mac_key" -in ciphertext Poly1305; } >lock
rm ciphertext
name=$(sha256sum lock | cut -d ' ' -f 1)
mv lock "$name"
echo "$name"
