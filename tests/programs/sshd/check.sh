# shellcheck shell=bash
# A user logs in through PAM, owns a terminal, and copies a file.
client sh -c 'printf "#!/bin/sh\necho example\n" >/askpass && chmod +x /askpass'
with_password() { client env SSH_ASKPASS=/askpass SSH_ASKPASS_REQUIRE=force "$1" -o StrictHostKeyChecking=no -o LogLevel=error "${@:2}"; }
eventually "alice can log in" prints alice with_password ssh alice@sshd whoami
matches '^/dev/pts/[0-9]+ alice tty' with_password ssh -tt alice@sshd 'tty | xargs stat -c "%n %U %G"'
with_password scp /usr/bin/bash alice@sshd:copy
inside sshd cmp /usr/bin/bash /home/alice/copy
