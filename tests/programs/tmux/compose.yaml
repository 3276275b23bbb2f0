services:
  console:
    image: programs:1
    command: tmux new-session bash
    tty: true
    stdin_open: true
