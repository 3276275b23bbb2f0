# shellcheck shell=bash
# FTP transfers a file in passive and in active mode. Both ends announce the addresses of their sockets, and vsftpd compares them.
eventually "a passive upload works" fetch --user alice:example --upload-file /usr/bin/dash ftp://ftp/
fetch --user alice:example --ftp-port - --output /tmp/copy ftp://ftp/dash
client cmp /usr/bin/dash /tmp/copy
