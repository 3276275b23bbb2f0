# shellcheck shell=bash
# Jobs run as their users, and one writes to the container's log.
eventually "the job of www-data has run" prints www-data inside cron cat /tmp/job
eventually "the job of root has run" matches 'a job of root' logs cron
