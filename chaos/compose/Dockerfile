# Our static programs and nothing else: no shell, no library, no account. `build.sh` sends them.
FROM scratch
COPY bulkhead bulkhead-manager bulkhead-worker bulkhead-proxy bulkhead-launcher bulkhead-probe /bin/
# Docker gives a fresh volume the owner and mode of the image's directory under it. The user is that of the compose file.
COPY --chown=1879047936:1879047936 empty /data/manager
COPY --chown=1879047936:1879047936 empty /operator
