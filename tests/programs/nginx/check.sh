# shellcheck shell=bash
# nginx resolves PHP-FPM for each request, buffers an upload, sends a file, and logs to /dev/stdout.
digest=$(client md5sum /usr/bin/bash)
eventually "PHP receives an upload" prints "${digest%% *}" fetch --upload-file /usr/bin/bash web:8080/upload
fetch --output /tmp/copy web:8080/files/bash
client cmp /usr/bin/bash /tmp/copy
eventually "the request is logged" matches 'GET /files/bash' logs web
