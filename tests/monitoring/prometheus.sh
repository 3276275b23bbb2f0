#!/usr/bin/env bash
# Unpacks prometheus and promtool from Debian unstable, which has Prometheus 3, and prints their directory. Nothing is installed.
# Usage: tests/monitoring/prometheus.sh CACHE-DIRECTORY
set -euo pipefail

directory=$(realpath -m "$1")
if [ ! -x "$directory/usr/bin/promtool" ]; then
    mkdir -p "$directory/apt/partial"
    cd "$directory/apt"
    mirror=$(apt-get indextargets --format "\$(REPO_URI)" 'Label: Debian' | sed -n 1p)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] ${mirror:?run apt-get update} sid main" >../sources.list
    apt=(apt-get -qq -o APT::Sandbox::User=root -o Acquire::Languages=none -o "Dir::Cache=$PWD" -o "Dir::State::Lists=$PWD"
        -o Dir::State::status=/dev/null -o "Dir::Etc::SourceList=$directory/sources.list" -o Dir::Etc::SourceParts=/dev/null)
    "${apt[@]}" update >&2
    "${apt[@]}" download prometheus promtool >&2
    for package in ./*.deb; do dpkg-deb -x "$package" "$directory"; done
    rm -r "$directory/apt"
fi
echo "$directory/usr/bin"
