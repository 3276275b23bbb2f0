#!/bin/sh -e
useradd --create-home --shell /bin/bash "$USER_NAME"
echo "$USER_NAME:$USER_PASSWORD" | chpasswd
mkdir -p /run/sshd
exec "$@"
