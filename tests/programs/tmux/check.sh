# shellcheck shell=bash
# tmux attaches to the container's terminal, and its shell runs a typed command.
eventually "tmux is attached" matches '^/dev/pts/' inside console tmux list-clients
inside console tmux send-keys 'expr 40 + 2' Enter
eventually "the shell has answered" matches '^42$' inside console tmux capture-pane -p
