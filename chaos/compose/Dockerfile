# Contains only the static binaries: no shell, libraries or user accounts. `build.sh` supplies the build context.
FROM scratch
COPY bulkhead bulkhead-manager bulkhead-worker bulkhead-proxy bulkhead-launcher bulkhead-probe bulkhead-chaos /bin/
# A new volume inherits the owner and mode of its mount point in the image. The UID matches docker-compose.yml.
COPY --chown=1879047936:1879047936 empty /data/manager
COPY --chown=1879047936:1879047936 empty /admin
