#!/usr/bin/env bash
# WordPress on `./wordpress:/var/www/html` keeps its uploads through a crash, a redeployment, a reboot, a move, and a restore on
# new hosts, and serves each local edit. `make test-full ONLY=wordpress` runs it.
#
# The local directory is that of a site in use: it has OLD_UPLOADS files of 1 MiB, and plugins with PLUGIN_FILES files.
readonly WEB_PACKAGES=(wordpress wordpress-theme-twentytwentythree apache2 libapache2-mod-php php-mysql)
readonly WITHOUT_PACKAGES="perl perl-base perl-modules-5.36 libperl5.36 galera-4"
if [ -z "${IN_NETWORK_NAMESPACE:-}" ]; then
    # Only the downloads get a network, so WordPress can reach nothing but its database.
    # shellcheck source=tests/applications/lib.sh
    . "$(dirname "$0")/lib.sh"
    cached_layer "${WEB_PACKAGES[@]}" >/dev/null
    cached_layer mariadb-server >/dev/null
    rm -r "$work"
fi
# shellcheck source=tests/isolated.sh
. "$(dirname "$0")/../isolated.sh"
# shellcheck source=tests/simulated-hosts.sh
. "$(dirname "$0")/../simulated-hosts.sh"

# Like the official images, both start as root, declare a VOLUME, and switch to their user.
add_user mariadb mysql 999 /var/lib/mysql
install -D -m 755 /dev/stdin "$(image_files mariadb)/usr/local/bin/docker-entrypoint.sh" <<'END'
#!/bin/bash
set -euo pipefail
if [ "$(id -u)" = 0 ]; then
    mkdir -p /run/mysqld
    find /var/lib/mysql /run/mysqld ! -user mysql -exec chown mysql: {} +
    exec setpriv --reuid mysql --regid mysql --init-groups "$0" "$@"
fi
if [ ! -d /var/lib/mysql/mysql ]; then
    mariadb-install-db --datadir=/var/lib/mysql --skip-test-db --skip-name-resolve
    mariadbd --bootstrap <<<"FLUSH PRIVILEGES;
CREATE DATABASE $MARIADB_DATABASE;
GRANT ALL ON $MARIADB_DATABASE.* TO $MARIADB_USER IDENTIFIED BY '$MARIADB_PASSWORD';"
fi
exec "$@"
END

# This is what the maintainer scripts of Apache and PHP would set up.
add_user wordpress www-data 33 /var/www
packages=$work/packages files=$(image_files wordpress)
mkdir "$packages"
tar -x -C "$packages" -f "$(cached_layer "${WEB_PACKAGES[@]}")" ./usr/share
php=$(basename "$packages"/usr/share/php*-mysql -mysql)
php_settings=$files/etc/php/${php#php}/apache2/conf.d
mkdir -p "$files"/etc/apache2/{mods,sites}-enabled "$files"/var/{log,lock}/apache2 "$php_settings"
for module in {access_compat,authz_core,authz_host,dir,env,filter,mime,mpm_prefork,rewrite,"$php"}.load {dir,mime,mpm_prefork,"$php"}.conf; do
    ln -s "../mods-available/$module" "$files/etc/apache2/mods-enabled/"
done
ln -s ../sites-available/000-default.conf "$files/etc/apache2/sites-enabled/"
ln -s /dev/stdout "$files/var/log/apache2/access.log"
ln -s /dev/stderr "$files/var/log/apache2/error.log"
printf 'extension=%s\n' ctype exif fileinfo gd iconv mysqlnd mysqli posix tokenizer >"$php_settings/extensions.ini"
printf 'zend_extension=opcache\nsendmail_path=/bin/true\n' >"$php_settings/site.ini"
install -D -m 755 /dev/stdin "$files/usr/local/bin/apache2-foreground" <<'END'
#!/bin/bash
set -e
. /etc/apache2/envvars
mkdir -p "$APACHE_RUN_DIR"
rm -f "$APACHE_PID_FILE"
exec apache2 -DFOREGROUND
END

# Loads the image of WordPress, with a version that the site shows: load_wordpress VERSION
load_wordpress() {
    # The time of this file is part of the image's digest.
    [ "${image_version:-}" = "$1" ] || printf %s "$1" >"$files/etc/image-version"
    image_version=$1
    load_image wordpress '{"Cmd": ["apache2-foreground"], "Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin"], "StopSignal": "SIGWINCH",
        "WorkingDir": "/var/www/html", "Volumes": {"/var/www/html": {}}}' "${WEB_PACKAGES[@]}"
}
load_mariadb() {
    load_image mariadb '{"Entrypoint": ["docker-entrypoint.sh"], "Cmd": ["mariadbd", "--datadir=/var/lib/mysql"],
        "Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin"], "Volumes": {"/var/lib/mysql": {}}}' mariadb-server
}

step "creating the site's directory"
mkdir -p "$work/blog" "$work/expected"
cd "$work/blog"
cat >compose.yaml <<'END'
services:
  db:
    image: mariadb:1
    restart: always
    environment:
      MARIADB_DATABASE: wordpress
      MARIADB_USER: wordpress
      MARIADB_PASSWORD: example
    volumes:
      - db:/var/lib/mysql
    healthcheck:
      test: mariadb-admin ping -h 127.0.0.1
      interval: 5s
      start_period: 5m
  wordpress:
    image: wordpress:1
    restart: always
    ports:
      - 8080:80
    environment:
      WORDPRESS_DB_PASSWORD: example
    volumes:
      - ./wordpress:/var/www/html
    depends_on:
      db: {condition: service_healthy}
volumes:
  db:
    x-backup: {repository: "rest:http://192.0.2.1:8000/db", secret: backup, schedule: 0 0 29 2 *}
  local.wordpress:
    x-backup: {repository: "rest:http://192.0.2.1:8000/wordpress", secret: backup, schedule: 0 0 29 2 *}
secrets:
  backup: {file: backup.env}
END
echo RESTIC_PASSWORD=sesame >backup.env
# Debian links to shared libraries and to files in /etc, and keeps the themes elsewhere.
rm "$packages"/usr/share/wordpress/{.htaccess,wp-includes/certificates/ca-bundle.crt}
cp -rL "$packages/usr/share/wordpress" wordpress
cat >wordpress/wp-config.php <<'END'
<?php
define('DB_HOST', 'db');
define('DB_NAME', 'wordpress');
define('DB_USER', 'wordpress');
define('DB_PASSWORD', getenv('WORDPRESS_DB_PASSWORD'));
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';
require_once ABSPATH . 'wp-settings.php';
END
edit=1
sed -i "1a header('X-Versions: edit $edit, image ' . file_get_contents('/etc/image-version'));" wordpress/index.php
old_uploads=wordpress/wp-content/uploads/2020/01 plugin=wordpress/wp-content/plugins/shop/vendor
mkdir -p $old_uploads $plugin
head -c "${OLD_UPLOADS:-300}M" /dev/urandom | split -b 1M -a 4 -d --additional-suffix .jpg - $old_uploads/photo-
seq -f '<?php return %.0f;' "${PLUGIN_FILES:-12000}" | split -l 1 -a 6 -d --additional-suffix .php - $plugin/class-
chown -R 1000:1000 wordpress
chown -R 33:33 wordpress/wp-content
rm -r "$packages"

readonly SITE=http://localhost:8080
http() { curl -fsS --max-time 120 --connect-to "::${host_address[$entry]}:" -b "$work/cookies" -c "$work/cookies" "$@"; }
deploy() { quietly bulkhead stack deploy blog --wait-timeout 10m; }
sql() { bulkhead exec blog_db -- mariadb -N -u wordpress -pexample wordpress -e "$1"; }
running() { bulkhead service ps "$1" --format json | jq -r ".[] | select(.state == \"running\") | .$2"; }
is_replaced() { running "$1" id | grep -vx "$2"; }
versions() { http -o /dev/null -w '%header{x-versions}' "$SITE/"; }

# Adds an image to the media library. `expected` gets its content under its ID, and `rows` its row in the database.
upload() {
    local name=upload-$((++upload_count)).png nonce response id
    cat wordpress/wp-content/themes/twentytwentythree/screenshot.png <(head -c 1M /dev/urandom) >"$work/$name"
    nonce=$(http "$SITE/wp-admin/admin-ajax.php?action=rest-nonce")
    response=$(http -H "X-WP-Nonce: $nonce" -F "file=@$work/$name" "$SITE/?rest_route=/wp/v2/media")
    id=$(jq -e .id <<<"$response")
    mv "$work/$name" "$work/expected/$id"
    jq -r '"\(.id)\t\(.media_details.file)"' <<<"$response" >>"$work/rows"
}

# Checks that the site serves the current code and every upload so far, and adds one.
check_and_upload() {
    local id path
    eventually "the site serves edit $edit and image $image_version" prints "edit $edit, image $image_version" versions
    prints "$(cat "$work/rows")" sql "SELECT post_id, meta_value FROM wp_postmeta JOIN wp_posts ON ID = post_id
        WHERE meta_key = '_wp_attached_file' ORDER BY post_id" || fail "the media library has changed"
    while read -r id path; do
        http "$SITE/wp-content/uploads/$path" | cmp - "$work/expected/$id" || fail "the upload $path has changed"
    done <"$work/rows"
    path=("$old_uploads"/*)
    http "${path[@]/#wordpress/$SITE}" | cmp - <(cat "${path[@]}") || fail "the uploads from the local directory have changed"
    upload
}

edit_and_deploy() {
    sed -i "s/edit $edit,/edit $((edit + 1)),/" wordpress/index.php
    edit=$((edit + 1))
    deploy
    prints "edit $edit, image $image_version" versions || fail "the deployment has succeeded, but its version is not served"
}

move_to() {
    quietly bulkhead service scale blog_wordpress=0 blog_db=0
    quietly bulkhead volume move blog_local.wordpress "$1" --with blog_db
    quietly bulkhead service scale blog_db=1 blog_wordpress=1
    prints "$1" running blog_wordpress node || fail "WordPress has not moved"
}

step "starting the cluster"
boot_manager manager-1 10
quietly bulkhead init --socket "$(host_socket manager-1)" --listen 0.0.0.0:7443 --advertise "${host_address[manager-1]}:7443"
add_worker worker-1 11 manager-1
add_worker worker-2 12 manager-1
entry=worker-1
load_mariadb
load_wordpress 1

step "deploying and installing"
deploy
eventually "the installer responds" http "$SITE/wp-admin/install.php"
http -o "$work/installed" "$SITE/wp-admin/install.php?step=2" -d weblog_title=Blog -d user_name=admin -d admin_email=admin@example.com \
    -d admin_password=correct-horse -d admin_password2=correct-horse -d pw_weak=on -d blog_public=0
grep -q 'Success!' "$work/installed" || fail "the installation has failed: $(cat "$work/installed")"
http -o /dev/null "$SITE/wp-login.php" -d log=admin -d pwd=correct-horse
upload_count=0
touch "$work/rows"
check_and_upload

step "killing Apache and MariaDB"
# A crash within the monitor period of 5 s would fail revision 1, which the last step needs as the target of a rollback.
sleep 10
web_task=$(running blog_wordpress id) db_task=$(running blog_db id)
kill_program apache2
kill_program mariadbd
eventually "Apache has restarted" is_replaced blog_wordpress "$web_task"
eventually "MariaDB has restarted" is_replaced blog_db "$db_task"
check_and_upload

step "deploying a local edit of a file that the task has changed too"
shared=${plugin#wordpress/}/class-000000.php
bulkhead exec blog_wordpress -- sh -c "echo '// task' >>/var/www/html/$shared"
echo '// local' >>"wordpress/$shared"
fails_with "tasks have changed 1 path.*$shared" bulkhead stack deploy blog
sed -i '$d' "wordpress/$shared"

step "deploying a new image and a local edit"
load_wordpress 2
edit_and_deploy
check_and_upload

step "rebooting all hosts"
power_off manager-1 worker-1 worker-2
boot_worker worker-1 11
boot_worker worker-2 12
boot_manager manager-1 10
eventually "the database is reachable through the manager" sql 'SELECT 1'
check_and_upload

home=$(running blog_wordpress node)
[ "$home" = worker-1 ] && other=worker-2 || other=worker-1
for node in "$other" "$home"; do
    step "moving the site to $node"
    move_to "$node"
    check_and_upload
done

step "restoring a backup on new hosts"
quietly bulkhead --socket "$(host_socket manager-1)" backup key create -o "$work/recovery.key"
rclone serve restic --quiet --addr 192.0.2.1:8000 "$work/repositories" &
eventually "the repository's server listens" curl -sS http://192.0.2.1:8000/
volumes=(--volume blog_db --volume blog_local.wordpress)
quietly bulkhead backup create "${volumes[@]}"
quietly bulkhead backup verify "${volumes[@]}"
quietly bulkhead backup create -o "$work/blog.backup"
backup=("$work/blog.backup" --recovery-key "$work/recovery.key")
quietly bulkhead backup verify "${backup[@]}"
destroy_hosts
rm -r "$XDG_CONFIG_HOME"
# The state comes from a file, which has no images, and the volumes from their repositories.
boot_manager manager-2 20
quietly bulkhead --socket "$(host_socket manager-2)" backup restore "${backup[@]}" --advertise "${host_address[manager-2]}:7443" \
    --context restored --forget worker-1 --forget worker-2
has_rotated() { bulkhead audit | grep 'completed: old root'; }
eventually "the root CA was rotated" has_rotated
add_worker worker-3 21 manager-2
entry=worker-3
quietly bulkhead service scale blog_db=0 blog_wordpress=0
quietly bulkhead backup restore "${volumes[@]}" --node worker-3 --yes
load_mariadb
load_wordpress 2
deploy
check_and_upload

step "deploying a local edit after the restore"
edit_and_deploy
check_and_upload

step "rolling back to a revision whose image and files the backup does not contain"
web_task=$(running blog_wordpress id)
fails_with 'no reachable manager has .* in revision 1' bulkhead stack rollback -y blog 1
check_and_upload
deploy
prints "$web_task" running blog_wordpress id || fail "the rollback has stopped WordPress"
