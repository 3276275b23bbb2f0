# shellcheck shell=bash
# Debian's ping, which has a file capability, works with and without root.
eventually "root gets a reply" client ping -c 1 monitor
eventually "another user gets a reply" inside monitor ping -c 1 client
client ping -c 1 localhost
