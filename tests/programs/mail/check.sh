# shellcheck shell=bash
# Postfix delivers mail from SMTP and from sendmail, and Dovecot serves it over IMAP. Both run their helpers in a chroot.
read_mail() { fetch --insecure --user alice:example "imaps://dovecot/INBOX;UID=$1"; }
client sh -c 'printf "Subject: by SMTP\r\n\r\n" >/tmp/mail'
eventually "Postfix accepts mail" fetch --mail-from bob@mail.test --mail-rcpt alice@mail.test --upload-file /tmp/mail smtp://postfix
eventually "the first mail has arrived" matches 'by SMTP' read_mail 1
inside postfix sh -c 'echo "Subject: by sendmail" | sendmail alice@mail.test'
eventually "the second mail has arrived" matches 'by sendmail' read_mail 2
eventually "the delivery is logged" matches status=sent logs postfix
