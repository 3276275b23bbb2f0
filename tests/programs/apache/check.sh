# shellcheck shell=bash
# mod_php runs a command as Apache's user, and keeps a session through a graceful restart.
visit() { fetch --cookie /tmp/cookies --cookie-jar /tmp/cookies web/visits.php; }
eventually "PHP answers" prints 'www-data 1' visit
inside web apache2ctl graceful
eventually "Apache has restarted" prints 2 inside web grep -c 'resuming normal operations' /var/log/apache2/error.log
prints 'www-data 2' visit
