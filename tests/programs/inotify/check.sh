# shellcheck shell=bash
# A service is notified of a file that another service writes to their volume.
eventually "the watch is set" matches 'Watches established' logs watcher
client touch /inbox/scan.pdf
eventually "the event has arrived" matches 'CLOSE_WRITE.* scan.pdf' logs watcher
