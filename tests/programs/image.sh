# shellcheck shell=bash
# Builds the image programs:1, which has all programs, so that a node unpacks only one image. Unlike `load_image`, it runs the
# packages' maintainer scripts, as a Dockerfile does: they create users, PAM's configuration and file capabilities.
# shellcheck disable=SC2154,SC2016 # applications/lib.sh sets $cache and $work, and mmdebstrap expands its hooks

readonly DEBIAN_PACKAGES=(
    apache2 bind9-host cron curl default-jdk-headless dovecot-imapd git gosu gunicorn haproxy inotify-tools iproute2 iputils-ping
    ldap-utils libapache2-mod-php libjna-java mariadb-server memcached mosquitto mosquitto-clients nats-server netbase netcat-openbsd
    nginx nodejs openssh-server php-fpm postfix postgresql procps python3-grpcio redis-sentinel redis-server rsyslog s6 slapd sudo
    supervisor tini tmux unbound vsftpd
)
readonly CONDA_PACKAGES=(mongodb=8 pymongo)
readonly IMAGE_PATH=/usr/local/bin:/usr/sbin:/usr/bin:/usr/lib/postgresql/15/bin:/opt/conda/bin

# Debian takes JNA's native library out of its JAR file. This script puts it back, so that JNA unpacks it as its own release does.
readonly BUNDLE_JNA='
import glob, os, platform, zipfile
[library] = glob.glob("/usr/lib/*/jni/libjnidispatch.system.so")
with zipfile.ZipFile("/usr/share/java/jna.jar", "a") as jar:
    jar.write(library, "com/sun/jna/linux-%s/libjnidispatch.so" % platform.machine().replace("_", "-"))
os.remove(library)'

build_debian_layer() {
    # The packages would copy this machine's name into their configuration.
    unshare --uts sh -c 'hostname localhost && exec "$@"' - \
        mmdebstrap --quiet --variant=apt --format=tar --include="${DEBIAN_PACKAGES[*]}" --dpkgopt=force-unsafe-io \
        --dpkgopt='path-exclude=/usr/share/'{doc,info,locale}'/*' --dpkgopt='path-exclude=/usr/share/man/*.gz' \
        --dpkgopt='path-exclude=*.jmod' --aptopt='Acquire::Check-Valid-Until false' \
        --customize-hook="chroot \"\$1\" python3 -c '$BUNDLE_JNA'" \
        --customize-hook='rm -r "$1"/var/lib/mysql/* "$1"/var/lib/postgresql/*' bookworm "$1"
}

build_conda_layer() {
    micromamba create --quiet --yes --prefix "$work/conda/opt/conda" --relocate-prefix /opt/conda \
        --override-channels --channel conda-forge "${CONDA_PACKAGES[@]}"
    tar -C "$work/conda" --numeric-owner --exclude={include,mongos,'*.a'} -cf "$1" opt
    rm -r "$work/conda"
}

# Prints the path of the image's archive, and builds it unless it is cached for this version of this file.
cached_image() {
    local image
    image=$cache/programs-$(sha256sum <"${BASH_SOURCE[0]}" | cut -c 1-16).tar
    if [ ! -e "$image" ]; then
        mkdir -p "$cache"
        build_debian_layer "$work/debian.tar"
        build_conda_layer "$work/conda.tar"
        write_image "$image.$$" programs "{\"Env\": [\"PATH=$IMAGE_PATH\"]}" "$work"/{debian,conda}.tar
        mv "$image.$$" "$image"
    fi >&2
    echo "$image"
}
