services:
  ftp:
    image: programs:1
    command: sh -c 'useradd -m alice && echo alice:example | chpasswd && mkdir -p /run/vsftpd/empty && exec vsftpd /etc/vsftpd.conf -owrite_enable=YES'
    init: true
